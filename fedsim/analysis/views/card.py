"""A card's tables. The main one of a setting has a row per entry, and a column for each of `card.columns`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import nan
from operator import itemgetter

from fedsim.analysis.cards.records import RunRecord
from fedsim.analysis.results.compared import ComparisonStatistics
from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.digits import format_number
from fedsim.analysis.results.facts import format_mean, list_caveats
from fedsim.analysis.results.grouped import mark_if_told
from fedsim.analysis.results.paired_statistics import (
    RoundsToTarget,
    compute_median_rounds_to_target,
    compute_t_confidence_interval,
)
from fedsim.analysis.results.update_error import ERROR_RATIO, UPDATE_ERROR
from fedsim.analysis.run_result import NOT_RUN, SUCCESS_STATUSES
from fedsim.analysis.views.cells import format_difference_with_interval
from fedsim.analysis.views.table import Table, add_columns, build_paired_table, format_mean_with_interval
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.registry import get_display_name
from fedsim.metrics.sampling_summary import get_section
from fedsim.scenario.card import BYTES_SENT, BYTES_STORED, Card
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET, RoundSelector

_HEADERS = {
    BYTES_SENT: "MB sent",
    BYTES_STORED: "MB stored",
    "client_accuracy_p1": "rarest tenth",
    "probe_bias2": "squared bias",
    "probe_variance": "variance",
    ERROR_RATIO: UPDATE_ERROR.title,
}


def read_values(comparison: ComparisonStatistics, metric: str, label: str, at: RoundSelector = None) -> list[float]:
    """Return an entry's value for each seed, or NaN where it has none."""
    if metric == ROUNDS_TO_TARGET:
        return [nan if run.censored else run.round for run in comparison.rounds_to_target[label]]
    if at is not None:
        return comparison.get_metric_values_at_round(metric, label, at)
    measure = next((measure for measure in comparison.measures if metric in (measure.name, measure.metric)), None)
    return [nan] * len(comparison.seeds) if measure is None else comparison.values(measure, label)


def read_rounds_to_target(
    comparison: ComparisonStatistics, label: str, other: str | None = None
) -> list[RoundsToTarget]:
    """Return an entry's rounds to the target, for the seeds in which it and `other` have measured its metric."""
    shared = _map_rounds(comparison, other or label)
    return [rounds for seed, rounds in _map_rounds(comparison, label).items() if seed in shared]


def _map_rounds(comparison: ComparisonStatistics, label: str) -> dict[int, RoundsToTarget]:
    absent = {run.seed for run in comparison.entries if run.label == label and run.outcome.status == NOT_RUN}
    absent |= {seed for seed in comparison.seeds if comparison._lacks_target_metric(label, seed)}
    by_seed = zip(comparison.seeds, comparison.rounds_to_target[label], strict=True)
    return {seed: rounds for seed, rounds in by_seed if seed not in absent}


def build_summary_table(
    card: Card, setting: str, comparison: ComparisonStatistics, records: Sequence[RunRecord]
) -> Table:
    """Return the table of one setting, whose title names the winner if there is one."""
    main, *others = card.shown_columns
    others += comparison._results.runs.list_update_error(card.shown_columns)
    at = None if card.columns else card.claims[0].at
    paired = pair_values(comparison, main, at)
    title = f"{setting or 'Results'} (mean ± 95 %): {_name_winner(card, comparison, paired)}"
    table = build_paired_table(title, paired, _name_rows(card, comparison), ["difference"])
    first = _name_column(card, main) + ("" if at is None else f" (round: {at})")
    compared = [run for run in records if (run.setting, run.trial) == (setting, None)]
    columns = {
        _name_column(card, name): [_format_cell(comparison, name, label, compared) for label in comparison.labels]
        for name in others
    }
    columns["seeds"] = [_count_runs(comparison, label) for label in comparison.labels]
    notes = list_caveats({"": comparison._results}, main, *others)
    if SAMPLING_VARIANCE in card.shown_columns:
        notes = ("Sampling variance: mean over all rounds, which a slow start lowers.", *notes)
    return add_columns(replace(table, header=("", first, table.header[2]), notes=notes), columns)


def build_difference_tables(card: Card, comparisons: Mapping[str, ComparisonStatistics]) -> Iterator[Table]:
    """Yield the paired differences of the columns for which the main table has only a mean and its interval."""
    first = next(iter(comparisons.values()))
    names = _name_rows(card, first)
    baseline = names.pop(first.baseline)
    for metric in card.columns[1:]:
        if metric not in card.metrics or metric.startswith(("probe_", SAMPLING_VARIANCE)):
            continue
        if any(comparison._results.runs.find_doubts(metric) for comparison in comparisons.values()):
            continue
        columns = {"": [*names.values()]}
        for setting, comparison in comparisons.items():
            differences = pair_values(comparison, metric).differences.values()
            if any(difference.count for difference in differences):
                columns[setting or "difference"] = [*map(format_difference_with_interval, differences)]
        if len(columns) > 1:
            title = f"{_name_column(card, metric)}: difference to {baseline} {name_level(card)}"
            yield Table.from_columns(title, columns)


