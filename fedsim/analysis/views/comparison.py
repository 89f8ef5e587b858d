"""The tables and charts of a comparison: its answer, its details, and the table for a paper."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import nan
from typing import TYPE_CHECKING

from fedsim.analysis.results.confidence_bands import ConfidenceBand
from fedsim.analysis.results.decisions import INTERVALS, UNBEATEN, Paired, compute_level
from fedsim.analysis.results.digits import format_number
from fedsim.analysis.results.facts import (
    ANSWER_COLUMNS,
    GENERAL,
    MARGIN,
    describe_margin,
    describe_variance,
    format_mean,
    list_caveats,
    list_chart_caveats,
    rank_notes,
)
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.paired_statistics import (
    CONFIDENCE_LEVEL,
    compute_extra_rounds_to_target,
    compute_median_rounds_to_target,
)
from fedsim.analysis.results.references import describe_gaps, find_worst_tenth
from fedsim.analysis.results.run_set import note_training_examples
from fedsim.analysis.results.target import OWN_LEVEL
from fedsim.analysis.results.x_axis import UPDATES_AXIS
from fedsim.analysis.views.budgets import add_time_and_update_count_plots, list_budget_tables, plot_against_bytes_sent
from fedsim.analysis.views.cells import CellText, format_difference_with_interval
from fedsim.analysis.views.chart import Chart, ForestPlot, MetricSubplot
from fedsim.analysis.views.clients import build_client_panels, build_client_tables
from fedsim.analysis.views.table import (
    NOTE_LINES,
    Table,
    add_columns,
    build_final_values_caption,
    build_paired_table,
    fit_notes,
    format_cell,
    name_difference,
)
from fedsim.analysis.views.tuning import build_choices_table, build_trials_table
from fedsim.analysis.views.verdict import state_verdict
from fedsim.core.wording import count_noun
from fedsim.metrics.declarations import RANKED_ON_REQUEST
from fedsim.metrics.doubts import PROBE_MEASURES
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Reduction
from fedsim.metrics.registry import format_unit
from fedsim.metrics.validity import NOT_MEASURED
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.analysis.results.compared import ComparisonMetric, ComparisonStatistics

_CHOSEN_TARGET = "No target was set, so fedsim chose one: 95% of the best method's improvement."
_UNRELIABLE_VARIANCE = "variance (unreliable)"
_ESSENTIAL_COLUMNS = ("attack success", "epsilon", "tuning margin", "clients' mean", "worst tenth")
MAX_PANELS = 6
_ARROWS = {"higher": " ↑", "lower": " ↓", None: ""}


def build_answer(comparison: ComparisonStatistics, width: int | None = None) -> Table:
    """Return the table that answers a comparison, with the verdict as its first note. A `width` makes it brief."""
    results = comparison._results
    main = comparison._main
    if main is None:
        return Table("No run has a result", ("",), ())
    paired = _pair_as_shown(comparison, main)
    table = _build_metric_table(comparison, main, [], decides=bool(paired.decisions))
    if paired.decisions:
        table = _show_decisions(table, paired, results, main.metric)
    columns = _list_answer_columns(comparison, main)
    optional = [title for title in columns if title not in _ESSENTIAL_COLUMNS]
    while width and optional and _measure_width(add_columns(table, columns)) > width:
        del columns[optional.pop()]
    doubts, minor = rank_notes({"": results}, main.metric)
    major = []
    for label, name in results.titles.items():
        if excluded := results.describe_excluded(label):
            major.append(f"{name}: of its runs, {excluded}; the mean leaves them out.")
    major += doubts
    definitions = [MARGIN] if paired.margins else []
    if columns.keys() & {"variance", _UNRELIABLE_VARIANCE}:
        definitions.append(describe_variance(results))
    missing = (str(run.get_summary_section(SAMPLING_VARIANCE).get("missing")) for run in results.runs.runs)
    on_probe = []
    if not results.runs.list_update_error() and any(PROBE_MEASURES in reason for reason in missing):
        on_probe.append(f"Where no variance can be estimated, {PROBE_MEASURES}.")
    if width and _UNRELIABLE_VARIANCE in columns:
        notes = fit_notes(major, [*definitions[:-1], *minor], width, NOTE_LINES - 1)
        notes.append("The variance is unreliable for these runs, so it ranks no method; the report says why.")
    elif width:
        notes = fit_notes(major, [*definitions, *minor], width, NOTE_LINES - len(on_probe)) + on_probe
    else:
        on_variance = list_caveats({"": results}, SAMPLING_VARIANCE, *results.runs.list_update_error())
        notes = [*dict.fromkeys([*major, *on_probe, *definitions, *minor, *on_variance])]
    notes[:0] = describe_gaps({"": results}, main.metric)
    if paired.decisions:
        notes.insert(0, state_verdict(paired, results.titles, results.define(main.metric), with_intervals=False))
    title = f"Result of {count_noun(len(comparison.seeds), 'seed')}: {table.title}"
    if any(not decision.obstacles for decision in paired.decisions.values()):
        gap = " "
        # A title that is longer than a line wraps by itself.
        if width and len(title) <= width < len(f"{title}; {INTERVALS}"):
            gap = "\n  "
        title = f"{title.removesuffix(')')};{gap}{INTERVALS})"
    return replace(add_columns(table, columns), title=title, notes=tuple(notes))


def _pair_as_shown(comparison: ComparisonStatistics, measure: ComparisonMetric) -> Paired:
    """The data files, and a card's records, also have the variance of all rounds. A reader gets the second half."""
    paired = comparison._pair(measure)
    results = comparison._results
    if not results.describe_averaging(measure.metric):
        return paired
    late = {label: results.read_late_variances(label) for label in paired.values}
    values = {label: {seed: late[label].get(seed, nan) for seed in seeds} for label, seeds in paired.values.items()}
    return replace(paired, values=values)


