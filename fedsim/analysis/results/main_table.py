"""Arrange stored runs in rows and columns, and compute each cell's statistics.

Bold, marks, speed-ups and ranks compare *rivals*: cells that differ only in the method.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isfinite, nan
from typing import Literal, get_args

import numpy as np

from fedsim.analysis.results.decisions import INTERVALS, OBSTACLES, RELATIONS, UNBEATEN, Decision
from fedsim.analysis.results.differences import describe_differences
from fedsim.analysis.results.facts import GENERAL, Settings, list_caveats
from fedsim.analysis.results.grouped import Results, find_last
from fedsim.analysis.results.measures import (
    DIVERGED,
    UNREACHED,
    Measure,
    Sample,
    parse_budget,
    parse_table_target,
)
from fedsim.analysis.results.paired_statistics import (
    ADVICE,
    CONFIDENCE_LEVEL,
    compute_t_confidence_interval,
)
from fedsim.analysis.results.references import describe_gaps
from fedsim.analysis.results.run_set import (
    METHOD,
    Coordinates,
    RecordedRun,
    RunSet,
    format_key_value,
    is_fraction,
    list_axes,
    list_differing_keys,
    pick_run_per_seed,
)
from fedsim.analysis.results.target import OWN_LEVEL, is_within
from fedsim.analysis.results.troubles import EXPLOSION, count_exploding
from fedsim.analysis.results.variance import is_estimate
from fedsim.analysis.results.x_axis import TIME_AXIS
from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun
from fedsim.metrics.client_scores import SHARED_TEST_SET
from fedsim.metrics.main_metric import get_score
from fedsim.metrics.measured.traffic import BUSIEST_UPLOAD, MEDIAN_UPLOAD
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.validity import UNDEFINED
from fedsim.run_folder.state import MISSING

Spread = Literal["sd", "ci", "none"]
MARKS = {"better": "*", "different": "*", "worse": "▽"}
MAX_CELLS = 100_000
MAX_DIGITS = 12


@dataclass(frozen=True, kw_only=True)
class TableOptions:
    """What a table shows. `fedsim.table` describes the options."""

    rows: Sequence[str] | None = None
    columns: Sequence[str] | None = None
    metrics: Sequence[str] | None = None
    spread: str = "sd"
    last: int = 1
    at: str | None = None
    target: str | None = None
    baseline: str | None = None
    better: str | None = None
    percent: bool = False
    digits: int | None = None
    bold: bool | str = True
    marks: bool = True
    rank: bool = False
    caption: bool = False
    follows_study: bool = False
    """Whether final values average as many evaluations as their study did."""
    are_trials: bool = False
    """Whether the runs are trials of tuning, which gives more seeds to the better ones."""
    marks_exploding: bool = True
    """Whether cells count their exploding runs, for which every run's loss must be read."""

    def __post_init__(self) -> None:
        if self.spread not in get_args(Spread):
            raise ScenarioError(f"--spread: must be sd, ci or none, got {self.spread!r}")
        if self.better not in (None, "higher", "lower"):
            raise ScenarioError(f"--better: must be higher or lower, got {self.better!r}")
        if isinstance(self.bold, str) and self.bold != "unbeaten":
            raise ScenarioError(f'bold: must be True, False or "unbeaten", got {self.bold!r}')
        if self.last < 1:
            raise ScenarioError(f"--last: must be at least 1, got {self.last}")
        if self.digits is not None and not 0 <= self.digits <= MAX_DIGITS:
            raise ScenarioError(f"--digits: must be between 0 and {MAX_DIGITS}, got {self.digits}")
        if self.target is not None and (self.at is not None or (self.last > 1 and not is_within(self.target))):
            raise ScenarioError("--target: counts rounds, so --at and --last do not apply; remove them")

    def is_bold(self, cell: Cell) -> bool:
        return cell.is_unbeaten if self.bold == "unbeaten" else bool(self.bold and cell.is_best)


