"""Open runs in folders or in a results database (the store), and load their metrics as long-format frames."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.run_result import RunResult
from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.run_folder.discovery import TUNING_FOLDER, is_run_folder, is_study, walk_runs
from fedsim.run_folder.formats.rounds import read_rounds_csv as read_rounds_csv
from fedsim.run_folder.formats.summary import read_summary

if TYPE_CHECKING:
    import pandas as pd
    from sqlalchemy import URL

    from fedsim.store.database import RunRow, Store

DEFAULT_DATABASE = "runs/fedsim.db"
COLUMNS = ("run", "name", "strategy", "seed", "round", "metric", "value")


def load(
    store: str | Path | Store, *, runs: Sequence[str] | None = None, metrics: Sequence[str] | None = None
) -> pd.DataFrame:
    """Load the metrics of runs as a long-format pandas frame.

    A run's folder needs no database, and is read instead of one that is out of date.

    Parameters
    ----------
    store : the database's file or URL, a folder that contains `fedsim.db`, or the folder of a run or study. The
        URL of `fedsim serve` works too, with its token in FEDSIM_TOKEN.
    runs : run ids, unique id prefixes, run names, or folders of runs or studies. The default is all runs,
        except for the tuning trials of a study or of a service that is given by its URL.
    metrics : metric names. The default is all metrics.

    Returns
    -------
    A frame with the columns run, name, strategy, seed, round, metric and value, sorted by run, metric and round.

    Raises
    ------
    ScenarioError : the database or a run does not exist.

    Warns
    -----
    UserWarning : none of the runs has one of the metrics. The frame has no rows for that metric.

    Examples
    --------
    Accuracy curves of all runs in the folder `runs`::

        frame = fedsim.load("runs", metrics=["test_accuracy"])
        frame.pivot(index="round", columns="run", values="value").plot()
    """
    from fedsim.store.database import Store

    folder = None if isinstance(store, Store) else _find_runs_folder(store)
    with open_runs([str(folder)] if runs is None and folder else runs, store) as (database, rows):
        frame, problems = load_and_check_metrics(database, rows, metrics)
    for problem in problems:
        warnings.warn(problem, stacklevel=2)
    return frame


def _find_runs_folder(store: str | Path) -> Path | None:
    """Return the location that the user gave for loading results, if it is the folder of a run, comparison or sweep.

    Return None if the location is a database.
    """
    if "://" in str(store):
        return None
    path = resolve_path(store)
    if not os.path.isdir(path) or (path / "fedsim.db").exists():
        return None
    if not any(walk_runs(str(path), 2)):
        raise ScenarioError(
            f"{path}: is not the folder of a run or study, and contains no store (the database fedsim.db); "
            "give a run folder, or the folder that contains fedsim.db"
        )
    return path


@contextmanager
def open_runs(
    arguments: Sequence[str] | None, store: str | Path | Store | None = None, *, vanished: bool = True
) -> Iterator[tuple[Store | None, list[RunRow]]]:
    """Yield a database and the runs that `arguments` select, or all of `store` if they are None.

    Folders need no database, which may then be None. With `vanished`, a study also has the runs whose folders are gone.
    """
    from fedsim.metrics.service_client import is_service_url
    from fedsim.store import selection
    from fedsim.store.database import Store
    from fedsim.store.deleted_runs import drop_deleted_runs

    is_service = is_service_url(str(store))
    held = {argument: [] if is_service else selection.read_folder_rows(argument) for argument in arguments or ()}
    studies = [name for name, rows in held.items() if rows and not is_run_folder(resolve_path(name))]
    place = resolve_path(str(store))
    folder = place if store and os.path.isdir(place) else None
    names = [argument for argument, rows in held.items() if not rows]
    if names and folder and not _has_database(folder) and (present := selection.read_folder_rows(str(folder))):
        finder = selection.RunFinder(drop_deleted_runs(str(folder), present, None))
        held |= {name: finder.find(name) for name in names}
    needs_database = not held or not all(held.values())
    with ExitStack() as stack:
        database = store if isinstance(store, Store) else None
        if not isinstance(store, Store) and (needs_database or (vanished and studies)):
            with nullcontext() if needs_database else suppress(ScenarioError):
                database = stack.enter_context(
                    open_database_for_reading(store or choose_results_database([*held], None))
                )
        if database is not None and names and needs_database:
            held |= selection.select_runs(database, names, folder)
        for study in studies:
            ids = {row.run for row in held[study]}
            held[study] = drop_deleted_runs(study, held[study], database)
            if database is not None and vanished:
                held[study] += selection.list_vanished_runs(database, os.path.abspath(resolve_path(study)), ids)
        found = [row for rows in held.values() for row in rows]
        if database is not None and arguments is None:
            found = selection.list_all_runs(database, folder)
        yield database, selection.count_each_once(database, found, [*held])


def load_and_check_metrics(
    store: Store | None, rows: Sequence[RunRow], metrics: Sequence[str] | None
) -> tuple[pd.DataFrame, list[str]]:
    """Return the metrics of runs as a DataFrame, and a message for each requested metric that no run has."""
    frame = _build_metrics_dataframe([*map(vars, rows)], _read_values(store, rows, metrics))
    missing = [name for name in metrics or () if not frame["metric"].eq(name).any()]
    known = sorted({value[2] for value in _read_values(store, rows, None)}) if missing else []
    return frame, [f"these runs have no metric {name}{did_you_mean(name, known)}" for name in missing if known]


def _read_values(store: Store | None, rows: Sequence[RunRow], metrics: Sequence[str] | None) -> list[tuple[Any, ...]]:
    """Return (run, round, metric, value) in the order of run, metric and round."""
    from fedsim.store.run_folders import open_indexes, read_records

    values: list[tuple[Any, ...]] = []
    for index, group in open_indexes(store, rows):
        if index is not None:
            index.fetch(group, metrics)
            values += index.values([row.run for row in group], metrics)
        else:
            for record in read_records(group):
                values += _list_values(record.started.run, record.list_curves(), metrics)
    return sorted(values, key=itemgetter(0))


def _list_values(run: object, curves: Mapping[str, Any], metrics: Sequence[str] | None) -> list[tuple[Any, ...]]:
    names = sorted(name for name in curves if metrics is None or name in metrics)
    return [(run, round, name, value) for name in names for round, value in zip(*curves[name], strict=True)]


def load_run(folder: str | Path) -> pd.DataFrame:
    """Return the metrics of the run in a folder, in the form of `load`."""
    from fedsim.store.run_folders import read_row

    return load_and_check_metrics(None, [read_row(os.path.abspath(folder))], None)[0]


def load_runs(runs: Sequence[RunResult], metrics: Sequence[str] | None = None) -> pd.DataFrame:
    """Return the metrics of a study's results, in the form of `load`."""
    from fedsim.store.run_folders import describe_run

    rows = [describe_run(run.folder, run.summary) for run in runs if run.curves is None]
    values = _read_values(None, rows, metrics)
    for run in runs:
        values += _list_values(run.summary.get("run"), run.curves or {}, metrics)
    return _build_metrics_dataframe([run.summary for run in runs], values)