def _show_decisions(table: Table, paired: Paired, results: Results, name: str) -> Table:
    """Replace the intervals of the means by those that decide, so that a table has only one kind."""
    metric = results.define(name)
    rows = []
    for (method, _, *seeds), (label, mean) in zip(table.rows, paired.intervals.items(), strict=True):
        decision = paired.decisions.get(label)
        difference = format_difference_with_interval(decision.shown_interval, metric) if decision else "baseline"
        rows.append((method, str(replace(format_cell(mean, metric), spread="")), difference, *seeds))
    header = ("", "mean", f"difference to {results.titles[paired.baseline]}", *table.header[2:])
    return Table(table.title, header, tuple(rows))


def _list_answer_columns(comparison: ComparisonStatistics, main: ComparisonMetric) -> dict[str, list[str]]:
    """The user's other metrics come first, and then the columns of `facts.py`."""
    results = comparison._results
    readers: dict[str, Callable[[Results, str], str]] = {}
    if worst := find_worst_tenth(results):
        if not main.metric.startswith("personal_"):
            readers["clients' mean"] = partial(format_mean, metric=worst.replace("worst_decile", "mean"))
        readers["worst tenth"] = partial(format_mean, metric=worst)
    for measure in comparison.measures:
        name = measure.metric
        is_score = name.startswith("test_") and name != "test_loss"
        if measure != main and (is_score or results.runs.catalog.is_custom(name)):
            readers[results.get_title(name).removeprefix("test ")] = partial(format_mean, metric=name)
    for title, read in ANSWER_COLUMNS.items():
        is_unreliable = title == "variance" and results.runs.find_doubts(SAMPLING_VARIANCE)
        readers[_UNRELIABLE_VARIANCE if is_unreliable else title] = read
    columns = {title: [read(results, label) for label in comparison.labels] for title, read in readers.items()}
    if comparison.tuning is not None:
        catalog = results.runs.catalog
        columns["tuning margin"] = [describe_margin(one, catalog, [main.metric]) for one in results.methods.values()]
    return {title: [cell or "–" for cell in cells] for title, cells in columns.items() if any(cells)}


def _measure_width(table: Table) -> int:
    return sum(2 + max(len(str(cell)) for cell in column) for column in zip(table.header, *table.rows, strict=True))


def build_details(comparison: ComparisonStatistics) -> list[Table]:
    """Return all tables besides the answer."""
    choices = build_choices_table({"": comparison._results}, with_verdicts=True)
    others = choices, build_failed_or_empty_runs_table(comparison)
    return [*build_comparison_tables(comparison), *filter(None, others)]


def build_comparison_tables(comparison: ComparisonStatistics) -> list[Table]:
    """Return the tables of a fixed grid's trials, of each metric, and of the rounds to the target."""
    tuning = comparison.tuning
    trials = [build_trials_table(tuning, comparison._results)] if tuning and tuning.budget is None else []
    return [*trials, *(table for _, table in list_measured_tables(comparison, decides=True))]