@dataclass
class Cell:
    """The runs of one row and column, by seed, and their statistics. A statistic that is undefined is NaN."""

    samples: Mapping[int, Sample]
    mean: float = nan
    spread: float = nan
    is_best: bool = False
    is_unbeaten: bool = False
    p_value: float = nan
    p_holm: float = nan
    speedup: float = nan
    rank: float = nan
    expected: int = 0
    """The number of seeds that a complete cell has."""
    marks: Mapping[str, str] = field(default_factory=dict)
    """As in `RunSet.list_marks`."""
    own_marks: Sequence[str] = ()
    """As in `RunSet.list_own_marks`."""
    exploding: int = 0
    """The number of runs whose test loss has exploded. They are in the mean."""
    decision: Decision | None = None
    """Against the baseline."""

    @property
    def values(self) -> dict[int, float]:
        """The numbers that the mean is taken over, by seed."""
        return {seed: sample.value for seed, sample in self.samples.items() if isfinite(sample.value)}

    @property
    def problems(self) -> Counter[str]:
        """The number of runs with each problem, such as `diverged`."""
        counts = Counter(sample.problem for sample in self.samples.values() if sample.problem)
        return counts + Counter({MISSING: self.expected - len(self.samples)})

    @property
    def stand_in(self) -> str:
        """The data on which the clients' own models were evaluated, if they stand in for a global model."""
        return next((sample.stand_in for sample in self.samples.values() if sample.stand_in), "")

    @property
    def share_lost(self) -> float:
        """The fraction of runs that diverged, have no score or missed the target. The mean then flatters the method."""
        return sum(self.problems[lost] for lost in (DIVERGED, UNDEFINED, UNREACHED)) / max(1, len(self.samples))


@dataclass(frozen=True)
class Column:
    """A column's values of the column keys, and its measure. `scale` is 100 for percent.

    A column that `is_extra` was not asked for. It comes last, and is neither ranked nor tested.
    """

    place: Coordinates
    measure: Measure
    scale: float = 1.0
    is_extra: bool = False


@dataclass(frozen=True)
class MainTable:
    """A table of statistics over seeds. `cells` holds one list per row, with one cell per column."""

    options: TableOptions
    row_keys: Sequence[str]
    column_keys: Sequence[str]
    rows: Sequence[Coordinates]
    columns: Sequence[Column]
    cells: Sequence[Sequence[Cell]]
    notes: list[str] = field(default_factory=list)
    settings: Settings = field(default_factory=dict)
    caveats: list[str] = field(default_factory=list)
    """The last of the `notes`."""

    @property
    def measures(self) -> list[Measure]:
        return list(dict.fromkeys(column.measure for column in self.columns))

    @property
    def rank_position(self) -> int:
        """The number of columns before that of the mean rank."""
        return sum(not column.is_extra for column in self.columns)

    @property
    def mean_ranks(self) -> list[float]:
        """Each row's mean rank over the columns that rank. It is NaN for a row that lacks a rank in one of them."""
        ranks = np.array([[cell.rank for cell in row] for row in self.cells])
        ranked = ranks[:, np.isfinite(ranks).any(axis=0)]
        return [float(row.mean()) if len(row) else nan for row in ranked]