def name_level(card: Card) -> str:
    """Return the heading for the intervals of differences."""
    return "[95 %, simultaneous]" if card.intervals == "simultaneous" else "[95 %]"


def pair_values(comparison: ComparisonStatistics, metric: str, at: RoundSelector = None) -> Paired:
    """Pair the entries' values in the seeds that have begun, in the family that the card's protocol fixed."""
    values: dict[str, dict[int, float]] = {}
    for label in comparison.labels:
        absent = {run.seed for run in comparison.entries if run.label == label and run.outcome.status == NOT_RUN}
        by_seed = zip(comparison.seeds, read_values(comparison, metric, label, at), strict=True)
        values[label] = {seed: value for seed, value in by_seed if seed not in absent}
    results = comparison._results
    if metric == ROUNDS_TO_TARGET:
        reached = {label: _map_rounds(comparison, label) for label in values}
        paired = Paired(values, comparison.baseline, better="lower", reached=reached)
    else:
        paired = results.pair(metric, values, results.runs.define(metric).better, is_final=at is None)
    family = len(values) - 1 if comparison.simultaneous else 1
    return replace(paired, level=comparison.difference_level, family=family, lost=())


def _name_rows(card: Card, comparison: ComparisonStatistics) -> dict[str, str]:
    return {
        label: f"{m.name} (oracle)" if label in card.oracles else mark_if_told(m, m.name)
        for label, m in comparison._results.methods.items()
    }


def _name_column(card: Card, column: str) -> str:
    if column == ROUNDS_TO_TARGET and card.target is not None:
        return f"rounds to {card.target.value:g}"
    return _HEADERS.get(column) or get_display_name(column)


def _format_cell(comparison: ComparisonStatistics, column: str, label: str, records: Sequence[RunRecord]) -> str:
    records = [record for record in records if record.entry == label]
    if column == ROUNDS_TO_TARGET:
        rounds = read_rounds_to_target(comparison, label)
        return str(compute_median_rounds_to_target(rounds)) if rounds else "–"
    if column in (BYTES_SENT, BYTES_STORED):
        totals = [record.totals.get(column, nan) for record in records if not record.exit_code]
        return format_number(compute_t_confidence_interval(totals).mean / 1e6, ",.1f")
    results = comparison._results
    doubts = results.runs.find_doubts(column)
    mark = " (unreliable)" if any(run.row.run in doubts for run in results.groups.get(label, ())) else ""
    if "source" in results.runs.list_marks(column, results.groups.get(label, ())):
        mean = compute_t_confidence_interval(read_values(comparison, column, label)).mean
        return f"{format_number(mean, '.2g')} (probe){mark}"
    if column == SAMPLING_VARIANCE and any(get_section(record.summary) for record in records):
        text = format_number(compute_t_confidence_interval([record.step_variance for record in records]).mean, ".2g")
        return text if text == "–" else text + mark
    if column == ERROR_RATIO:
        return format_mean(results, label, column) or "–"
    interval = compute_t_confidence_interval(read_values(comparison, column, label))
    if column.startswith("probe_"):
        return format_number(interval.mean, ".2g") + mark
    return format_mean_with_interval(interval) + mark


def _count_runs(comparison: ComparisonStatistics, label: str) -> str:
    statuses = (run.outcome.status for run in comparison.entries if run.label == label)
    counts = Counter("" if status in SUCCESS_STATUSES else f" {status}" for status in statuses)
    return " + ".join(f"{count}{status}" for status, count in sorted(counts.items()))


def _name_winner(card: Card, comparison: ComparisonStatistics, paired: Paired) -> str:
    if any(run.outcome.status == NOT_RUN for run in comparison.entries):
        return "incomplete"
    if "unreliable" in paired.obstacles:
        return "unreliable, not ranked"
    winner = paired.find_winner(without=card.oracles)
    return "no clear winner" if winner is None else f"{comparison._results.methods[winner].name} wins"


def _share_columns(tables: Sequence[Table]) -> list[Table]:
    """Give all tables the column of the update error, if one has it."""
    header = max((table.header for table in tables), key=len)
    shared = []
    for table in tables:
        blanks = ["–"] * (len(header) - len(table.header))
        shared.append(replace(table, header=header, rows=tuple((*row[:-1], *blanks, row[-1]) for row in table.rows)))
    return shared


def stack_for_paper(tables: Sequence[Table]) -> list[Table]:
    """Return summary tables as the blocks of one table. Columns that would not fit a page get further ones."""
    if not tables:
        return []
    tables = _share_columns(tables)
    *values, seeds = range(1, len(tables[0].header))
    first = len(values) if len(values) <= 3 else 2
    stacked = []
    for columns in ([*values[:first], seeds], *(values[start : start + 6] for start in range(first, len(values), 6))):
        pick = itemgetter(0, *columns)
        rows = tuple(row for table in tables for row in ((table.title,), *map(pick, table.rows)))
        stacked.append(Table("", pick(tables[0].header), rows))
    return stacked
