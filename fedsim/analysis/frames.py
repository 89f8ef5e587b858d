"""Find runs in the results database (the store), and load their metrics as long-format pandas DataFrames."""

from __future__ import annotations

import csv
import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.run_result import RunResult
from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.plugins.typo_suggestions import did_you_mean

if TYPE_CHECKING:
    import pandas as pd
    from sqlalchemy import URL

    from fedsim.run_folder.reader import RunRecord
    from fedsim.store.database import RunRow, Store

DEFAULT_DATABASE = "runs/fedsim.db"
COLUMNS = ("run", "name", "strategy", "seed", "round", "metric", "value")


def load(
    store: str | Path | Store, *, runs: Sequence[str] | None = None, metrics: Sequence[str] | None = None
) -> pd.DataFrame:
    """Load metrics from a run database as a long-format pandas frame.

    Parameters
    ----------
    store : the database's file or URL, a folder that contains `fedsim.db`, or the folder of a run or study. The
        URL of `fedsim serve` works too, with its token in FEDSIM_TOKEN.
    runs : run ids, unique id prefixes, run names, or folders of runs or studies. The default is all runs.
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

    if not isinstance(store, Store):
        folder = _find_runs_folder(store)
        runs = [str(folder)] if runs is None and folder is not None else runs
    with nullcontext(store) if isinstance(store, Store) else open_database_for_reading(store) as opened:
        frame, problems = load_and_check_metrics(opened, runs, metrics)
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
    if _is_path_to_missing_study_database(path):
        return path.parent
    if not os.path.isdir(path) or (path / "fedsim.db").exists():
        return None
    if not _folder_contains_runs(path):
        raise ScenarioError(
            f"{path}: is not the folder of a run or study, and contains no store (the database fedsim.db); "
            "give a run folder, or the folder that contains fedsim.db"
        )
    return path


def _is_path_to_missing_study_database(path: Path) -> bool:
    """Return whether a path names a `fedsim.db` that does not exist, in the folder of a comparison or sweep.

    Release 0.1 kept a database in each study folder, so older scripts may still pass this path.
    """
    return path.name == "fedsim.db" and not os.path.exists(path) and any(path.parent.glob("*/summary.json"))


def load_and_check_metrics(
    store: Store, runs: Sequence[str] | None, metrics: Sequence[str] | None
) -> tuple[pd.DataFrame, list[str]]:
    """Return the metrics of runs as a DataFrame, and a message for each requested metric that no run has."""
    from fedsim.store.queries import list_metric_names

    rows = list_default_runs(store) if runs is None else select_runs(store.runs(), runs)
    store.fetch(rows, metrics)
    values = store.values(None if runs is None else [row.run for row in rows], metrics)
    frame = _build_metrics_dataframe([*map(vars, rows)], values)
    missing = [name for name in metrics or () if name not in {*frame["metric"]}]
    if not missing:
        return frame, []
    store.fetch(rows)
    known = sorted({name for row in rows for name in list_metric_names(store, row.run)})
    return frame, [f"these runs have no metric {name}{did_you_mean(name, known)}" for name in missing if known]


def list_default_runs(store: Store) -> list[RunRow]:
    """Return a store's runs. A service's tuning trials are left out, as they are from a study's own database."""
    from fedsim.metrics.service_client import is_service_url
    from fedsim.store.search import name_tuned_study

    is_service = is_service_url(str(store))
    return [row for row in store.runs() if not (is_service and name_tuned_study(store, row.folder))]


def find_database_with_all_metrics(folder: Path, summary: Mapping[str, Any]) -> str | None:
    """Return the path or URL of the database that holds all metrics of a run.

    Returns None if the run has no database, or if some of its metrics are still waiting to be written.
    """
    from fedsim.core.run_files import SPOOL_FILE
    from fedsim.metrics.output_paths import locate_database_from_summary

    return None if (folder / SPOOL_FILE).exists() else locate_database_from_summary(folder, summary)


def load_run(folder: str | Path) -> pd.DataFrame:
    """Return one run's metrics as a long-format DataFrame, from the results database or else from rounds.csv."""
    from fedsim.run_folder.formats.summary import read_summary

    return load_runs([RunResult(Path(folder), "", read_summary(folder))])