def build_table(runs: RunSet, options: TableOptions) -> MainTable:
    """Compute a table. Raise ScenarioError if a key or metric is unknown, or a cell would mix different settings."""
    row_keys, column_keys = _choose_keys(runs, options)
    keys = [*row_keys, *column_keys]
    split = len(row_keys)
    groups = runs.group(keys)
    _reject_mixed_groups(groups)
    picked = {place: pick_run_per_seed(members) for place, members in groups.items()}
    rows = runs.order(row_keys, _merge_groups(groups, slice(split)))
    places = runs.order(column_keys, _merge_groups(groups, slice(split, None)))
    if not 0 < len(rows) * len(places) <= MAX_CELLS:
        raise ScenarioError(f"the table would have {len(rows) * len(places):,} cells; choose other keys or runs")
    expected = max(map(len, picked.values()))
    measures = _build_measures(runs, options)
    update_error = runs.list_update_error(measure.metric for measure in measures)
    extras = [*_build_epsilon_measures(runs, measures), *(Measure(runs, name) for name in update_error)]
    costs = _build_cost_measures(runs, measures[-1])
    extras += costs
    samples = {
        measure: {place: {seed: measure.read(run) for seed, run in seeds.items()} for place, seeds in picked.items()}
        for measure in (*measures, *extras)
    }
    scales = _choose_scales({measure: samples[measure] for measure in measures}, options)
    columns = [Column(place, measure, scales[measure]) for place in places for measure in measures]
    columns += [Column(place, measure, is_extra=True) for place in places for measure in extras]
    cells = [
        [_summarize(samples[c.measure].get((*row, *c.place), {}), c.scale, options.spread, expected) for c in columns]
        for row in rows
    ]
    for row, own in zip(rows, cells, strict=True):
        for column, cell in zip(columns, own, strict=True):
            members = picked.get((*row, *column.place), {}).values()
            cell.marks = runs.list_marks(column.measure.cost or column.measure.metric, members)
            if column.measure.cost is None:
                cell.own_marks = runs.list_own_marks(column.measure.metric, members)
            if options.marks_exploding and not column.is_extra:
                cell.exploding = count_exploding(runs, members)
            if options.are_trials and cell.samples:
                cell.expected = len(cell.samples)
                cell.own_marks = [*cell.own_marks, count_noun(cell.expected, "seed")]
    table = MainTable(options, row_keys, column_keys, rows, columns, cells)
    table = replace(table, settings=_split_by_setting(runs, keys, groups, options))
    baseline = _compare_rivals(table, groups)
    table.notes.extend(_describe_table(table, expected, baseline))
    if measures[0].budget is None and measures[0].target is None:
        table.notes.extend(describe_gaps(table.settings, measures[0].metric))
    if repeats := sum(len(groups[place]) - len(seeds) for place, seeds in picked.items()):
        table.notes.append(f"Left out: {count_noun(repeats, 'run')} with a repeated seed.")
    table.notes.extend(describe_differences(keys, {place: groups[place] for place in runs.order(keys, groups)}))
    table.notes.extend(runs.describe_earlier_runs(keys))
    budgets = [measure.budget[0] for measure in measures if measure.budget is not None]
    budgets += [measure.cost for measure in costs if measure.cost]
    metrics = (*budgets, *(measure.metric for measure in measures), *update_error, GENERAL)
    table.caveats.extend(list_caveats(table.settings, *metrics))
    table.notes.extend(table.caveats)
    return table


def _split_by_setting(
    runs: RunSet, keys: Sequence[str], groups: Mapping[Coordinates, Sequence[RecordedRun]], options: TableOptions
) -> Settings:
    by_setting: dict[str, dict[str, Sequence[RecordedRun]]] = {}
    for place in runs.order(keys, groups):
        setting = ", ".join(
            format_key_value(key, value) for key, value in zip(keys, place, strict=True) if key != METHOD
        )
        by_setting.setdefault(setting, {})[groups[place][0].name_method(keys)] = groups[place]
    return {
        setting: replace(Results.from_names(runs, named, options.last), in_percent=options.percent)
        for setting, named in by_setting.items()
    }


def _choose_keys(runs: RunSet, options: TableOptions) -> tuple[list[str], list[str]]:
    columns = [runs.check_key(key, "--columns") for key in options.columns or ()]
    rows = [runs.check_key(key, "--rows") for key in options.rows or ()]
    if not rows:
        rows = [METHOD] if METHOD not in columns else runs.find_separating_keys(columns) or ["rounds"]
    if options.columns is None:
        columns = [axis for axis in list_axes(runs.runs) if axis not in rows]
        columns += runs.find_separating_keys([*rows, *columns] if METHOD in rows else [*rows, *columns, METHOD])
        if METHOD not in rows and len(runs.group([*rows, METHOD])) > len(runs.group(rows)):
            columns.append(METHOD)
    if repeated := [key for key, count in Counter([*rows, *columns]).items() if count > 1]:
        raise ScenarioError(f"--rows, --columns: {repeated[0]} is listed twice; remove one")
    return rows, columns


def _reject_mixed_groups(groups: Mapping[Coordinates, Sequence[RecordedRun]]) -> None:
    for place, runs in groups.items():
        if keys := list_differing_keys(runs):
            key = METHOD if "strategy.name" in keys else keys[0]
            values = sorted({run.get_value(key) or "none" for run in runs})
            raise ScenarioError(
                f"the runs of the cell {', '.join(place)} differ in {', '.join(keys[:8])}, so their mean has no "
                f"meaning; add {key} to --rows or --columns, or keep one value with --where {key}={values[0]}"
            )


