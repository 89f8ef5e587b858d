"""A sweep: one file, many runs, over the grid of its `sweep:` values; finished runs are recognised."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import product
from math import nan
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.curves.plot import leave
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.paired import Interval, t_interval
from fedsim.analysis.tables import value_words
from fedsim.core import ScenarioError
from fedsim.metrics.csv_text import harmless_texts
from fedsim.scenario import Scenario, expand, slug
from fedsim.scenario.raw import Overrides
from fedsim.study.batch import Planned, RunJob, reasons, recognised, run_folders, study_folder
from fedsim.study.search.trials import Judge, Proposed, Trials, trials
from fedsim.study.strategies import read_with_strategies
from fedsim.study.workers import run_all
from fedsim.system.files import atomic_write
from fedsim.system.signals import Signals, listener

if TYPE_CHECKING:
    import pandas as pd

TABLE = "sweep.csv"


@dataclass(frozen=True)
class GridPoint:
    """One run of a sweep: the values it has on the sweep's axes, its scenario, and how it ended (None: not run)."""

    values: Mapping[str, Any]
    scenario: Scenario
    folder: Path
    outcome: RunResult | None = None

    @property
    def words(self) -> str:
        """The values as text: `strategy.beta=0.5, seed=1`."""
        return ", ".join(f"{key}={value_words(value)}" for key, value in self.values.items())


@dataclass(frozen=True)
class Sweep:
    """A sweep and its runs.

    Attributes
    ----------
    folder : where the runs are, a folder each.
    points : the runs, each with its `values` on the axes, in the order of the grid, the last axis fastest.
    judge : what judged the trials of a search; None for a grid.
    """

    folder: Path
    points: tuple[GridPoint, ...]
    judge: Judge | None = None

    @property
    def failed(self) -> list[GridPoint]:
        """The runs that did not come to their end; in a search that a trial diverges is a result, and no failure."""
        passed = () if self.judge is None else ("diverged",)
        ended = ((point, point.outcome) for point in self.points if point.outcome is not None)
        return [point for point, outcome in ended if outcome.exit_code and outcome.status not in passed]

    @property
    def best(self) -> dict[str, Any] | None:
        """The values of the best trial of a search; None when none came to its end, and for a grid."""
        number = None if self.judge is None else self.judge.best
        found = next((point.values for point in self.points if point.values.get("trial") == number), None)
        return (
            None if number is None or found is None else {k: v for k, v in found.items() if k not in ("trial", "seed")}
        )

    @property
    def anew(self) -> tuple[str, ...]:
        """Why runs that had been here before were trained again: what changed in which input file."""
        found = (point.outcome.anew for point in self.points if point.outcome is not None)
        return tuple(dict.fromkeys(reason for reason in found if reason))

    @property
    def exit_code(self) -> int:
        """Return 0 when all runs ended well, else the highest exit code."""
        return max((point.outcome.exit_code for point in self.failed if point.outcome is not None), default=0)

    @property
    def table(self) -> pd.DataFrame:
        """One row for each run: its values on the axes, how it ended, and its final metrics."""
        import pandas as pd

        rows = pd.DataFrame([_row(point) for point in self.points])
        if self.judge is not None:
            rows.insert(1, "ended", rows["trial"].map(self.ended))
        return rows

    def ended(self, trial: int) -> str:
        """Return how a trial of a search ended, in a word: what one came to that was pruned is no result."""
        found = None if self.judge is None else self.judge.trials.get(trial)
        return "not judged" if found is None else found.how

    def __repr__(self) -> str:
        axes = ", ".join(dict.fromkeys(key for point in self.points for key in point.values))
        return f"Sweep({len(self.points)} runs over {axes}; {self.folder})"

    def _repr_html_(self) -> str:
        return str(self.table.to_html(index=False, float_format="{:.4g}".format))

    def over_seeds(self) -> list[tuple[dict[str, Any], int, dict[str, Interval]]]:
        """Return for every combination of the other values: how many seeds ended well, and their final metrics."""
        groups: dict[str, list[GridPoint]] = {}
        for point in self.points:
            others = {key: value for key, value in point.values.items() if key != "seed"}
            groups.setdefault(repr(others), []).append(point)
        found = []
        for points in groups.values():
            others = {key: value for key, value in points[0].values.items() if key != "seed"}
            finals = [_final(point) for point in points]
            names = list(dict.fromkeys(name for final in finals for name in final))
            means = {name: t_interval([final.get(name, nan) for final in finals]) for name in names}
            found.append((others, sum(bool(final) for final in finals), means))
        return found