def load_record(record: RunRecord) -> pd.DataFrame:
    """Return the metrics that were read from a run's folder, in the form of `load`."""
    run = record.started.run
    values = [(run, round, name, value) for round, metrics in record.values.items() for name, value in metrics.items()]
    return _build_metrics_dataframe([vars(record.started)], values).sort_values(["metric", "round"], ignore_index=True)


def load_runs(runs: Sequence[RunResult], metrics: Sequence[str] | None = None) -> pd.DataFrame:
    """Return the metrics of several runs as one long-format DataFrame, opening each results database only once.

    A run that is missing from its database is read from the file rounds.csv in its folder. That file is less complete.
    It lacks the evaluation before training (round 0), and metrics with a dot in their name, such as
    `probe_variance.fedvarp`.
    """
    import pandas as pd

    by_store: dict[str | None, list[RunResult]] = {}
    for run in runs:
        address = find_database_with_all_metrics(run.folder, run.summary) if run.curves is None else None
        by_store.setdefault(address, []).append(run)
    frames = []
    for store, members in by_store.items():
        stored_ids: list[str] = []
        with suppress(ScenarioError):  # The store may have been removed or replaced.
            if store:
                with open_database_for_reading(store) as opened:
                    stored = opened.runs([str(run.summary["run"]) for run in members])
                    stored_ids = [row.run for row in stored]
                    frames.append(_build_metrics_dataframe([*map(vars, stored)], opened.values(stored_ids, metrics)))
        for run in (run for run in members if run.summary.get("run") not in stored_ids):
            curves = read_csv_curves(run.folder) if run.curves is None else run.curves
            names = sorted(name for name in curves if metrics is None or name in metrics)
            values = [
                (run.summary.get("run"), at, name, y) for name in names for at, y in zip(*curves[name], strict=True)
            ]
            frames.append(_build_metrics_dataframe([run.summary], values))
    frames = [frame for frame in frames if len(frame)]
    return pd.concat(frames, ignore_index=True) if frames else pd.DataFrame(columns=list(COLUMNS))


