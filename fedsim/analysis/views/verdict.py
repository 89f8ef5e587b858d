"""Say in one sentence what a comparison's seeds decide. Bonferroni's correction makes its intervals hold together."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from fedsim.analysis.results.compared import ComparisonMetric, ComparisonStatistics
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, Paired, PairedDifference
from fedsim.analysis.views.cells import format_difference_with_interval

TOGETHER = "95 % intervals that hold together"


def widen(paired: Paired, count: int) -> Paired:
    """Return the differences with intervals of which `count` hold together."""
    return replace(paired, level=1 - (1 - CONFIDENCE_LEVEL) / max(1, count))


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
    paired = widen(comparison._pair(partial(comparison.values, measure)), len(comparison.labels) - 1)
    sides: dict[str, list[str]] = {"better": [], "worse": [], "": []}
    for label, difference in paired.differences.items():
        text = f"{results.titles[label]} ({format_difference_with_interval(difference, measure.metric)})"
        sides[judge(difference, measure.better_direction, num_seeds)].append(text)
    undecided = sides.pop("")
    clauses = [f"{_begin_clause(names)} {side} than {baseline}" for side, names in sides.items() if names]
    if not clauses:
        return f"With {TOGETHER}, the seeds decide nothing against {baseline}."
    rest = "; the seeds do not decide the rest" if undecided else ""
    return f"With {TOGETHER}, {', and '.join(clauses)}{rest}."


def _begin_clause(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last} are" if others else f"{last} is"