def list_measured_tables(comparison: ComparisonStatistics, *, decides: bool = False) -> Iterator[tuple[str, Table]]:
    """Yield the tables of results, each after the name of its metric. With `decides`, they agree with the answer."""
    for measure in sorted(comparison.measures, key=lambda measure: measure.metric in RANKED_ON_REQUEST):
        yield measure.name, _build_metric_table(comparison, measure, ["difference", "p", "p (Holm)"], decides=decides)
    yield from (("", table) for table in build_client_tables(comparison._results))
    if (target := comparison.target) is not None:
        yield ROUNDS_TO_TARGET, _build_rounds_to_target_table(comparison, decides=decides)
    metric = comparison._budget_metric
    level = target.level if target is not None and target.metric == metric else None
    yield from ((metric, table) for table in list_budget_tables(comparison._results, metric, level, decides=decides))


def _build_metric_table(
    comparison: ComparisonStatistics, measure: ComparisonMetric, tests: Sequence[str], *, decides: bool
) -> Table:
    period = build_final_values_caption(comparison.last, comparison.count_evaluations_in_final_mean(measure))
    paired = _pair_as_shown(comparison, measure) if decides else comparison._pair(measure)
    seeds = len(comparison.seeds)
    shown = list(tests)
    if any(mean.count < seeds for mean in paired.intervals.values()):
        shown.append("seeds")
    results = comparison._results
    return build_metric_table(
        results,
        measure.metric,
        paired,
        period,
        shown,
        seeds,
        comparison.extra_metrics,
        how=None if decides else measure.reduction,
        decides=decides,
    )


def build_metric_table(
    results: Results,
    metric: str,
    paired: Paired,
    final: str,
    shown: Collection[str],
    seeds: int = 0,
    requested: Sequence[str] = (),
    *,
    how: Reduction | None = None,
    decides: bool = False,
) -> Table:
    """Return one metric's `build_paired_table` with its title and caveats. `final` says what a final value is."""
    declaration = results.define(metric, requested)
    periods = {"final": final, "mean": results.describe_mean(metric, how), "cumulative": "the whole run"}
    direction = f"; {declaration.better} is better" if declaration.better else ""
    if not results.is_tested(metric, requested):
        direction = "; not ranked"
        shown = {"seeds"} & {*shown}
    title = f"{results.get_title(metric)} ({periods[declaration.over_rounds]}{direction})"
    table = build_paired_table(
        title, paired, results.row_titles, shown, results.runs.catalog.define(metric), seeds, decides=decides
    )
    return replace(table, notes=list_caveats({"": results}, metric))


def _build_rounds_to_target_table(comparison: ComparisonStatistics, *, decides: bool) -> Table:
    assert comparison.target is not None, "the comparison has no target"
    target = comparison.target
    names = comparison._results.titles
    rows = []
    level = compute_level(len(comparison.labels) - 1) if decides else comparison.difference_level
    catalog = comparison._results.runs.catalog
    sign = "at least" if catalog.higher_is_better(target.metric) else "at most"
    remarks = "; 95 % of the best strategy's improvement" if target.chosen else ""
    for label in comparison.labels:
        cells = [names[label], NOT_MEASURED, "–"]
        if comparison._is_target_measured(label):
            reached = comparison._list_measured_rounds(label)
            count = sum(not run.censored for run in reached)
            cells[1:] = [str(compute_median_rounds_to_target(reached)), f"{count}/{len(reached)}"]
        if label == comparison.baseline:
            cells += ["baseline", ""]
        else:
            rounds = comparison.rounds_to_target
            extra = compute_extra_rounds_to_target(rounds[label], rounds[comparison.baseline], level=level)
            cells += [
                format_difference_with_interval(extra),
                format_number(comparison.compute_log_rank_p_value(label), ".2g"),
            ]
        rows.append(tuple(cells))
    versus = name_difference(names[comparison.baseline], level)
    header = ("", "median", "reached", versus, "p (log-rank)")
    note = " (>: not reached by this round; –: undefined because a run missed the target)"
    all_runs = [run for label in comparison.labels for run in comparison._list_measured_rounds(label)]
    censored = any(run.censored for run in all_runs)
    resolution = max((run.evaluation_interval for run in all_runs), default=1)
    remarks += f"; known to within {resolution} rounds" if resolution > 1 else ""
    goal = target.describe(f"{catalog.get_title(target.metric)} is", sign)
    title = f"rounds until {goal}{remarks}{note if censored else ''}"
    return Table(title, header, tuple(rows))


