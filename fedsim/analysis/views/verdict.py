"""Say what a comparison's seeds decide. Bonferroni's correction makes its intervals simultaneous."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from fedsim.analysis.results.compared import ComparisonMetric, ComparisonStatistics
from fedsim.analysis.results.paired_statistics import (
    ADVICE,
    CONFIDENCE_LEVEL,
    Paired,
    PairedDifference,
    is_within_margin,
)
from fedsim.analysis.views.cells import format_difference_with_interval

INTERVALS = "simultaneous 95 % intervals"


def widen(paired: Paired, count: int) -> Paired:
    """Return the differences with intervals of which `count` hold together."""
    return replace(paired, level=1 - (1 - CONFIDENCE_LEVEL) / max(1, count))


def pair_with_margins(comparison: ComparisonStatistics, measure: ComparisonMetric) -> Paired:
    """Return a metric's paired differences, with the tuning margins that apply to it."""
    paired = comparison._pair(partial(comparison.values, measure))
    return comparison._results.add_margins(paired, measure.metric) if measure.reduction == "final" else paired


def judge(difference: PairedDifference, better: str | None, num_seeds: int) -> str:
    """Return "better", "worse", or "" if undecided. The seeds that remain after a failure are no fair sample."""
    side = difference.sign_if_significant
    if not side or better is None or difference.count < num_seeds:
        return ""
    return "better" if (side == "above") == (better == "higher") else "worse"


def state_verdict(comparison: ComparisonStatistics, measure: ComparisonMetric) -> str:
    """Return what the seeds decide against the baseline, or "" if it has no rival."""
    results = comparison._results
    baseline = results.titles[comparison.baseline]
    num_seeds = len(comparison.seeds)
    if len(comparison.labels) < 2:
        return ""
    if num_seeds < 2:
        return f"One seed decides nothing against {baseline}."
    if results.runs.find_doubts(measure.metric):
        return f"The seeds decide nothing against {baseline}, because the values are unreliable."
    if any(entry.outcome.status == "stopped" for entry in comparison.entries) and any(
        run.get_value("stop.target") for run in results.runs.runs
    ):
        return f"Runs stop at the target, so these final values decide nothing against {baseline}."
    paired = widen(pair_with_margins(comparison, measure), len(comparison.labels) - 1)
    sides: dict[str, list[str]] = {"better": [], "worse": [], "": []}
    within_margin = []
    for label, difference in paired.differences.items():
        amount = format_difference_with_interval(difference, measure.declaration or measure.metric)
        text = f"{results.titles[label]} ({amount})"
        sides[judge(difference, measure.better_direction, num_seeds)].append(text)
        if is_within_margin(difference) and difference.count == num_seeds:
            within_margin.append(text)
    has_others = len(sides.pop("")) > len(within_margin)
    clauses = [f"{_begin_clause(names)} {side} than {baseline}" for side, names in sides.items() if names]
    if clauses:
        rest = "; the seeds do not decide the rest" if has_others and not within_margin else ""
        sentences = [f"With {INTERVALS}, {', and '.join(clauses)}{rest}."]
    elif within_margin:
        sentences = [f"With {INTERVALS}, nothing is decided against {baseline}."]
    else:
        sentences = [f"With {INTERVALS}, the seeds decide nothing against {baseline}."]
    if within_margin:
        sentences.append(f"{_begin_clause(within_margin)} undecided only because of a tuning margin; {ADVICE}.")
        if clauses and has_others:
            sentences.append("The seeds do not decide the rest.")
    return " ".join([*sentences, *describe_missing_margins(results.titles, paired.margins)])


def describe_missing_margins(names: Mapping[str, str], margins: Collection[str]) -> list[str]:
    """Return the sentence that limits a verdict to the given settings, if some method has no margin."""
    missing = [name for label, name in names.items() if label not in margins]
    if not missing:
        return []
    whose = f" of {', '.join(missing)}" if margins else ""
    return [f"This holds for the given settings{whose}."]


def _begin_clause(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last} are" if others else f"{last} is"
