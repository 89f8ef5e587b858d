"""Find runs in the results database (the store), and load their metrics as long-format pandas DataFrames."""

from __future__ import annotations

import csv
import os
import warnings
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.plugins.typo_suggestions import did_you_mean

if TYPE_CHECKING:
    import pandas as pd
    from sqlalchemy import URL

    from fedsim.analysis.run_result import RunResult
    from fedsim.store.database import RunRow, Store

DEFAULT_DATABASE = "runs/fedsim.db"
COLUMNS = ("run", "name", "strategy", "seed", "round", "metric", "value")


def load(
    store: str | Path | Store, *, runs: Sequence[str] | None = None, metrics: Sequence[str] | None = None
) -> pd.DataFrame:
    """Load metrics from a run database as a long-format pandas frame.

    Parameters
    ----------
    store : the database's file or URL, a folder that contains `fedsim.db`, or the folder of a run or study.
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

    rows = store.runs() if runs is None else select_runs(store.runs(), runs)
    frame = _build_metrics_dataframe(rows, store.values(None if runs is None else [row.run for row in rows], metrics))
    missing = [name for name in metrics or () if name not in {*frame["metric"]}]
    if not missing:
        return frame, []
    known = sorted({name for row in rows for name in list_metric_names(store, row.run)})
    return frame, [f"these runs have no metric {name}{did_you_mean(name, known)}" for name in missing if known]


def find_database_with_all_metrics(folder: Path, summary: Mapping[str, Any]) -> str | None:
    """Return the path or URL of the database that holds all metrics of a run.

    Returns None if the run has no database, or if some of its metrics are still waiting to be written.
    """
    from fedsim.metrics.output_paths import locate_database_from_summary
    from fedsim.metrics.spool import SPOOL_FILE

    return None if (folder / SPOOL_FILE).exists() else locate_database_from_summary(folder, summary)


def load_run(folder: str | Path) -> pd.DataFrame:
    """Return one run's metrics as a long-format DataFrame, from the results database or else from rounds.csv."""
    from fedsim.metrics.summary import read_summary

    summary = read_summary(folder)
    store = find_database_with_all_metrics(Path(folder), summary)
    if store is not None:
        try:
            return load(store, runs=[str(summary["run"])])
        except ScenarioError:
            pass  # The store was removed or replaced, so fall back to rounds.csv.
    frame = read_rounds_csv(folder).melt("round", var_name="metric", value_name="value").dropna(subset="value")
    for name in ("run", "name", "strategy", "seed"):
        frame[name] = summary.get(name)
    return frame.sort_values(["metric", "round"], kind="stable", ignore_index=True)[list(COLUMNS)]


def load_runs(runs: Sequence[RunResult], metrics: Sequence[str] | None = None) -> pd.DataFrame:
    """Return the metrics of several runs as one long-format DataFrame, opening each results database only once.

    A run that is missing from its database is read from the file rounds.csv in its folder. That file is less complete.
    It lacks the evaluation before training (round 0), and metrics with a dot in their name, such as
    `probe_variance.fedvarp`.
    """
    import pandas as pd

    by_store: dict[str, dict[str, Path]] = {}
    frames = []
    for result in runs:
        if result.curves is not None:
            about = [result.summary.get(name) for name in COLUMNS[:4]]
            wanted = sorted(name for name in result.curves if metrics is None or name in metrics)
            rows = [
                (*about, round, name, value)
                for name in wanted
                for round, value in zip(*result.curves[name], strict=True)
            ]
            frames.append(pd.DataFrame(rows, columns=list(COLUMNS)))
            continue
        address = find_database_with_all_metrics(result.folder, result.summary) or ""
        by_store.setdefault(address, {})[str(result.summary["run"])] = result.folder
    for store, folders in by_store.items():
        stored_ids: list[str] = []
        with suppress(ScenarioError):  # The store may have been removed or replaced.
            if store:
                with open_database_for_reading(store) as opened:
                    stored = opened.runs([*folders])
                    stored_ids = [row.run for row in stored]
                    frames.append(_build_metrics_dataframe(stored, opened.values(stored_ids, metrics)))
        for run in (run for run in folders if run not in stored_ids):
            frame = load_run(folders[run])
            frames.append(frame if metrics is None else frame[frame["metric"].isin(metrics)])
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


def open_database_for_reading(store: str | Path) -> Store:
    """Open a results database read-only, given its file, its URL or a folder of runs. May raise ScenarioError."""
    return _open_results_database(store, writes=False)


def open_database_for_writing(store: str | Path) -> Store:
    """Open an existing results database for writing, given its file, its URL or a folder of runs."""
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
    from fedsim.metrics.summary import read_summary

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
    for run_folder in (folder, *sorted(path.parent for path in folder.glob("*/summary.json"))):
        with suppress(ScenarioError):  # Skip damaged summaries.
            if recorded := locate_database_from_summary(run_folder, read_summary(run_folder)):
                return recorded
    return beside if beside.exists() else inside


def _folder_contains_runs(folder: Path) -> bool:
    """Return whether a folder is a run folder or contains run folders."""
    return (folder / "rounds.csv").exists() or any(folder.glob("*/rounds.csv"))


def _open_results_database(store: str | Path | URL, writes: bool) -> Store:
    from sqlalchemy import URL
    from sqlalchemy.exc import SQLAlchemyError

    from fedsim.store.database import Store
    from fedsim.store.schema import StoreError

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
    copied is matched by the run ids in its summary.json files.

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
        exact = exact or (_find_runs_by_summary_files(rows, path) if match_moved_folders else [])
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


def _find_runs_by_summary_files(rows: Sequence[RunRow], folder: str) -> list[RunRow]:
    """Return the runs whose summary.json is in a folder or its subfolders, even if the folder has been moved."""
    from fedsim.metrics.summary import read_summary

    if not os.path.isdir(folder):
        return []
    ids = set()
    for run_folder in (Path(folder), *(path.parent for path in Path(folder).glob("*/summary.json"))):
        with suppress(ScenarioError):
            ids.add(read_summary(run_folder).get("run"))
    return [row for row in rows if row.run in ids]


def _get_run_folder_and_parent(row: RunRow) -> tuple[str, ...]:
    """Return the absolute paths of a run's folder and of its parent, which may be a comparison or sweep."""
    if not row.folder:
        return ()
    folder = Path(os.path.abspath(row.folder))
    return (str(folder), str(folder.parent))


def _build_metrics_dataframe(rows: Sequence[RunRow], values: Sequence[tuple[str, int, str, float]]) -> pd.DataFrame:
    import pandas as pd

    frame = pd.DataFrame(values, columns=["run", "round", "metric", "value"])
    for column in ("name", "strategy", "seed"):
        frame[column] = frame["run"].map({row.run: getattr(row, column) for row in rows})
    return frame.astype({"round": "int64", "value": "float64"})[list(COLUMNS)]