def open_database_for_reading(store: str | Path) -> Store:
    """Open a results database read-only, given its file, its URL or a folder of runs. May raise ScenarioError."""
    return _open_results_database(store, writes=False)


def open_database_for_writing(store: str | Path) -> Store:
    """Open an existing results database for writing, given its file, its URL or a folder of runs."""
    from fedsim.metrics.service_client import is_service_url

    if is_service_url(store):
        return _open_results_database(store, writes=True)
    with open_database_for_reading(store) as opened:
        url = opened.url
    return _open_results_database(url, writes=True)


def choose_results_database(arguments: Sequence[str], store: str | None) -> str:
    """Choose the results database in which a command looks up the runs named on its command line.

    The first of these that is available is used:

    - `store`, the database that the user gave with `--store`;
    - the database of the first run folder in `arguments`;
    - runs/fedsim.db, unless it has no runs and ./fedsim.db has some.
    """
    if store:
        return store
    for argument in arguments:
        # It may also be a run name that matches an unrelated folder.
        if argument.strip() and os.path.isdir(resolve_path(argument)) and _has_database(argument):
            return str(resolve_database_location(argument))
    return "fedsim.db" if count_runs("fedsim.db") and not count_runs(DEFAULT_DATABASE) else DEFAULT_DATABASE


def _has_database(folder: str | Path) -> bool:
    address = str(resolve_database_location(folder))
    return "://" in address or os.path.isfile(address)


def count_runs(file: str | Path) -> int:
    """Return the number of runs in a database, or 0 if it cannot be read."""
    from fedsim.store.queries import read_run_list_change_marker

    with suppress(ScenarioError), open_database_for_reading(file) as store:
        return read_run_list_change_marker(store)[0]
    return 0


def resolve_database_location(store: str | Path) -> str | Path:
    """Return the file or URL of the results database, given that file or URL, its folder, or a run or study folder."""
    from fedsim.metrics.output_paths import locate_database_from_summary

    if "://" in str(store):
        return store
    folder = resolve_path(store)
    if not os.path.isdir(folder):
        return folder
    inside = folder / "fedsim.db"
    beside = folder.absolute().parent / "fedsim.db"
    if inside.exists():
        return inside
    for run_folder in walk_runs(str(folder), 1):
        with suppress(ScenarioError):
            if recorded := locate_database_from_summary(Path(run_folder), read_summary(run_folder)):
                return recorded
    # The final runs of a study that is still tuning will write beside it.
    is_tuning = is_study(folder) and (folder / TUNING_FOLDER).is_dir() and not any(walk_runs(str(folder), 1))
    return beside if beside.exists() or is_tuning else inside


def _open_results_database(store: str | Path | URL, writes: bool) -> Store:
    from sqlalchemy import URL
    from sqlalchemy.exc import SQLAlchemyError

    from fedsim.metrics.passwords import describe_error, hide_address_password
    from fedsim.metrics.service_client import is_service_url
    from fedsim.store.database import Store
    from fedsim.store.schema import StoreError
    from fedsim.store.service_store import ServiceStore

    if is_service_url(store):
        return ServiceStore(str(store))
    address = store if isinstance(store, URL) else resolve_database_location(store)
    try:
        return Store(address, create=writes, busy_s=10.0)  # A run may be writing at the same time.
    except (SQLAlchemyError, StoreError) as error:
        problem = f"cannot be {'written' if writes else 'read'} as a database: {describe_error(error)}"
        raise ScenarioError(f"{hide_address_password(str(address))}: {problem}") from error


def _build_metrics_dataframe(runs: Sequence[Mapping[str, Any]], values: Sequence[tuple[Any, ...]]) -> pd.DataFrame:
    import pandas as pd

    frame = pd.DataFrame(values, columns=["run", "round", "metric", "value"])
    for column in ("name", "strategy", "seed"):
        frame[column] = frame["run"].map({run.get("run"): run.get(column) for run in runs})
    return frame.astype({"round": "int64", "value": "float64"})[list(COLUMNS)]