def _merge_groups(
    groups: Mapping[Coordinates, Sequence[RecordedRun]], part: slice
) -> dict[Coordinates, list[RecordedRun]]:
    merged: dict[Coordinates, list[RecordedRun]] = {}
    for place, runs in groups.items():
        merged.setdefault(place[part], []).extend(runs)
    return merged


def find_accuracy_or_loss(runs: RunSet) -> str:
    """Return the metric that programs expect of a table if they name none, or "". It may not be the main metric."""
    return next(filter(runs.has_metric, MAIN_METRICS), "")


def _build_measures(runs: RunSet, options: TableOptions) -> list[Measure]:
    metrics = [runs.check_metric(name, "--metric") for name in dict.fromkeys(options.metrics or ())]
    if options.target is None:
        budget = None if options.at is None else parse_budget(runs, options.at)
        measures = []
        for name in metrics or [runs.find_main_metric("--metric")]:
            is_averaged = options.follows_study and runs.define(name).over_rounds == "final"
            measures.append(Measure(runs, name, find_last(runs.runs) if is_averaged else options.last, budget))
    else:
        target = parse_table_target(options.target, "--target")
        name = target.metric or next(iter(metrics), "")
        if not name and not target.is_within and not any(get_score(run.row.summary) for run in runs.runs):
            name = find_accuracy_or_loss(runs)
        name = runs.check_metric(name or runs.find_main_metric("--target"), "--target")
        # Rounds to a run's own score mean little without that score.
        beside = dict.fromkeys([*metrics, name]) if target.is_within else (other for other in metrics if other != name)
        measures = [Measure(runs, other, options.last) for other in beside]
        measures.append(Measure(runs, name, options.last, target=target))
    measures = [replace(m, direction=_find_direction(m) or options.better) for m in measures]
    for measure in measures:
        measure.check()
    return measures


def _find_direction(measure: Measure) -> str | None:
    if measure.target is None:
        return measure.runs.define(measure.metric).better
    # A metric that is not ranked still reaches a target from one side.
    return measure.runs.catalog.define(measure.metric).better


def _build_cost_measures(runs: RunSet, rounds: Measure) -> list[Measure]:
    """Return what a fleet spends until the target. Without a clock, a fixed target has only its rounds."""
    if rounds.target is None or not (rounds.target.is_within or runs.has_metric(TIME_AXIS)):
        return []
    return [replace(rounds, cost=name) for name in (TIME_AXIS, MEDIAN_UPLOAD, BUSIEST_UPLOAD) if runs.has_metric(name)]


def _build_epsilon_measures(runs: RunSet, measures: Sequence[Measure]) -> list[Measure]:
    """Private methods cannot be compared without what they spent."""
    is_private = any("dp_epsilon" in run.get_summary_section("final") for run in runs.runs)
    if not is_private or any(measure.metric == "dp_epsilon" for measure in measures):
        return []
    return [Measure(runs, "dp_epsilon", budget=measures[0].budget, direction="lower")]


def _choose_scales(
    samples: Mapping[Measure, Mapping[Coordinates, Mapping[int, Sample]]], options: TableOptions
) -> dict[Measure, float]:
    """Scale fractions to percent, and leave a loss beside them as it is."""
    scalable = [measure for measure in samples if options.percent and measure.target is None]
    fractions = [
        measure
        for measure in scalable
        if is_fraction(
            measure.runs, measure.metric, (s.value for seeds in samples[measure].values() for s in seeds.values())
        )
    ]
    return {measure: 100.0 if measure in (fractions or scalable) else 1.0 for measure in samples}


def _summarize(samples: Mapping[int, Sample], scale: float, spread: str, expected: int) -> Cell:
    cell = Cell(samples, expected=expected)
    values = scale * np.array([*cell.values.values()], np.float64)
    if len(values):
        cell.mean = float(values.mean())
    if len(values) > 1 and spread != "none" and not cell.problems[UNREACHED]:
        cell.spread = float(values.std(ddof=1)) if spread == "sd" else compute_t_confidence_interval(values).half_width
    return cell


