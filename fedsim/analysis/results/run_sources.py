"""Find the stored runs that a table or figure shows, in folders or in a results database."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.analysis import frames
from fedsim.analysis.results.recorded import read_recorded_runs
from fedsim.analysis.results.study_plan import read_plan
from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.metrics.passwords import hide_address_password
from fedsim.run_folder.discovery import is_run_folder, list_runs
from fedsim.store.database import RunRow, Store
from fedsim.store.run_folders import read_row
from fedsim.store.search import find_trials

if TYPE_CHECKING:
    from fedsim.scenario import Scenario


def load_scenario_argument(arguments: Sequence[str]) -> Scenario | None:
    """Load the scenario file among a command's arguments, or return None if they name runs."""
    from fedsim.scenario import load

    files = [argument for argument in arguments if argument.endswith((".yaml", ".yml"))]
    if files and len(arguments) > 1:
        raise ScenarioError(f"expected either one scenario file or a list of runs, got {' '.join(arguments)}")
    return load(files[0]) if files else None


@contextmanager
def open_runs(
    arguments: Sequence[str], store: str | None = None, scenario: Scenario | None = None
) -> Iterator[tuple[Store | None, list[RunRow]]]:
    """Yield the database and the runs that `arguments` select, or the runs of `scenario` if there is one.

    A study's folder also gives the planned runs that it lacks: from a card's records, or with the status `missing`.
    """
    if not arguments:
        raise ScenarioError("no runs were given; name a study's folder, or run ids, names or folders")
    is_database = len(arguments) == 1 and ("://" in arguments[0] or arguments[0].endswith(".db"))
    if is_database:
        store = arguments[0]
    elif scenario is not None:
        store = frames.choose_results_database((), store or scenario.metrics.store)
    planned = [] if store else [path for argument in arguments if argument.strip() for path in _list_planned(argument)]
    absent = [path for path in planned if not is_run_folder(path)]
    recorded = {study: read_recorded_runs(study) for study in {path.parent for path in absent}}
    missing = [
        recorded[path.parent].get(path) or row for path, row in zip(absent, read_run_folders(absent), strict=True)
    ]
    if len(arguments) == 1 and missing and not list_runs(resolve_path(arguments[0])):
        yield None, missing
        return
    with frames.open_runs(None if is_database or scenario else arguments, store, vanished=store is not None) as (
        database,
        rows,
    ):
        if scenario is not None:
            rows = [row for row in rows if row.name == scenario.name or row.name.startswith(f"{scenario.name}: ")]
        if database is not None and (is_database or scenario is not None):
            trials = find_trials(database)
            rows = [row for row in rows if row.run not in trials]
        if not rows and not missing:
            source = hide_address_password(arguments[0])
            raise ScenarioError(f"{source}: the database has no such run; start one with `fedsim run`")
        if database is not None:
            database.fetch(rows)
        yield database, [*rows, *missing]


def _list_planned(argument: str) -> list[Path]:
    study = resolve_path(argument)
    return [study / name for name, entry in read_plan(study).items() if entry.is_current]


def read_run_folders(folders: Iterable[Path]) -> list[RunRow]:
    """Describe run folders as a database would. A folder that does not exist gives a run with the status `missing`."""
    return [read_row(os.path.abspath(folder)) for folder in folders]
