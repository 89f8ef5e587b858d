"""Say in plain words what was decided against the baseline."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from fedsim.analysis.results.decisions import OBSTACLES, RELATIONS, Paired
from fedsim.analysis.results.paired_statistics import ADVICE
from fedsim.analysis.views.cells import format_interval
from fedsim.metrics.metric import Metric


def state_verdict(
    paired: Paired, names: Mapping[str, str], metric: Metric, *, with_intervals: bool = True, percent: bool = False
) -> str:
    """Return the decisions against the baseline, or "" if it has no rival. `names` are by label."""
    decisions = paired.decisions
    baseline = names[paired.baseline]
    if not decisions:
        return ""
    advice = [
        f"{names[label]} collapsed or diverged on a seed, so it cannot be called beaten; try {rate}."
        for label, rate in paired.collapsed.items()
    ]
    reasons = dict(OBSTACLES)
    if paired.is_undefined:
        reasons["lost seed"] = f"{metric.name} is undefined on a seed"
    for limit, reason in reasons.items():
        if limit != "collapsed" and all(limit in decision.limits for decision in decisions.values()):
            return " ".join([f"No method can be called better or worse than {baseline}, because {reason}.", *advice])
    found: dict[str, list[str]] = {}
    for label, decision in decisions.items():
        amount = format_interval(decision.interval, metric, percent, "+")
        if not with_intervals:
            amount = amount.partition(" ")[0]
        if "lost seed" in decision.limits:
            found.setdefault("lost seed", []).append(names[label])
        else:
            found.setdefault(decision.outcome, []).append(f"{names[label]} ({amount})")
    clauses = [f"{_list_subjects(found[key])} {words} {baseline}" for key, words in RELATIONS.items() if key in found]
    sentences = [f"No method is clearly better or worse than {baseline}."]
    if clauses:
        sentences = [f"{', and '.join(clauses)}."]
        if "undecided" in found:
            sentences.append("No other method is clearly better or worse.")
    if "within margin" in found:
        sentences.append(f"{_list_subjects(found['within margin'])} within a tuning margin; {ADVICE}.")
    if "lost seed" in found:
        sentences.append(f"{_list_subjects(found['lost seed'])} not judged, because {reasons['lost seed']}.")
    if any(decision.limits == {"no margin"} for decision in decisions.values()):
        sentences.append(describe_missing_margins(names, paired.margins))
    return " ".join([*sentences, *advice])


def describe_missing_margins(names: Mapping[str, str], margins: Collection[str]) -> str:
    """Return the sentence for decisions with the limit "no margin"."""
    missing = [name for label, name in names.items() if label not in margins]
    whose = f" of {', '.join(missing)}" if margins else ""
    return f"This holds for the given settings{whose}."


def _list_subjects(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last} are" if others else f"{last} is"
