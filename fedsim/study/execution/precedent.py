"""Let a study that an earlier release began start its further runs by that release's rules.

Otherwise a table would mix two kinds of runs, such as those with and without fast dropout masks, and a continued
tuning could pick other values than an uninterrupted one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, fields
from pathlib import Path

from fedsim.core.config.input_files import describe_input_changes
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.run_folder.discovery import TUNING_FOLDER, read_replaced_runs
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.scenario import Scenario
from fedsim.scenario.numerical_fixes import describe_numerical_fixes
from fedsim.study.execution.stored_runs import (
    PlannedRunProtocol,
    StoredRun,
    get_label,
    index_by_label,
    list_stored_runs,
)

_SHARED_SECTIONS = ("data", "model")
_OTHER_SECTIONS = frozenset(section.name for section in fields(Scenario)) - {*_SHARED_SECTIONS}


@dataclass(frozen=True)
class Precedent:
    """How an earlier release began a run: in which format of the run folder, and with which branch of MKL."""

    first_format: int
    mkl_branch: str | None

    @classmethod
    def of_run(cls, run: StoredRun) -> Precedent | None:
        """Return None for a run that this release began."""
        if not run.has_old_folder_format:
            return None
        return cls(run.metadata.first_format, MklBranches.read(run.folder).driver)


def find_precedent(study: Path, plan: Sequence[PlannedRunProtocol]) -> Precedent | None:
    """Return how the oldest run of a study began, or None if the study is new or this release began it.

    The planned runs that have begun decide. If there are none, as after a change of the seeds or the methods, the
    runs with the same data and model do. A plan with other data or another model is a new study in the same folder.
    """
    stored = [*list_stored_runs(study), *list_stored_runs(study / TUNING_FOLDER)]
    if not any(run.has_old_folder_format for run in stored):
        return None
    replaced = read_replaced_runs(study) | read_replaced_runs(study / TUNING_FOLDER)
    stored = sorted((run for run in stored if run.metadata.run not in replaced), key=lambda r: r.metadata.first_format)
    for pairs in (_pair_same_runs(stored, plan), _pair_related_runs(stored, plan)):
        for run, planned in pairs:
            if not run.metadata.describe_bug_fixes_since_run(planned.scenario):
                return Precedent.of_run(run)
    return None


def _pair_same_runs(
    stored: Sequence[StoredRun], plan: Sequence[PlannedRunProtocol]
) -> Iterator[tuple[StoredRun, PlannedRunProtocol]]:
    by_label = index_by_label(plan)
    for run in stored:
        planned = by_label.get(get_label(run.folder))
        if planned is not None and run.has_same_settings_as(planned) and _has_same_files(run, planned):
            yield run, planned


def _pair_related_runs(
    stored: Sequence[StoredRun], plan: Sequence[PlannedRunProtocol]
) -> Iterator[tuple[StoredRun, PlannedRunProtocol]]:
    kinds: dict[str, list[PlannedRunProtocol]] = {}
    for planned in plan:
        kinds.setdefault(repr((planned.scenario.data, planned.scenario.model)), []).append(planned)
    for run in stored:
        for kind, (first, *others) in list(kinds.items()):
            if run.has_same_sections_as(first, ignore=_OTHER_SECTIONS) and _has_same_files(run, first):
                del kinds[kind]
                yield from ((run, planned) for planned in (first, *others))


def _has_same_files(run: StoredRun, planned: PlannedRunProtocol) -> bool:
    before, now = (
        [file for file in inputs if file.key[0] in _SHARED_SECTIONS]
        for inputs in (run.metadata.inputs or (), run.adapt_inputs(planned.inputs))
    )
    return not describe_input_changes(before, now)


def choose_precedent(folder: Path, scenario: Scenario, of_study: Precedent | None) -> Precedent | None:
    """Return the rules of the run that has begun in a folder, or else the study's, unless they give a wrong result."""
    with suppress(*METADATA_ERRORS):
        return Precedent.of_run(StoredRun(folder, RunMetadata.read(folder)))
    if of_study is None or describe_numerical_fixes(scenario, of_study.first_format):
        return None
    return of_study


def following(precedent: Precedent | None) -> AbstractContextManager[None]:
    """Read and check inputs as the release of a precedent did."""
    return nullcontext() if precedent is None else loading_saved_scenario(first_format=precedent.first_format)
