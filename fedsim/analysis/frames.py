"""Runs as tidy pandas frames: one row per (run, round, metric)."""

from __future__ import annotations

import csv
import os
import warnings
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.grouping import About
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
    """Return the metrics of all runs in a store as a tidy frame, a row for each run, metric and round, in this order.

    Its columns are run, name, strategy, seed, round, metric and value; units are in the list of metrics.

    Parameters
    ----------
    store : a store's file or URL, a folder that holds `fedsim.db`, or the folder of a run or study, which knows its
        store.
    runs : run ids, unique beginnings of them, names, or folders of runs or studies; all when None.
    metrics : names of metrics; all when None.

    Raises
    ------
    ScenarioError : there is no such store or run.

    Warns
    -----
    UserWarning : none of the runs has one of the metrics. The frame has no rows for that metric.
    """
    from fedsim.store.database import Store

    if not isinstance(store, Store):
        folder = _folder_of_runs(store)
        runs = [str(folder)] if runs is None and folder is not None else runs
    with nullcontext(store) if isinstance(store, Store) else open_for_reading(store) as opened:
        frame, problems = load_checked(opened, runs, metrics)
    for problem in problems:
        warnings.warn(problem, stacklevel=2)
    return frame


def _folder_of_runs(store: str | Path) -> Path | None:
    """Return the folder of the run or study that `store` names, or None if it names a whole store."""
    if "://" in str(store):
        return None
    place = place_of(store)
    if _is_shared_store_of_study(place):
        return place.parent
    if not os.path.isdir(place) or (place / "fedsim.db").exists():
        return None
    if not _of_runs(place):
        raise ScenarioError(f"{place}: neither the folder of a run or study nor one with a store (fedsim.db)")
    return place


def _is_shared_store_of_study(path: Path) -> bool:
    """Return whether a path is `STUDY/fedsim.db` for a study that shares a store. In 0.1, each study had its own."""
    return path.name == "fedsim.db" and not os.path.exists(path) and any(path.parent.glob("*/summary.json"))


def load_checked(
    store: Store, runs: Sequence[str] | None, metrics: Sequence[str] | None
) -> tuple[pd.DataFrame, list[str]]:
    """Return the frame of `load`, and a message for each requested metric that none of the runs has."""
    from fedsim.store.queries import names

    frame = _frame(store, runs, metrics)
    lacking = [name for name in metrics or () if name not in {*frame["metric"]}]
    if not lacking:
        return frame, []
    rows = store.runs()
    known = sorted({name for r in (rows if runs is None else chosen(rows, runs)) for name in names(store, r.run)})
    return frame, [f"these runs have no {name}{did_you_mean(name, known)}" for name in lacking if known]


def holding(folder: Path, summary: Mapping[str, Any]) -> str | None:
    """Return the store that holds a run; None when there is none, or its folder has still to tell it something."""
    from fedsim.metrics.outputs import store_of
    from fedsim.metrics.spool import SPOOL

    return None if (folder / SPOOL).exists() else store_of(folder, summary)


def load_run(folder: str | Path) -> pd.DataFrame:
    """Return one run's metrics as `load` does: from its store, or from rounds.csv when the store lacks the run."""
    from fedsim.metrics.summary import read_summary

    about = read_summary(folder)
    store = holding(Path(folder), about)
    if store is not None:
        try:
            return load(store, runs=[str(about["run"])])
        except ScenarioError:
            pass  # the store is gone, or was replaced: the folder still has the rows
    frame = rounds(folder).melt("round", var_name="metric", value_name="value").dropna(subset="value")
    for name in ("run", "name", "strategy", "seed"):
        frame[name] = about.get(name)
    return frame.sort_values(["metric", "round"], kind="stable", ignore_index=True)[list(COLUMNS)]


def load_runs(runs: Sequence[RunResult], metrics: Sequence[str] | None = None) -> pd.DataFrame:
    """Return the rows of many runs as `load` does; every store is read once, and what it lacks from the runs' folders.

    Those have neither the evaluation before round 1 nor tagged metrics.
    """
    import pandas as pd

    by_store: dict[str, dict[str, Path]] = {}
    for one in runs:
        by_store.setdefault(holding(one.folder, one.summary) or "", {})[str(one.summary["run"])] = one.folder
    frames = []
    for store, folders in by_store.items():
        there: list[str] = []
        with suppress(ScenarioError):  # the store is gone, or was replaced
            if store:
                with open_for_reading(store) as opened:
                    there = [row.run for row in opened.runs([*folders])]
                    frames.append(_frame(opened, there, metrics))
        for run in (run for run in folders if run not in there):
            frame = load_run(folders[run])
            frames.append(frame if metrics is None else frame[frame["metric"].isin(metrics)])
    frames = [frame for frame in frames if len(frame)]
    return pd.concat(frames, ignore_index=True) if frames else pd.DataFrame(columns=list(COLUMNS))


