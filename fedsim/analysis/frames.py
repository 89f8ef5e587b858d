"""Find stored runs and load their metrics as pandas frames, with one row per (run, round, metric)."""

from __future__ import annotations

import csv
import os
import warnings
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.grouping import RunDescription
from fedsim.core.config.inputs import place_of
from fedsim.core.errors import ScenarioError
from fedsim.plugins.suggestions import did_you_mean

if TYPE_CHECKING:
    import pandas as pd
    from sqlalchemy import URL

    from fedsim.analysis.outcome import RunResult
    from fedsim.store.database import RunRow, Store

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
    ScenarioError : the store or a run does not exist.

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
    with nullcontext(store) if isinstance(store, Store) else open_for_reading(store) as opened:
        frame, problems = load_checked(opened, runs, metrics)
    for problem in problems:
        warnings.warn(problem, stacklevel=2)
    return frame


def _find_runs_folder(store: str | Path) -> Path | None:
    """Return the folder of the run or study that `store` names, or None if it names a whole store."""
    if "://" in str(store):
        return None
    place = place_of(store)
    if _is_shared_store_of_study(place):
        return place.parent
    if not os.path.isdir(place) or (place / "fedsim.db").exists():
        return None
    if not _holds_runs(place):
        raise ScenarioError(f"{place}: is not the folder of a run or study, and contains no store (fedsim.db)")
    return place


def _is_shared_store_of_study(path: Path) -> bool:
    """Return whether a path is `STUDY/fedsim.db` for a study that shares a store. In 0.1, each study had its own."""
    return path.name == "fedsim.db" and not os.path.exists(path) and any(path.parent.glob("*/summary.json"))


def load_checked(
    store: Store, runs: Sequence[str] | None, metrics: Sequence[str] | None
) -> tuple[pd.DataFrame, list[str]]:
    """Load metrics as `load` does. Also return a message for each requested metric that none of the runs has."""
    from fedsim.store.queries import list_metric_names

    frame = _read_frame(store, runs, metrics)
    lacking = [name for name in metrics or () if name not in {*frame["metric"]}]
    if not lacking:
        return frame, []
    rows = store.runs()
    known = sorted(
        {name for r in (rows if runs is None else chosen(rows, runs)) for name in list_metric_names(store, r.run)}
    )
    return frame, [f"these runs have no metric {name}{did_you_mean(name, known)}" for name in lacking if known]


def find_complete_store(folder: Path, summary: Mapping[str, Any]) -> str | None:
    """Return the address of a run's store, or None if the run has no store or has undelivered events."""
    from fedsim.metrics.outputs import store_of
    from fedsim.metrics.spool import SPOOL

    return None if (folder / SPOOL).exists() else store_of(folder, summary)


def load_run(folder: str | Path) -> pd.DataFrame:
    """Return one run's metrics in the format of `load`: from its store if possible, otherwise from rounds.csv."""
    from fedsim.metrics.summary import read_summary

    about = read_summary(folder)
    store = find_complete_store(Path(folder), about)
    if store is not None:
        try:
            return load(store, runs=[str(about["run"])])
        except ScenarioError:
            pass  # The store was removed or replaced, so fall back to rounds.csv.
    frame = read_rounds_csv(folder).melt("round", var_name="metric", value_name="value").dropna(subset="value")
    for name in ("run", "name", "strategy", "seed"):
        frame[name] = about.get(name)
    return frame.sort_values(["metric", "round"], kind="stable", ignore_index=True)[list(COLUMNS)]


def load_runs(runs: Sequence[RunResult], metrics: Sequence[str] | None = None) -> pd.DataFrame:
    """Return the metrics of several runs in the format of `load`, opening each store only once.

    A run that is missing from its store is read from rounds.csv, which has neither round 0 nor tagged metrics.
    """
    import pandas as pd

    by_store: dict[str, dict[str, Path]] = {}
    for one in runs:
        address = find_complete_store(one.folder, one.summary) or ""
        by_store.setdefault(address, {})[str(one.summary["run"])] = one.folder
    frames = []
    for store, folders in by_store.items():
        there: list[str] = []
        with suppress(ScenarioError):  # The store may have been removed or replaced.
            if store:
                with open_for_reading(store) as opened:
                    there = [row.run for row in opened.runs([*folders])]
                    frames.append(_read_frame(opened, there, metrics))
        for run in (run for run in folders if run not in there):
            frame = load_run(folders[run])
            frames.append(frame if metrics is None else frame[frame["metric"].isin(metrics)])
    frames = [frame for frame in frames if len(frame)]
    return pd.concat(frames, ignore_index=True) if frames else pd.DataFrame(columns=list(COLUMNS))


