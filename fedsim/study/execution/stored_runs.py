"""Find the runs and studies that an earlier release stored.

The name of a folder ends in a hash of the settings. Releases 0.1 and 0.2 hashed every default, so their names cannot
be computed again. This module recognizes their folders by the settings recorded inside instead.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from fedsim.analysis.results.methods import name_run_folder
from fedsim.core.behaviors import is_earlier_format
from fedsim.core.config.input_files import DOWNLOAD_PREFIX, HashedInputFile, describe_input_changes
from fedsim.core.config.serialization import matches_stored_config
from fedsim.engine.run.node_count import use_node_count_of_cpu
from fedsim.run_folder.discovery import read_replaced_runs, write_replaced_runs
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata, read_study_metadata
from fedsim.run_folder.state import read_run_id
from fedsim.scenario import STUDY_SECTIONS, Scenario, scenario_hash, slugify

UNHASHED_SECTIONS = STUDY_SECTIONS | {"name", "metrics", "folder"}
"""The sections in which two runs of a study may differ and still be the same run."""


class PlannedRunProtocol(Protocol):
    """The attributes of a planned run that fedsim needs to find an identical run saved by an older release."""

    @property
    def label(self) -> str:
        """The planned run's short label, which is used as the prefix of its output folder's name."""

    @property
    def scenario(self) -> Scenario:
        """The scenario that the run will execute."""

    @property
    def inputs(self) -> tuple[HashedInputFile, ...]:
        """The run's input files, each with the hash of its content."""

    @property
    def has_default_nodes(self) -> bool:
        """Whether the plan, and not the scenario, has chosen `engine.nodes`."""


@dataclass(frozen=True)
class StoredRun:
    """An existing run in the folder of a comparison or sweep, with the metadata from its `.run.json` file."""

    folder: Path
    metadata: RunMetadata

    @property
    def has_old_folder_format(self) -> bool:
        """Whether an earlier release started the run, with an older format of the run folder."""
        return is_earlier_format(self.metadata.first_format)

    def folder_name_starts_with_label(self, planned: PlannedRunProtocol) -> bool:
        """Return whether the name of this run's folder starts with the label of a planned run."""
        return self.folder.name.startswith((f"{slugify(planned.label)}-", f"{name_run_folder(planned.label)}-"))

    def has_same_settings_as(self, planned: PlannedRunProtocol) -> bool:
        """Return whether the stored run has the same settings as a planned run, ignoring the input files."""
        has_same_seed = self.metadata.scenario.get("seed") == planned.scenario.seed
        return has_same_seed and self.has_same_sections_as(planned, ignore=UNHASHED_SECTIONS)

    def has_same_sections_as(self, planned: PlannedRunProtocol, ignore: Collection[str]) -> bool:
        """Compare the settings with those of a planned run, except for some sections."""
        try:
            stored = (
                self.metadata.update_input_paths(planned.scenario, planned.inputs)
                if self.metadata.inputs
                else self.metadata.scenario
            )
        except (KeyError, IndexError, TypeError):  # The two scenarios do not even have the same sections.
            return False
        return matches_stored_config(
            self._adapt_scenario_to_run_of_old_release(self.adapt_nodes(planned)), stored, ignore
        )

    def _adapt_scenario_to_run_of_old_release(self, scenario: Scenario) -> Scenario:
        """Adjust a planned scenario so that it matches a saved run that fedsim 0.1 started and a newer version resumed.

        Resuming such a run adds the setting `memory.of: update` to its saved scenario. This method adds that setting to
        the planned scenario too, so that the two scenarios compare as equal.
        """
        if (
            self.has_old_folder_format
            and scenario.memory.of is None
            and self.metadata.scenario["memory"].get("of") == "update"
        ):
            return replace(scenario, memory=replace(scenario.memory, of="update"))
        return scenario

    def adapt_nodes(self, planned: PlannedRunProtocol) -> Scenario:
        """Return the planned scenario with the default of `engine.nodes` under which this run began."""
        if not planned.has_default_nodes or self.metadata.behaviors.has_one_node_on_one_gpu:
            return planned.scenario
        # The run may have asked for what is now the default.
        if self.metadata.scenario.get("engine", {}).get("nodes") == planned.scenario.engine.nodes:
            return planned.scenario
        return use_node_count_of_cpu(planned.scenario)

    def adapt_inputs(self, inputs: tuple[HashedInputFile, ...]) -> tuple[HashedInputFile, ...]:
        """Add the unused files of a model on the hub that release 0.3 recorded, if the used ones are unchanged."""
        recorded = [item for item in self.metadata.inputs or () if item.role.startswith(DOWNLOAD_PREFIX)]
        hashes = {item.role: item.sha256 for item in recorded}
        used = [item for item in inputs if item.role.startswith(DOWNLOAD_PREFIX)]
        is_changed = any(hashes.get(item.role) != item.sha256 for item in used)
        if self.metadata.behaviors.hashes_used_model_files or not used or is_changed:
            return inputs
        return (*(item for item in inputs if item not in used), *recorded)

    def is_replaced_by(self, planned: PlannedRunProtocol) -> bool:
        """Return whether a planned run in another folder is this one again, rather than one with other input files."""
        inputs = self.metadata.inputs or ()
        has_same_paths = {file.path for file in inputs} <= {file.path for file in planned.inputs}
        is_same = self.metadata.scenario["name"] == planned.scenario.name and self.has_same_settings_as(planned)
        return is_same and (has_same_paths or not describe_input_changes(inputs, planned.inputs))

    def can_be_reused(self, planned: PlannedRunProtocol) -> bool:
        """Return whether this stored run can replace a planned run, so that no new training is needed.

        Both runs must have the same settings and input files. The stored run also must not be affected by a bug that a
        later fedsim release fixed.
        """
        scenario = planned.scenario
        inputs = self.adapt_inputs(planned.inputs)
        recorded = self.metadata.apply_old_fedsim_version_defaults(self._adapt_scenario_to_run_of_old_release(scenario))
        return (
            self.has_same_settings_as(planned)
            and not describe_input_changes(self.metadata.inputs or (), inputs)
            and not self.metadata.describe_bug_fixes_since_run(scenario)
            and scenario_hash(recorded, inputs) == scenario_hash(scenario, inputs)
        )