def build_failed_or_empty_runs_table(comparison: ComparisonStatistics) -> Table | None:
    """Return a table of the runs that failed, stopped learning or are missing from the database, or None."""
    rows = [(e.label, str(e.seed), f"{e.outcome.status}: {e.outcome.error}") for e in comparison.failed]
    empty = ((e, e.outcome.summary.get("empty") or e.outcome.summary.get("unchanged")) for e in comparison.entries)
    rows += [(entry.label, str(entry.seed), str(reason)) for entry, reason in empty if reason]
    missing_note = "missing from the results database, so probes and round 0 are unavailable; rerun it with --overwrite"
    rows += [(entry.label, str(entry.seed), missing_note) for entry in comparison.runs_missing_from_database]
    named = tuple((comparison._results.titles[label], *cells) for label, *cells in rows)
    return Table("Runs with problems", ("", "seed", ""), named, prose=1) if rows else None


def build_paper_table(comparison: ComparisonStatistics) -> Table:
    """Return a table with one row per method and one column per metric."""
    results = comparison._results
    columns: list[tuple[str, str, Sequence[str | CellText]]] = [("", "strategy", [*results.row_titles.values()])]
    for measure in comparison._main_first:
        unit = format_unit(measure.metric, measure.declaration)
        paired = _pair_as_shown(comparison, measure)
        unbeaten = paired.find_unbeaten()
        metric = measure.declaration or measure.metric
        cells = [replace(format_cell(mean, metric), bold=label in unbeaten) for label, mean in paired.intervals.items()]
        heading = f"{measure.title} ({unit})" if unit else measure.title
        heading += note_training_examples(measure.metric, results.runs.runs)
        columns.append((measure.name, heading + _ARROWS[measure.better_direction], cells))
    notes = []
    if (main := comparison._main) and len(comparison.labels) > 1:
        verdict = state_verdict(_pair_as_shown(comparison, main), results.titles, results.define(main.metric))
        notes.append(f"By {main.title}, with {INTERVALS}: {verdict}")
        notes += describe_gaps({"": results}, main.metric)
    if (target := comparison.target) is not None:
        heading = f"rounds to {target.describe(results.get_title(target.metric))} ↓"
        columns.append((ROUNDS_TO_TARGET, heading, [*_format_rounds_to_target(comparison)]))
        if target.chosen:
            notes.append(_CHOSEN_TARGET)
        elif target.is_within:
            notes.append(OWN_LEVEL)
    # For a reader, the sampling variance stays beside the bias.
    _, header, body = zip(*sorted(columns, key=lambda column: comparison._comes_last(column[0]) == 1), strict=True)
    title = f"{comparison.name}: mean ± half the {CONFIDENCE_LEVEL:.0%} confidence interval"
    title += f" over {count_noun(len(comparison.seeds), 'seed')}"
    final = [measure for measure in comparison.measures if measure.reduction == "final"]
    if (last := min(map(comparison.count_evaluations_in_final_mean, final), default=1)) > 1:
        title += f"; a run's final value is the mean of its last {last} evaluations"
    title += f"; {len(comparison.failed)} failed runs are excluded." if comparison.failed else "."
    metrics = [measure.metric for measure in comparison.measures]
    if SAMPLING_VARIANCE in metrics and results.describe_averaging(SAMPLING_VARIANCE):
        notes.append(f"Sampling variance: {results.describe_mean(SAMPLING_VARIANCE)}.")
    notes += list_caveats({"": results}, *metrics, GENERAL)
    choices = build_choices_table({"": results})
    return Table(title, header, tuple(zip(*body, strict=True)), (UNBEATEN, *notes), appendix=choices)


def list_bold(comparison: ComparisonStatistics) -> dict[str, list[bool]]:
    """Return the columns of table.csv that say which means the paper's table has in bold."""
    unbeaten = {measure.name: comparison._pair(measure).find_unbeaten() for measure in comparison.measures}
    return {f"{name}_unbeaten": [label in own for label in comparison.labels] for name, own in unbeaten.items()}