def _compare_rivals(table: MainTable, groups: Mapping[Coordinates, Sequence[RecordedRun]]) -> str:
    """Fill in the statistics that compare cells, and return the baseline's name."""
    keys = [*table.row_keys, *table.column_keys]
    split = len(table.row_keys)
    side = range(split, len(keys)) if METHOD in table.column_keys else range(split)
    compared = [k for k in side if keys[k].partition(".")[0] == METHOD or keys[k] == "name"] or list(side)
    if table.options.rank and METHOD in table.column_keys:
        raise ScenarioError("--rank: ranks the rows, but the methods are in the columns; swap --rows and --columns")
    contests: dict[tuple[Measure, Coordinates], dict[str, Cell]] = {}
    members: dict[Coordinates, dict[str, Sequence[RecordedRun]]] = {}
    by_name: dict[str, list[RecordedRun]] = {}
    for row, cells in zip(table.rows, table.cells, strict=True):
        for column, cell in zip(table.columns, cells, strict=True):
            if column.is_extra:
                continue
            place = (*row, *column.place)
            name = ", ".join(place[k] for k in compared)
            rest = tuple(value for k, value in enumerate(place) if k not in compared)
            contests.setdefault((column.measure, rest), {})[name] = cell
            members.setdefault(rest, {})[name] = groups.get(place, ())
            by_name.setdefault(name, []).extend(groups.get(place, ()))
    baseline = _find_baseline(table.options.baseline, by_name)
    for (measure, rest), rivals in contests.items():
        comparable = {name: cell for name, cell in rivals.items() if cell.stand_in in ("", SHARED_TEST_SET)}
        _rank_cells([*comparable.values()], measure.better)
        if present := {name: runs for name, runs in members[rest].items() if runs}:
            results = replace(Results.from_names(measure.runs, present, measure.last), baseline=baseline)
            _decide_cells(results, {name: comparable[name] for name in present if name in comparable}, measure, table)
    return baseline


def _find_baseline(requested: str | None, runs: Mapping[str, Sequence[RecordedRun]]) -> str:
    if requested is None:
        planned = (name for name in runs if any(run.entry and run.entry.is_baseline for run in runs[name]))
        return next(planned, next(iter(runs)))
    matches = (
        [name for name in runs if name == requested]
        or [name for name in runs if requested.casefold() in (name.casefold(), name.partition(" (")[0].casefold())]
        or [
            name
            for name in runs
            if any(requested in (r.row.strategy, r.row.name.partition(": ")[2]) for r in runs[name])
        ]
    )
    if len(matches) != 1:
        raise ScenarioError(f"--baseline: {requested!r} does not name one method; choose from {'; '.join(runs)}")
    return matches[0]


def _rank_cells(cells: Sequence[Cell], better: str | None) -> None:
    """Rank by the mean, with ties sharing their ranks. Methods that lost runs come after those that lost fewer."""
    ranked = [cell for cell in cells if cell.values or cell.share_lost]
    if better is None or len(ranked) < 2:
        return
    sign = -1 if better == "higher" else 1
    # Twelve digits, so that the order of a sum decides no tie.
    scores = [(cell.share_lost, float(f"{sign * cell.mean:.12g}") if cell.values else 0.0) for cell in ranked]
    ordered = sorted(scores)
    for cell, score in zip(ranked, scores, strict=True):
        cell.rank = (bisect_left(ordered, score) + bisect_right(ordered, score) + 1) / 2
        cell.is_best = score == ordered[0] and not cell.share_lost


def _decide_cells(results: Results, cells: Mapping[str, Cell], measure: Measure, table: MainTable) -> None:
    values = {name: cell.values for name, cell in cells.items()}
    reached = None
    if measure.target is not None:
        values = {name: {} if cell.share_lost else cell.values for name, cell in cells.items()}
        reached = {name: {k: s.reached for k, s in cell.samples.items() if s.reached} for name, cell in cells.items()}
    is_final = measure.budget is None and measure.target is None
    paired = replace(results.pair(measure.metric, values, measure.better, is_final=is_final), reached=reached)
    if cells and table.options.bold == "unbeaten":
        for name in paired.find_unbeaten():
            cells[name].is_unbeaten = True
    needs_direction = is_estimate(measure.runs.define(measure.metric)) or measure.runs.find_doubts(measure.metric)
    if paired.baseline not in cells or (needs_direction and not measure.better):
        return
    for name, difference in paired.differences.items():
        cell = cells[name]
        cell.p_value = difference.p_value
        cell.p_holm = paired.p_holm[name]
        cell.decision = paired.decisions[name]
        if measure.target is not None and difference.count and cell.mean:
            cell.speedup = cells[paired.baseline].mean / cell.mean


