"""A comparison for people: one small table for each measure."""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING

from fedsim.analysis.paired import Difference, median_reached
from fedsim.analysis.tables import TextTable, end_words, number, with_interval
from fedsim.metrics.registry import called, direction, higher_is_better

if TYPE_CHECKING:
    from fedsim.analysis.comparison import Comparison


def tables(found: Comparison) -> list[TextTable]:
    """Return the text tables of a comparison: tuning results, one table per measure, and rounds to the target."""
    result = [] if found.tuning is None else [found.tuning.as_table()]
    result += [_measure_table(found, k) for k in range(len(found.measures))]
    return [*result, _target_table(found)] if found.target is not None else result


def remarks(found: Comparison) -> TextTable | None:
    """Return a table of the runs that failed, had no participants or are missing from the store, or None."""
    rows = [(e.label, str(e.seed), f"{e.outcome.status}: {e.outcome.error}") for e in found.failed]
    empty = ((e, e.outcome.summary.get("empty")) for e in found.entries)
    rows += [(entry.label, str(entry.seed), str(why)) for entry, why in empty if why]
    gone = "missing from its store, so probes and round 0 are unavailable; rerun it with --overwrite"
    rows += [(entry.label, str(entry.seed), gone) for entry in found.lost]
    return TextTable("Runs with problems", ("", "seed", ""), tuple(rows)) if rows else None


def _measure_table(found: Comparison, place: int) -> TextTable:
    measure = found.measures[place]
    end = end_words(found.last, found.averaged(measure))
    probed = "mean over probes" if measure.metric.startswith("probe") else "mean over rounds"
    when = "the whole run" if measure.name == "objective_tv" else probed if measure.per_round else end
    rows = []
    summaries, seeds = found.summaries[measure.name], len(found.seeds)
    # If runs failed, add a column with the seed counts.
    short = any(summary.interval.count < seeds for summary in summaries.values())
    for label in found.labels:
        summary = summaries[label]
        cells = [found.shown(label), with_interval(summary.interval)]
        cells += [f"{summary.interval.count}/{seeds}"] if short else []
        if summary.difference is None:
            cells += ["baseline", "", ""]
        else:
            cells += [difference_words(summary.difference), _p(summary.difference), number(summary.p_holm, ".2g")]
        rows.append(tuple(cells))
    header = ("", "mean ± 95 %", *(["seeds"] * short), f"difference to {found.baseline}", "p", "p (Holm)")
    return TextTable(f"{measure.title} ({when}{direction(measure.metric)})", header, tuple(rows))


def _target_table(found: Comparison) -> TextTable:
    assert found.target is not None, "the comparison has no target"
    target, rows = found.target, []
    sign = "at least" if higher_is_better(target.metric) else "at most"
    chosen = "; 95 % of the way to the best mean" if target.chosen else ""
    for label in found.labels:
        reached = found.reached[label]
        count = sum(not one.censored for one in reached)
        cells = [found.shown(label), str(median_reached(reached)), f"{count}/{len(reached)}"]
        if label == found.baseline:
            cells += ["baseline", ""]
        else:
            cells += [difference_words(found.saved(label), ".4g"), number(found.reached_p(label), ".2g")]
        rows.append(tuple(cells))
    header = ("", "median", "reached", f"difference to {found.baseline}", "p (log-rank)")
    note = " (>: not reached by this round; –: undefined because a run missed the target)"
    every = [one for each in found.reached.values() for one in each]
    censored, apart = any(one.censored for one in every), max(one.apart for one in every)
    chosen += f"; known to within {apart} rounds" if apart > 1 else ""
    title = f"rounds until {called(target.metric)} is {sign} {target.value:.10g}{chosen}{note if censored else ''}"
    return TextTable(title, header, tuple(rows))


def _p(found: Difference) -> str:
    return "<1e-16" if found.p_value < 1e-16 else number(found.p_value, ".2g")


def difference_words(found: Difference, form: str = ".3g") -> str:
    """Format a mean difference with its confidence interval."""
    if not isfinite(found.mean):
        return "–"
    if not isfinite(found.low):
        return f"{found.mean:+{form}}"
    middle = 0.0 if abs(found.mean) < 1e-9 * found.half else found.mean  # Show a rounding error as zero.
    return f"{middle:+{form}} [{found.low:+{form}}, {found.high:+{form}}]"
