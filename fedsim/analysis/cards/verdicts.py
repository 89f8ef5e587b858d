"""Judge the methods that were added to a card, against its baseline and against the best of its own methods."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product

from fedsim.analysis.results.compared import ComparisonStatistics
from fedsim.analysis.results.paired_statistics import ADVICE, PairedDifference
from fedsim.analysis.views.card import pair_values
from fedsim.analysis.views.cells import format_difference_with_interval
from fedsim.analysis.views.table import Table
from fedsim.analysis.views.verdict import describe_missing_margins
from fedsim.scenario.card import Card


@dataclass(frozen=True)
class Verdict:
    """An added `method` against a `rival`, both by label. `verdict` is better, worse or undecided.

    `outcome` and `limits` are those of its `Decision`.
    """

    setting: str
    method: str
    rival: str
    role: str
    metric: str
    difference: PairedDifference
    level: float
    verdict: str
    outcome: str = ""
    limits: tuple[str, ...] = ()


def judge_added_methods(
    card: Card, setting: str, comparison: ComparisonStatistics, added: Sequence[str]
) -> Iterator[Verdict]:
    """Yield the verdicts of one setting, in the card's first metric."""
    metric = card.shown_columns[0]
    at = None if card.columns else card.claims[0].at
    # The same seeds choose the best rival, so the intervals must cover every rival that they could have chosen.
    paired = replace(pair_values(comparison, metric, at), family=len(added) * (len(comparison.labels) - 1))
    level = paired.simultaneous_level
    roles = {comparison.baseline: ["baseline"]}
    means = {
        label: mean.mean
        for label, mean in paired.intervals.items()
        if label not in (*added, *card.oracles) and mean.count and not paired.has_lost(label)
    }
    if means and paired.better:
        choose = max if paired.better == "higher" else min
        best = choose(means, key=means.__getitem__)
        is_recorded = any(run.label == best and run.outcome.curves is not None for run in comparison.entries)
        roles.setdefault(best, []).append("best recorded" if is_recorded else "best of the card")
    for label, (rival, role) in product(added, roles.items()):
        if rival != label and paired.values[label].keys() & paired.values[rival].keys():
            decision = paired.judge(label, rival)
            side = decision.outcome if decision.outcome in ("better", "worse") else "undecided"
            verdict = Verdict(setting, label, rival, ", ".join(role), metric, decision.interval, level, side)
            yield replace(verdict, outcome=decision.outcome, limits=tuple(sorted(decision.limits)))


def build_verdict_tables(
    card: Card, comparisons: Mapping[str, ComparisonStatistics], verdicts: Sequence[Verdict]
) -> Iterator[Table]:
    """Yield a table for each added method that has run."""
    for label in dict.fromkeys(verdict.method for verdict in verdicts):
        own = [verdict for verdict in verdicts if verdict.method == label]
        results = comparisons[own[0].setting]._results
        columns = {"setting": [one.setting for one in own]} if own[0].setting else {}
        columns["against"] = [f"{results.titles[one.rival]} ({one.role})" for one in own]
        stub = len(columns)
        columns["difference"] = [format_difference_with_interval(one.difference, one.metric) for one in own]
        columns["seeds"] = [str(one.difference.count) for one in own]
        columns["verdict"] = [one.verdict for one in own]
        name = results.titles[label]
        notes = [f"The 95 % intervals of a setting are simultaneous over all {len(results.groups)} methods."]
        if any(one.outcome == "within margin" for one in own):
            notes.append(f"Where an undecided interval excludes 0, it lies within the loser's tuning margin; {ADVICE}.")
        if any("no margin" in one.limits for one in own):
            at = None if card.columns else card.claims[0].at
            margins = pair_values(comparisons[own[0].setting], own[0].metric, at).margins
            judged = {one: results.titles[one] for one in (label, *(one.rival for one in own))}
            notes.append(describe_missing_margins(judged, margins))
        if label in card.oracles:
            notes.append(f"{name} reads the true probabilities, which its rivals may have to estimate.")
        title = f"Verdict on {name}: {results.get_title(own[0].metric)}"
        yield replace(Table.from_columns(title, columns, notes), stub=stub, prose=1)