def sweep(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    overrides: Overrides = (),
    *,
    out: str | Path | None = None,
    parallel: int | None = None,
    lanes: bool = True,
    overwrite: bool = False,
    signals: Signals | None = None,
    tell: Callable[[GridPoint], None] | None = None,
    say: Callable[[str], None] | None = None,
) -> Sweep:
    """Run every combination of a scenario's `sweep:` values, or the trials of its search; a failure stops no other.

    Runs advance in step where their clients can train in one stream (not without `lanes`), on all cores of this
    machine or on `parallel` processes; `say` is told how. No way changes a bit.

    Runs that were finished in `out` before are recognised by what they are and not repeated, unless `overwrite`;
    interrupted ones go on where they were.

    Raises
    ------
    ScenarioError : with every problem of every combination, before anything runs.
    Stopped : after a signal, when all runs have been saved and sweep.csv written.
    """
    whole = read_with_strategies(source, None, overrides)
    search = whole.origin.search if whole.origin is not None else None
    judge = None if search is None else Judge(search.how.metric)
    if search is None or judge is None:
        batches: Trials = _at_once(_grid(whole, source, overrides))
    else:
        batches = trials(whole, search, judge)
    naming = batch = next(batches)  # before there is a folder, which is named by it
    if search is not None and search.how.trials < search.how.batch:  # by a whole batch, so that more trials find it
        filled = replace(search, how=replace(search.how, trials=search.how.batch))
        naming = next(trials(whole, filled, Judge(search.how.metric)))
    plan = [Planned.of(_words(values), one) for values, one in naming]
    first = None if search is None else plan
    points: list[GridPoint] = []
    with study_folder(out, f"sweep-{slug(whole.name)}", plan, first=first) as folder:
        how = _How(folder, parallel, lanes, overwrite, signals or listener(), tell, say)
        try:
            with suppress(StopIteration):
                while True:
                    batch = batches.send(_run(batch, how, points))
        finally:
            found = Sweep(folder, tuple(points), judge)
            atomic_write(folder / TABLE, harmless_texts(found.table).to_csv(index=False).encode())
        if whole.figure is not None:
            leave(folder, [point.outcome for point in points if point.outcome is not None], whole.figure)
    return found


@dataclass(frozen=True)
class _How:
    """Where and how runs are run, and who is told."""

    folder: Path
    parallel: int | None
    lanes: bool
    overwrite: bool
    signals: Signals
    tell: Callable[[GridPoint], None] | None
    say: Callable[[str], None] | None


def _run(batch: Sequence[Proposed], how: _How, points: list[GridPoint]) -> list[RunResult]:
    """Run what has not been finished before; `points` gains every run at once, and how it ended when it has."""
    plan = [Planned.of(_words(values), one) for values, one in batch]
    start, folders, why = len(points), run_folders(how.folder, plan), reasons(how.folder, plan)
    for (values, _), one, path in zip(batch, plan, folders, strict=True):
        points.append(GridPoint(values, one.scenario, path, None if how.overwrite else recognised(path, one)))
    if how.tell is not None:
        for point in points[start:]:
            if point.outcome is not None:
                how.tell(point)

    def done(place: int, outcome: RunResult) -> None:
        point = points[start + place] = replace(points[start + place], outcome=replace(outcome, anew=why[place]))
        if how.tell is not None:
            how.tell(point)

    jobs = {
        place: RunJob.of(one, folders[place], anew=how.overwrite)
        for place, one in enumerate(plan)
        if points[start + place].outcome is None
    }
    run_all(jobs, how.parallel, lanes=how.lanes, signals=how.signals, done=done, say=how.say)
    return [point.outcome for point in points[start:] if point.outcome is not None]


def _at_once(grid: list[Proposed]) -> Trials:
    yield grid


def _grid(
    whole: Scenario, source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Overrides
) -> list[Proposed]:
    """Return for each run its values on the axes and its scenario.

    The name of a run says its values, but for the seed: so that curves can be told apart, and seeds taken together.
    """
    if whole.sweep is None:
        raise ScenarioError("the scenario has no `sweep:`; write for instance sweep: {seed: [1, 2, 3]}")
    values = [dict(zip(whole.sweep, one, strict=True)) for one in product(*whole.sweep.values())]
    grid = []
    for one, scenario in zip(values, expand(source, overrides), strict=True):
        others = {key: value for key, value in one.items() if key not in ("seed", "name")}
        name = f"{scenario.name}: {_words(others)}"[:200] if others else scenario.name
        grid.append((one, replace(scenario, name=name)))
    return grid


def _words(values: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value_words(value)}" for key, value in values.items())


def _final(point: GridPoint) -> dict[str, float]:
    good = point.outcome is not None and not point.outcome.exit_code
    final = point.outcome.final.items() if point.outcome is not None and good else ()
    return {name: float(value) for name, value in final if name != "round"}


def _row(point: GridPoint) -> dict[str, Any]:
    outcome = point.outcome
    summary: Mapping[str, Any] = outcome.summary if outcome is not None else {}
    row: dict[str, Any] = {
        key: value if isinstance(value, int | float | str) else str(value) for key, value in point.values.items()
    }
    row |= {
        "status": outcome.status if outcome is not None else "not run",
        "exit_code": outcome.exit_code if outcome is not None else None,
        "rounds_done" if "rounds" in row else "rounds": summary.get("rounds"),
    }
    row |= _final(point)
    row |= {name: summary.get(name) for name in ("run", "scenario_hash", "schedule_hash", "params_sha256")}
    return row | {"folder": point.folder.name, "error": outcome.error if outcome is not None else ""}