def rounds(folder: str | Path) -> pd.DataFrame:
    """Return rounds.csv of a run folder: one row per round, one column per metric, NaN where nothing was measured."""
    import pandas as pd

    path = Path(folder) / "rounds.csv"
    if not path.is_file():
        raise ScenarioError(f"{path}: there is no such file; is {folder} a run folder?")
    with open(path, newline="", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    # Python's float is exact; the default of pandas 2 may miss the last bit
    columns = zip(*rows, strict=True) if rows else ([] for _ in header)
    frame = pd.DataFrame(
        {name: [float(cell or "nan") for cell in column] for name, column in zip(header, columns, strict=True)}
    )
    return frame.astype({"round": "int64"})


def open_for_reading(store: str | Path) -> Store:
    """Open a store by its file or URL, the folder it is in, or that of a run or study. Raises ScenarioError."""
    return _opened(store, writes=False)


def open_for_writing(store: str | Path) -> Store:
    """Open a store that is there as `open_for_reading` does, to change it. Raises ScenarioError."""
    with open_for_reading(store) as found:
        place = found.url
    return _opened(place, writes=True)


def store_for(words: Sequence[str], store: str | None) -> str:
    """Return the store that a command means which names runs: what `--store` says, or that of the first run folder."""
    if store:
        return store
    for word in words:
        if word.strip() and os.path.isdir(place_of(word)):  # or a name that a folder happens to have, too
            place = str(place_of_store(word))
            if "://" in place or os.path.isfile(place):
                return place
    return "runs/fedsim.db"


def place_of_store(store: str | Path) -> str | Path:
    """Return the file or URL of a store that is named by it, by the folder it is in, or by that of a run or study."""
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
        with suppress(ScenarioError):  # a damaged summary notes nothing
            if noted := store_of(one, read_summary(one)):
                return noted
    return beside if beside.exists() else inside


def _of_runs(folder: Path) -> bool:
    """Return whether a folder is that of a run or study."""
    return (folder / "rounds.csv").exists() or any(folder.glob("*/rounds.csv"))


def _opened(store: str | Path | URL, writes: bool) -> Store:
    from sqlalchemy import URL
    from sqlalchemy.exc import SQLAlchemyError

    from fedsim.store.database import Store
    from fedsim.store.schema import StoreError

    place = store if isinstance(store, URL) else place_of_store(store)
    try:
        return Store(place, create=writes, busy_s=10.0)  # a run may be writing just now
    except (SQLAlchemyError, StoreError) as error:
        reason = " ".join(str(getattr(error, "orig", None) or error).split())
        raise ScenarioError(f"{place}: cannot be {'changed' if writes else 'read'} as a store: {reason}") from error


def about(row: RunRow, name: str) -> About:
    """Return what grouping needs to know of a run that is called so."""
    return About(row.run, name, row.strategy, row.seed, row.scenario, row.status, row.started)


def chosen(rows: Sequence[RunRow], words: Sequence[str], *, moved: bool = True) -> list[RunRow]:
    """Return the runs that words name: an id, the unique beginning of one, a name (all of that name), or a folder.

    The folder of a comparison or sweep names all runs in it; where it was `moved`, or is a copy, by what lies there.

    Raises ScenarioError for a word that names no run, or the beginning of several ids.
    """
    found: dict[str, RunRow] = {}
    for word in words:
        if not word.strip():  # an unset variable of a shell, of which every id would be the beginning
            raise ScenarioError("an empty word names no run; give an id, a name or a folder")
        place = os.path.abspath(place_of(word))
        exact = [row for row in rows if word in (row.run, row.name)] or _in_folder(rows, place)
        exact = exact or (_moved(rows, place) if moved else [])
        hits = exact or [row for row in rows if row.run.startswith(word)]
        if not hits:
            known = ", ".join(f"{row.run} ({row.name})" for row in rows[:5]) or "none"
            raise ScenarioError(f"{word}: no run of this id, name or folder; the latest are: {known}")
        if not exact and len(hits) > 1:
            raise ScenarioError(f"{word}: several runs begin so: {', '.join(row.run for row in hits[:5])}")
        found |= {row.run: row for row in hits}
    return list(found.values())


def _in_folder(rows: Sequence[RunRow], place: str) -> list[RunRow]:
    """Return the runs of a folder, of each place in it the latest: the others were replaced. The latest come first."""
    latest: dict[str, RunRow] = {}
    for row in rows:
        if place in _places(row):
            latest.setdefault(os.path.abspath(row.folder), row)
    return list(latest.values())


def _moved(rows: Sequence[RunRow], place: str) -> list[RunRow]:
    """Return the runs that lie in a folder, or in folders there, and were elsewhere when they were stored."""
    from fedsim.metrics.summary import read_summary

    if not os.path.isdir(place):
        return []
    ids = set()
    for one in (Path(place), *(path.parent for path in Path(place).glob("*/summary.json"))):
        with suppress(ScenarioError):
            ids.add(read_summary(one).get("run"))
    return [row for row in rows if row.run in ids]


def _places(row: RunRow) -> tuple[str, ...]:
    """Return the folder of a run, and that of its study if it has one."""
    if not row.folder:
        return ()
    folder = Path(os.path.abspath(row.folder))
    return (str(folder), str(folder.parent))


def _frame(store: Store, runs: Sequence[str] | None, metrics: Sequence[str] | None) -> pd.DataFrame:
    import pandas as pd

    rows = store.runs()
    ids = None if runs is None else [row.run for row in chosen(rows, runs)]
    values = store.values(ids, metrics)
    frame = pd.DataFrame(values, columns=["run", "round", "metric", "value"])
    known = {row.run: row for row in rows}
    place = frame["run"].map
    frame["name"] = place({run: row.name for run, row in known.items()})
    frame["strategy"] = place({run: row.strategy for run, row in known.items()})
    frame["seed"] = place({run: row.seed for run, row in known.items()})
    return frame.astype({"round": "int64", "value": "float64"})[list(COLUMNS)]