def _explain_marks(table: MainTable, baseline: str) -> Iterator[str]:
    """Yield the legend of the marks that the table has, and say why others are missing."""
    keys = (*table.row_keys, *table.column_keys)
    decisions: list[tuple[str, Decision]] = []
    for row, cells in zip(table.rows, table.cells, strict=True):
        for column, cell in zip(table.columns, cells, strict=True):
            if cell.decision:
                decisions.append((" at ".join(map(format_key_value, keys, (*row, *column.place))), cell.decision))
    if marked := [decision for _, decision in decisions if decision.is_decided]:
        outcomes = sorted({decision.outcome for decision in marked})
        used = "; ".join(f"{MARKS[outcome]}: {RELATIONS[outcome]} {baseline}" for outcome in outcomes)
        scope = "beyond the loser's tuning margin if it has one, and otherwise for the given settings"
        if not any(decision.limits for decision in marked):
            scope = "beyond the loser's tuning margin"
        elif all(decision.limits for decision in marked):
            scope = "for the given settings"
        yield f"{used} ({INTERVALS}, {scope})."
    elif any(not decision.obstacles for _, decision in decisions):
        yield f"No method is clearly better or worse than {baseline}."
    if close := dict.fromkeys(name for name, decision in decisions if decision.outcome == "within margin"):
        yield f"Only a tuning margin leaves {'; '.join(close)} undecided against {baseline}; {ADVICE}."
    limits = {limit for _, decision in decisions for limit in decision.obstacles}
    if limits - {"too few seeds"}:
        yield f"A cell has no mark if {' or if '.join(OBSTACLES[limit] for limit in sorted(limits))}."
    measure = table.measures[0]
    last = find_last(measure.runs.runs)
    is_final = measure.runs.define(measure.metric).over_rounds == "final" and measure.budget is None
    if decisions and is_final and table.options.target is None and last not in (1, measure.last):
        yield f"The study's own verdict averages the last {last} evaluations; `--last {last}` gives its marks."


def _describe_table(table: MainTable, seeds: int, baseline: str) -> Iterator[str]:
    options = table.options
    cells = [cell for row in table.cells for cell in row]
    percent = {column.measure for column in table.columns if column.scale == 100}
    described = [measure for measure in table.measures if measure.cost is None]
    shown = "; ".join(f"{m.title}{' (%)' if m in percent else ''} {m.description}" for m in described)
    spread = {
        "sd": " ± standard deviation",
        "ci": f" ± half the {CONFIDENCE_LEVEL:.0%} confidence interval",
        "none": "",
    }
    count = f"up to {seeds}" if options.are_trials else seeds
    statistic = f"mean{spread[options.spread]} over {count} seeds" if seeds > 1 else "one seed"
    table.notes.insert(0, f"{shown[0].upper()}{shown[1:]}: {statistic}.")
    if len(described) < len(table.measures):
        yield "Time and uploads count up to that round."
    if any(map(options.is_bold, cells)):
        yield UNBEATEN if options.bold == "unbeaten" else "Bold: the best mean."
    if options.marks:
        yield from _explain_marks(table, baseline)
    if options.target is not None and is_within(options.target):
        yield OWN_LEVEL
    if any(isfinite(cell.speedup) for cell in cells):
        yield f"×: the speed-up over {baseline}."
    if any(cell.problems[UNREACHED] for cell in cells):
        yield ">: a lower bound, in which a run that missed the target counts with its last round."
    if any(cell.values and len(cell.values) < cell.expected for cell in cells):
        yield "A mean leaves out the runs that diverged, failed or are missing."
    if any(cell.exploding for cell in cells):
        yield f"exploding: the test loss ended at over {EXPLOSION} times its first value. Such a run is in the mean."
    for data in dict.fromkeys(cell.stand_in for cell in cells if cell.stand_in):
        yield f"†: the mean over the clients' own models, evaluated on {data}."