def read_rounds_csv(folder: str | Path) -> pd.DataFrame:
    """Return rounds.csv of a run folder: one row per round, one column per metric, NaN where nothing was measured."""
    import pandas as pd

    path = Path(folder) / "rounds.csv"
    if not path.is_file():
        raise ScenarioError(f"{path}: there is no such file; check that {folder} is a run folder")
    with open(path, newline="", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    # Python's float() is exact, while the default parser of pandas 2 may get the last bit wrong.
    columns = zip(*rows, strict=True) if rows else ([] for _ in header)
    frame = pd.DataFrame(
        {name: [float(cell or "nan") for cell in column] for name, column in zip(header, columns, strict=True)}
    )
    return frame.astype({"round": "int64"})


def open_for_reading(store: str | Path) -> Store:
    """Open a store read-only, given its file or URL, or a folder of runs. Raises ScenarioError on failure."""
    return _open_store(store, writes=False)


def open_for_writing(store: str | Path) -> Store:
    """Open an existing store for writing, given its file or URL, or a folder of runs."""
    with open_for_reading(store) as found:
        place = found.url
    return _open_store(place, writes=True)


def store_for(words: Sequence[str], store: str | None) -> str:
    """Choose the store for a command whose run arguments are `words`.

    The result is `store` (the `--store` option) if given, else the first run folder's store, else runs/fedsim.db.
    """
    if store:
        return store
    for word in words:
        # It may also be a run name that matches an unrelated folder.
        if word.strip() and os.path.isdir(place_of(word)):
            place = str(resolve_store(word))
            if "://" in place or os.path.isfile(place):
                return place
    return "runs/fedsim.db"


def resolve_store(store: str | Path) -> str | Path:
    """Resolve a store argument (file, URL, containing folder, or folder of a run or study) to a file or URL."""
    from fedsim.metrics.outputs import store_of
    from fedsim.metrics.summary import read_summary

    if "://" in str(store):
        return store
    folder = place_of(store)
    if _is_shared_store_of_study(folder):
        folder = folder.parent
    if not os.path.isdir(folder):
        return folder
    inside, beside = folder / "fedsim.db", folder.absolute().parent / "fedsim.db"
    if inside.exists():
        return inside
    for one in (folder, *sorted(path.parent for path in folder.glob("*/summary.json"))):
        with suppress(ScenarioError):  # Skip damaged summaries.
            if noted := store_of(one, read_summary(one)):
                return noted
    return beside if beside.exists() else inside


def _holds_runs(folder: Path) -> bool:
    """Return whether a folder belongs to a run or a study."""
    return (folder / "rounds.csv").exists() or any(folder.glob("*/rounds.csv"))


def _open_store(store: str | Path | URL, writes: bool) -> Store:
    from sqlalchemy import URL
    from sqlalchemy.exc import SQLAlchemyError

    from fedsim.store.database import Store
    from fedsim.store.schema import StoreError

    place = store if isinstance(store, URL) else resolve_store(store)
    try:
        return Store(place, create=writes, busy_s=10.0)  # A run may be writing at the same time.
    except (SQLAlchemyError, StoreError) as error:
        reason = " ".join(str(getattr(error, "orig", None) or error).split())
        raise ScenarioError(f"{place}: cannot be {'written' if writes else 'read'} as a store: {reason}") from error


def describe_stored_run(row: RunRow, name: str) -> RunDescription:
    """Convert a database row to the `RunDescription` that `group_by_scenario` takes, with `name` as the run's name."""
    return RunDescription(row.run, name, row.strategy, row.seed, row.scenario, row.status, row.started)


def chosen(rows: Sequence[RunRow], words: Sequence[str], *, moved: bool = True) -> list[RunRow]:
    """Return the runs selected by ids, unique id prefixes, names (all runs with that name) or folders.

    The folder of a comparison or sweep selects all runs in it. If `moved` is true, a folder that was moved or copied is
    matched by the run ids in its summaries.

    Raises
    ------
    ScenarioError : an argument matches no run, or is an ambiguous id prefix.
    """
    found: dict[str, RunRow] = {}
    for word in words:
        if not word.strip():  # Usually an unset shell variable. It would be a prefix of every id.
            raise ScenarioError("the run argument is empty; give an id, a name or a folder")
        place = os.path.abspath(place_of(word))
        exact = [row for row in rows if word in (row.run, row.name)] or _list_runs_in_folder(rows, place)
        exact = exact or (_find_by_summaries(rows, place) if moved else [])
        hits = exact or [row for row in rows if row.run.startswith(word)]
        if not hits:
            known = ", ".join(f"{row.run} ({row.name})" for row in rows[:5]) or "none"
            raise ScenarioError(f"{word}: no run has this id, name or folder; the latest runs are: {known}")
        if not exact and len(hits) > 1:
            raise ScenarioError(
                f"{word}: several run ids start with this prefix: {', '.join(row.run for row in hits[:5])}"
            )
        found |= {row.run: row for row in hits}
    return list(found.values())


def _list_runs_in_folder(rows: Sequence[RunRow], place: str) -> list[RunRow]:
    """Return the runs stored for a folder, newest first. Runs that were overwritten by later ones are excluded."""
    latest: dict[str, RunRow] = {}
    for row in rows:
        if place in _get_run_folders(row):
            latest.setdefault(os.path.abspath(row.folder), row)
    return list(latest.values())


def _find_by_summaries(rows: Sequence[RunRow], place: str) -> list[RunRow]:
    """Return the runs whose summaries are in a folder or its subfolders, wherever they were originally written."""
    from fedsim.metrics.summary import read_summary

    if not os.path.isdir(place):
        return []
    ids = set()
    for one in (Path(place), *(path.parent for path in Path(place).glob("*/summary.json"))):
        with suppress(ScenarioError):
            ids.add(read_summary(one).get("run"))
    return [row for row in rows if row.run in ids]


def _get_run_folders(row: RunRow) -> tuple[str, ...]:
    """Return the folder of a run, and that of its study if it has one."""
    if not row.folder:
        return ()
    folder = Path(os.path.abspath(row.folder))
    return (str(folder), str(folder.parent))


def _read_frame(store: Store, runs: Sequence[str] | None, metrics: Sequence[str] | None) -> pd.DataFrame:
    import pandas as pd

    rows = store.runs()
    ids = None if runs is None else [row.run for row in chosen(rows, runs)]
    values = store.values(ids, metrics)
    frame = pd.DataFrame(values, columns=["run", "round", "metric", "value"])
    for column in ("name", "strategy", "seed"):
        frame[column] = frame["run"].map({row.run: getattr(row, column) for row in rows})
    return frame.astype({"round": "int64", "value": "float64"})[list(COLUMNS)]