def build_paper_frame(comparison: ComparisonStatistics) -> pd.DataFrame:
    """Return the paper's table by label, with unrounded means, intervals and a flag for the best."""
    frame = comparison.table.copy()
    names = ["seeds"]
    for measure in comparison.measures:
        frame[f"{measure.name}_best"] = frame.index == comparison._pair(measure).find_winner()
        names += [measure.name + end for end in ("", "_low", "_high", "_seeds", "_best")]
    if comparison.target is not None:
        frame[ROUNDS_TO_TARGET] = [*map(str, _format_rounds_to_target(comparison))]
        names.append(ROUNDS_TO_TARGET)
    names = sorted(dict.fromkeys(names), key=comparison._comes_last)
    return frame[names].reset_index()


def _format_rounds_to_target(comparison: ComparisonStatistics) -> Iterator[CellText]:
    for label in comparison.rounds_to_target:
        if not comparison._is_target_measured(label):
            yield CellText(note=NOT_MEASURED)
            continue
        runs = comparison._list_measured_rounds(label)
        reached = sum(not run.censored for run in runs)
        note = f"{reached}/{len(runs)} reached" if 0 < reached < len(runs) else ""
        yield CellText(str(compute_median_rounds_to_target(runs)), note=note)


def build_comparison_panels(comparison: ComparisonStatistics, band: str = "ci") -> list[Chart]:
    """Return the charts by label: accuracy, loss, paired differences, variance and client scores."""
    results = comparison._results
    labels = comparison.labels
    target = comparison.requested_target
    measures = {m.name: m for m in comparison.measures if any(results.is_measured(m.metric, label) for label in labels)}
    scores = [name for name in measures if results.runs.catalog.higher_is_better(name)]
    if any(name.startswith("personal_") for name in scores):  # The per-client plots show the others.
        scores = [name for name in scores if name.startswith("test_") or name.endswith("_mean")]
    scores = [*(scores or ["distance"]), "test_loss", "node_loss_mean", "consensus_distance"]
    if comparison._main is not None:
        scores.insert(0, comparison._main.name)
    has_estimate = SAMPLING_VARIANCE in measures and results.describe_averaging(SAMPLING_VARIANCE)
    variances = [SAMPLING_VARIANCE, "objective_tv"] if has_estimate else ["update_variance"]
    plots = []
    for metric in (
        measures[name].metric for name in dict.fromkeys((*scores, *variances, "probe_variance")) if name in measures
    ):
        level = target.level if target is not None and target.metric == metric else None
        plots.append(replace(plot_metric(results, metric, comparison.curves(metric, band=band)), target=level))
    main = next((measures[name] for name in scores if name in measures), None)
    if main is not None:
        plots += filter(None, [plot_against_bytes_sent(plots[0], results)])
    paired = None if main is None else _pair_as_shown(comparison, main)
    return arrange_panels(results, plots, paired, comparison._budget_metric, band)


def select_main_panels(panels: Sequence[Chart]) -> list[Chart]:
    """Return the charts for a picture: those of the main metric, the loss, the bias and the variance."""
    metrics = [panel.metric for panel in panels if isinstance(panel, MetricSubplot)]
    preferred = [*metrics[:1], "test_loss", SAMPLING_VARIANCE, "objective_tv", "node_accuracy_mean"]

    def rank(index: int) -> int:
        panel = panels[index]
        if isinstance(panel, ForestPlot):
            return 0
        if panel.metric not in preferred or panel.x_axis == UPDATES_AXIS:
            return len(preferred)
        return preferred.index(panel.metric)

    kept = sorted(range(len(panels)), key=rank)[:MAX_PANELS]
    return [panels[index] for index in sorted(kept)]


def plot_metric(results: Results, metric: str, curves: Mapping[str, ConfidenceBand]) -> MetricSubplot:
    """Return the chart of one metric's curves, with its title and caveats."""
    return MetricSubplot(
        results.get_curve_title(metric),
        curves,
        metric,
        notes=list_chart_caveats({"": results}, metric),
        catalog=results.runs.catalog,
    )


def arrange_panels(
    results: Results, plots: Sequence[MetricSubplot], paired: Paired | None, budget_metric: str, band: str
) -> list[Chart]:
    """Extend curves with the `paired` differences of the first, and with the plots against time and the clients."""
    panels: list[Chart] = [*plots]
    if plots and paired:
        legend = f"{INTERVALS}; filled: clearly better or worse"
        if rows := {label: one.shown_interval for label, one in paired.decisions.items() if one.interval.count}:
            panels.insert(2, ForestPlot(f"{plots[0].title}: paired difference to {paired.baseline}", rows, legend))
    panels = add_time_and_update_count_plots(panels, budget_metric, results, band)
    return [*panels, *build_client_panels(results, band)]