def keep_stored_node_count(folder: Path, planned: PlannedRunProtocol) -> Scenario:
    """Return the planned scenario, with the default of `engine.nodes` that a run in `folder` has had."""
    if planned.has_default_nodes:
        with suppress(*METADATA_ERRORS):
            return StoredRun(folder, RunMetadata.read(folder)).adapt_nodes(planned)
    return planned.scenario


def list_stored_runs(parent: Path) -> list[StoredRun]:
    """Return the runs in a study's folder, oldest first. Damaged runs are left out.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote one of the runs.
    """
    return [StoredRun(folder, metadata) for folder, metadata in read_study_metadata(parent)]


def get_label(folder: Path) -> str:
    """Return the name of a run's folder without its hash."""
    return re.sub(r"-[0-9a-f]{8}(-\d{1,7})?$", "", folder.name)


def index_by_label(plan: Iterable[PlannedRunProtocol]) -> dict[str, PlannedRunProtocol]:
    """Return planned runs by `get_label` of the folders that any release gave them."""
    return {name(run.label): run for run in plan for name in (slugify, name_run_folder)}


def note_replaced_runs(study: Path, plan: Mapping[Path, PlannedRunProtocol]) -> None:
    """Record the stored runs that have a planned run's name and settings, but a corrected fault or changed inputs."""
    replaced = read_replaced_runs(study)
    by_label = index_by_label(plan.values())
    for folder in study.glob("*-*"):
        if folder in plan:
            replaced -= {read_run_id(folder)} if replaced else set()
        elif planned := by_label.get(get_label(folder)):
            with suppress(*METADATA_ERRORS):
                stored = StoredRun(folder, RunMetadata.read(folder))
                if stored.is_replaced_by(planned):
                    replaced.add(stored.metadata.run)
    write_replaced_runs(study, replaced)


def sort_stored_runs_by_label_match(stored: Sequence[StoredRun], planned: PlannedRunProtocol) -> list[StoredRun]:
    """Sort saved runs so that those with the same label as `planned` come first, as the likeliest ones to reuse."""
    return sorted(stored, key=lambda run: not run.folder_name_starts_with_label(planned))


def find_study_from_older_release(
    candidates: Iterable[Path], plan: Sequence[PlannedRunProtocol], *, adds_runs: bool = False
) -> Path | None:
    """Return the folder in which an earlier release ran the same study, or None.

    Parameters
    ----------
    candidates : folders of studies with the same name.
    plan : the runs of the study.
    adds_runs : whether the study adds runs to `plan` as it goes, as a search does.
    """
    for folder in sorted(candidates):
        stored = [*list_stored_runs(folder), *list_stored_runs(folder / "tuning")]
        if not any(old.has_old_folder_format for old in stored):
            continue
        matches = [
            next((old for old in sort_stored_runs_by_label_match(stored, run) if old.has_same_settings_as(run)), None)
            for run in plan
        ]
        matched = {old.folder for old in matches if old is not None}
        has_others = len(matched) < len(stored)
        if all(matches) and (adds_runs or not has_others):
            return folder
        # A finished study with fewer runs is another study, and its tables must not be overwritten.
        if matched and not has_others and (adds_runs or not _is_study_finished(folder, len(stored))):
            return folder
    return None


def _is_study_finished(folder: Path, runs: int) -> bool:
    table = folder / "sweep.csv"  # It has a header and a row for each planned run, also after an interrupt.
    return (folder / "comparison.json").exists() or (table.is_file() and table.read_bytes().count(b"\n") == runs + 1)
