"""Find the runs in a study's folder that its current plan has trained again, and that therefore no longer count.

A run is *outdated* if it has another `RESULTS_VERSION` than this release. A study never reuses, resumes or overwrites
such a run.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from fedsim.analysis.results.methods import name_run_folder
from fedsim.core.config.input_files import HashedInputFile, describe_input_changes
from fedsim.core.config.serialization import matches_stored_config
from fedsim.core.file_formats import NewerFormatError
from fedsim.core.run_files import SUMMARY_FILE
from fedsim.core.wording import count_noun
from fedsim.run_folder.discovery import TUNING_FOLDER, is_run_folder, read_replaced_runs, write_replaced_runs
from fedsim.run_folder.formats.versions import RESULTS_VERSION
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.state import read_run_id
from fedsim.scenario import STUDY_SECTIONS, Scenario

log = logging.getLogger(__name__)

UNHASHED_SECTIONS = STUDY_SECTIONS | {"name", "metrics", "folder"}
"""The sections in which two runs of a study may differ and still be the same run."""
OUTDATED = "another release of fedsim trained them, whose results can differ"


def is_outdated(folder: Path) -> bool:
    """Return whether a folder holds an outdated run, or a run that does not say which results it has."""
    try:
        return RunMetadata.read(folder).results_version != RESULTS_VERSION
    except METADATA_ERRORS:
        return (folder / SUMMARY_FILE).exists()


def find_outdated_runs(parent: Path) -> dict[Path, str]:
    """Return the ids of the outdated runs in a folder, by their own folders."""
    folders = (folder for folder in parent.glob("*") if is_run_folder(folder) and is_outdated(folder))
    return {folder: run for folder in folders if (run := read_run_id(folder))}


def announce_outdated_runs(study: Path) -> None:
    """Say that a study trains its outdated runs again, unless an earlier call has replaced them."""
    count = 0
    for parent in (study, study / TUNING_FOLDER):
        count += len({*find_outdated_runs(parent).values()} - read_replaced_runs(parent))
    if count:
        text = "%s: does not reuse %s, because %s. They are kept, but only the runs that are trained now are ranked"
        log.warning(text, study, count_noun(count, "stored run"), OUTDATED)


def announce_outdated_studies(namesakes: Iterable[Path]) -> None:
    """Say that a new study does not reuse the runs of an outdated one with the same name."""
    for study in sorted(namesakes):
        with suppress(NewerFormatError):
            if find_outdated_runs(study):
                log.warning("%s: its runs are not reused, because %s. This study gets a new folder", study, OUTDATED)
                return


def get_label(folder: Path) -> str:
    """Return the name of a run's folder without its hash."""
    return re.sub(r"-[0-9a-f]{8}(-\d{1,7})?$", "", folder.name)


class Planned(Protocol):
    """A run that a study plans."""

    @property
    def label(self) -> str: ...
    @property
    def scenario(self) -> Scenario: ...
    @property
    def inputs(self) -> tuple[HashedInputFile, ...]: ...


def has_same_settings(stored: RunMetadata, planned: Planned) -> bool:
    """Return whether a stored run has the settings of a planned run, whatever its input files hold."""
    if stored.scenario.get("seed") != planned.scenario.seed:
        return False
    try:
        settings = stored.update_input_paths(planned.scenario, planned.inputs)
    except (KeyError, IndexError, TypeError):  # The two scenarios do not even have the same sections.
        return False
    return matches_stored_config(planned.scenario, settings, UNHASHED_SECTIONS)


def _is_replaced_by(stored: RunMetadata, planned: Planned) -> bool:
    """Return whether a planned run in another folder is the stored one again, and not one with other input files."""
    inputs = stored.inputs or ()
    has_same_paths = {file.path for file in inputs} <= {file.path for file in planned.inputs}
    is_same = stored.scenario["name"] == planned.scenario.name and has_same_settings(stored, planned)
    return is_same and (has_same_paths or not describe_input_changes(inputs, planned.inputs))


def note_replaced_runs(study: Path, plan: Mapping[Path, Planned], outdated: Collection[str]) -> None:
    """Record the outdated runs, and those that have a planned run's name and settings but changed inputs."""
    replaced = read_replaced_runs(study) | {*outdated}
    by_label = {name_run_folder(run.label): run for run in plan.values()}
    for folder in study.glob("*-*"):
        if folder in plan:
            replaced -= {read_run_id(folder)} if replaced else set()
        elif planned := by_label.get(get_label(folder)):
            with suppress(*METADATA_ERRORS):
                stored = RunMetadata.read(folder)
                if _is_replaced_by(stored, planned):
                    replaced.add(stored.run)
    write_replaced_runs(study, replaced)
