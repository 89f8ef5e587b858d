"""Find the runs and studies that an earlier release stored.

The name of a folder ends in a hash of the settings. Releases 0.1 and 0.2 hashed every default, so their names cannot
be computed again. This module recognizes their folders by the settings recorded inside instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from fedsim.core.config.inputs import HashedInput, describe_input_changes
from fedsim.core.config.plain import matches_stored
from fedsim.engine.run.folder import NOTE, NOTE_ERRORS, RUN_FORMAT, FolderNote
from fedsim.scenario import OF_A_STUDY, Scenario, scenario_hash, slug

NOT_IN_KEY = OF_A_STUDY | {"name", "metrics", "folder"}
"""The sections in which two runs of a study may differ and still be the same run."""


class PlannedRun(Protocol):
    """The fields of a not yet started run that are needed to match it with a run stored by an earlier release."""

    @property
    def words(self) -> str:
        """The label that starts the name of the run's folder."""

    @property
    def scenario(self) -> Scenario:
        """The scenario that the run will execute."""

    @property
    def inputs(self) -> tuple[HashedInput, ...]:
        """The run's input files, each with the hash of its content."""


@dataclass(frozen=True)
class StoredRun:
    """An existing run in the folder of a comparison or sweep, with the metadata from its `.run.json` file."""

    folder: Path
    note: FolderNote

    @property
    def is_old(self) -> bool:
        """Whether an earlier release started the run, with an older format of the run folder."""
        return self.note.first_format < RUN_FORMAT.version

    def has_label(self, planned: PlannedRun) -> bool:
        """Return whether the name of this run's folder starts with the label of a planned run."""
        return self.folder.name.startswith(f"{slug(planned.words)}-")

    def has_settings(self, planned: PlannedRun) -> bool:
        """Return whether the stored run has the same settings as a planned run, ignoring the input files."""
        if self.note.scenario.get("seed") != planned.scenario.seed:
            return False
        try:
            stored = self.note.moved_to(planned.scenario, planned.inputs) if self.note.inputs else self.note.scenario
        except (KeyError, IndexError, TypeError):  # The two scenarios do not even have the same sections.
            return False
        return matches_stored(self._as_stored(planned.scenario), stored, ignore=NOT_IN_KEY)

    def _as_stored(self, scenario: Scenario) -> Scenario:
        """Return the scenario with `memory.of: update` if fedsim recorded that value when it resumed a 0.1 run."""
        if self.is_old and scenario.memory.of is None and self.note.scenario["memory"].get("of") == "update":
            return replace(scenario, memory=replace(scenario.memory, of="update"))
        return scenario

    def can_be_reused(self, planned: PlannedRun) -> bool:
        """Return whether the stored run has a planned run's settings and input files, and no bug fix changes it."""
        scenario, inputs = planned.scenario, planned.inputs
        recorded = self.note.as_recorded(self._as_stored(scenario))
        return (
            self.has_settings(planned)
            and not describe_input_changes(self.note.inputs or (), inputs)
            and not self.note.corrected_results(scenario)
            and scenario_hash(recorded, inputs) == scenario_hash(scenario, inputs)
        )


def list_stored_runs(parent: Path) -> list[StoredRun]:
    """Return the runs in a study's folder, oldest first. Damaged runs are left out.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote one of the runs.
    """
    runs = []
    for path in sorted(parent.glob(f"*/{NOTE}"), key=lambda path: path.stat().st_mtime_ns):
        with suppress(*NOTE_ERRORS):
            runs.append(StoredRun(path.parent, FolderNote.read(path.parent)))
    return runs


def sort_by_matching_label(stored: Sequence[StoredRun], planned: PlannedRun) -> list[StoredRun]:
    """Sort stored runs so that those with a planned run's label come first. They are the most likely to match it."""
    return sorted(stored, key=lambda run: not run.has_label(planned))


def find_earlier_study(candidates: Iterable[Path], plan: Sequence[PlannedRun], *, grows: bool = False) -> Path | None:
    """Return the folder in which an earlier release ran the same study, or None.

    Parameters
    ----------
    candidates : folders of studies with the same name.
    plan : the runs of the study.
    adds_runs : whether the study adds runs to `plan` as it goes, as a search does.
    """
    for folder in sorted(candidates):
        stored = [*list_stored_runs(folder), *list_stored_runs(folder / "tuning")]
        if not any(old.is_old for old in stored):
            continue
        matches = [
            next((old for old in sort_by_matching_label(stored, run) if old.has_settings(run)), None) for run in plan
        ]
        matched = {old.folder for old in matches if old is not None}
        has_others = len(matched) < len(stored)
        if all(matches) and (grows or not has_others):
            return folder
        # A finished study with fewer runs is another study, and its tables must not be overwritten.
        if matched and not has_others and (grows or not _is_finished(folder, len(stored))):
            return folder
    return None


def _is_finished(folder: Path, runs: int) -> bool:
    table = folder / "sweep.csv"  # It has a header and a row for each planned run, also after an interrupt.
    return (folder / "comparison.json").exists() or (table.is_file() and table.read_bytes().count(b"\n") == runs + 1)