def read_rounds_csv(folder: str | Path) -> pd.DataFrame:
    """Return rounds.csv of a run folder: one row per round, one column per metric, NaN where nothing was measured."""
    import pandas as pd

    path = Path(folder) / "rounds.csv"
    if not path.is_file():
        raise ScenarioError(f"{path}: the file does not exist; check that {folder} is a run folder")
    with open(path, newline="", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    # Python's float() is exact, while the default parser of pandas 2 may get the last bit wrong.
    columns = zip(*rows, strict=True) if rows else ([] for _ in header)
    frame = pd.DataFrame(
        {name: [float(cell or "nan") for cell in column] for name, column in zip(header, columns, strict=True)}
    )
    return frame.astype({"round": "int64"})


def read_csv_curves(folder: str | Path) -> dict[str, tuple[Any, Any]]:
    """Return the (rounds, values) of each metric that a run's rounds.csv has values of."""
    columns = {str(name): values.dropna() for name, values in read_rounds_csv(folder).set_index("round").items()}
    return {name: (column.index.to_numpy(), column.to_numpy()) for name, column in columns.items() if len(column)}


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
        if argument.strip() and os.path.isdir(resolve_path(argument)):
            address = str(resolve_database_location(argument))
            if "://" in address or os.path.isfile(address):
                return address
    return "fedsim.db" if count_runs("fedsim.db") and not count_runs(DEFAULT_DATABASE) else DEFAULT_DATABASE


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
    if _is_path_to_missing_study_database(folder):
        folder = folder.parent
    if not os.path.isdir(folder):
        return folder
    inside, beside = folder / "fedsim.db", folder.absolute().parent / "fedsim.db"
    if inside.exists():
        return inside
    for run_folder, summary in _read_summaries(folder):
        with suppress(ScenarioError):
            if recorded := locate_database_from_summary(run_folder, summary):
                return recorded
    return beside if beside.exists() else inside


def _folder_contains_runs(folder: Path) -> bool:
    """Return whether a folder is a run folder or contains run folders."""
    return (folder / "rounds.csv").exists() or any(folder.glob("*/rounds.csv"))


def _open_results_database(store: str | Path | URL, writes: bool) -> Store:
    from sqlalchemy import URL
    from sqlalchemy.exc import SQLAlchemyError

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
        reason = " ".join(str(getattr(error, "orig", None) or error).split())
        raise ScenarioError(
            f"{address}: cannot be {'written' if writes else 'read'} as a database: {reason}"
        ) from error


def select_runs(rows: Sequence[RunRow], arguments: Sequence[str], *, match_moved_folders: bool = True) -> list[RunRow]:
    """Return the runs that the user selected by id, unique id prefix, name (all runs with that name) or folder.

    The folder of a comparison or sweep selects all runs in it. With `match_moved_folders`, a folder that was moved or
    copied is matched by the run ids in its summary.json files, and a recorded folder by the end of its path.

    Raises
    ------
    ScenarioError : an argument matches no run, or is an ambiguous id prefix.
    """
    selected: dict[str, RunRow] = {}
    for argument in arguments:
        if not argument.strip():  # Usually an unset shell variable. It would be a prefix of every id.
            raise ScenarioError("the run argument is empty; give an id, a name or a folder")
        path = os.path.abspath(resolve_path(argument))
        exact = [row for row in rows if argument in (row.run, row.name)] or _list_runs_in_folder(rows, path)
        if not exact and match_moved_folders and os.path.isdir(path):
            ids = {summary.get("run") for _, summary in _read_summaries(Path(path))}
            exact = [row for row in rows if row.run in ids]
        if not exact and match_moved_folders and not any(row.run.startswith(argument) for row in rows):
            exact = _list_runs_in_distant_folder(rows, argument)
        hits = exact or [row for row in rows if row.run.startswith(argument)]
        if not hits:
            latest = ", ".join(f"{row.run} ({row.name})" for row in rows[:5]) or "none"
            raise ScenarioError(f"{argument}: no run has this id, name or folder; the latest runs are: {latest}")
        if not exact and len(hits) > 1:
            raise ScenarioError(
                f"{argument}: several run ids start with this prefix: {', '.join(row.run for row in hits[:5])}; "
                "give more characters"
            )
        selected |= {row.run: row for row in hits}
    return list(selected.values())


def _list_runs_in_folder(rows: Sequence[RunRow], folder: str) -> list[RunRow]:
    """Return the results database's records of the runs saved in a folder, newest first.

    A run is left out if a later run overwrote its files.
    """
    latest: dict[str, RunRow] = {}
    for row in rows:
        if folder in _get_run_folder_and_parent(row):
            latest.setdefault(os.path.abspath(row.folder), row)
    return list(latest.values())


def _list_runs_in_distant_folder(rows: Sequence[RunRow], ending: str) -> list[RunRow]:
    """Return the runs of the folder whose path ends like this. It may be on another machine."""
    folders = {folder for row in rows for folder in _get_run_folder_and_parent(row)}
    matches = sorted(folder for folder in folders if folder.endswith(os.sep + os.path.normpath(ending)))
    if len(matches) > 1:
        raise ScenarioError(f"{ending}: several folders end like this: {', '.join(matches[:5])}; give more of the path")
    return _list_runs_in_folder(rows, matches[0]) if matches else []


def _read_summaries(folder: Path) -> Iterator[tuple[Path, Mapping[str, Any]]]:
    """Yield the summaries in a folder and its subfolders, each after its folder. Damaged ones are skipped."""
    from fedsim.run_folder.formats.summary import read_summary

    for run_folder in (folder, *sorted(path.parent for path in folder.glob("*/summary.json"))):
        with suppress(ScenarioError):
            yield run_folder, read_summary(run_folder)


def _get_run_folder_and_parent(row: RunRow) -> tuple[str, ...]:
    """Return the absolute paths of a run's folder and of its parent, which may be a comparison or sweep."""
    if not row.folder:
        return ()
    folder = Path(os.path.abspath(row.folder))
    return (str(folder), str(folder.parent))


def _build_metrics_dataframe(runs: Sequence[Mapping[str, Any]], values: Sequence[tuple[Any, ...]]) -> pd.DataFrame:
    import pandas as pd

    frame = pd.DataFrame(values, columns=["run", "round", "metric", "value"])
    for column in ("name", "strategy", "seed"):
        frame[column] = frame["run"].map({run.get("run"): run.get(column) for run in runs})
    return frame.astype({"round": "int64", "value": "float64"})[list(COLUMNS)]
