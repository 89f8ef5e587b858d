"""Decide whether one method beats another. Every sentence, mark, file and page only prints the answer of `decide`.

A *family* is a set of comparisons whose intervals hold together with 95% confidence, by Bonferroni's correction. A
study's family is one method against each of its rivals, so a pair has the same interval whichever is the baseline.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import inf, isfinite, nan
from typing import Any, Literal

from fedsim.analysis.results.paired_statistics import (
    CONFIDENCE_LEVEL,
    ConfidenceInterval,
    PairedDifference,
    RoundsToTarget,
    adjust_p_values_by_holm,
    allow_for_tuning,
    compute_extra_rounds_to_target,
    compute_t_confidence_interval,
    paired_difference,
)

Outcome = Literal["better", "worse", "different", "within margin", "undecided"]
Limit = Literal["no margin", "lost seed", "collapsed", "too few seeds", "unreliable", "not ranked", "stopped at target"]
OBSTACLES: dict[Limit, str] = {
    "unreliable": "the values are unreliable",
    "not ranked": "the metric is not ranked here",
    "stopped at target": "the runs stop at the target",
    "lost seed": "a seed has no result",
    "collapsed": "the tuned settings of the trailing method collapsed on a seed",
    "too few seeds": "there is only one seed",
}
RELATIONS = {"better": "better than", "worse": "worse than", "different": "different from"}
INTERVALS = "simultaneous 95 % intervals"
UNBEATEN = f"Bold: no other method beats this one ({INTERVALS})."


@dataclass(frozen=True)
class Decision:
    """How a method compares with a rival. It is `different` if neither higher nor lower values are better.

    The `interval` is simultaneous. With "no margin", the outcome holds for the given settings. Any other of the
    `limits` leaves the pair undecided, whatever its interval.
    """

    outcome: Outcome
    interval: PairedDifference
    limits: frozenset[Limit]

    @property
    def is_decided(self) -> bool:
        return self.outcome not in ("within margin", "undecided")

    @property
    def obstacles(self) -> list[Limit]:
        return [limit for limit in OBSTACLES if limit in self.limits]

    @property
    def shown_interval(self) -> PairedDifference:
        """An interval that decides nothing has no ends, so that it does not look decided."""
        return replace(self.interval, low=nan, high=nan) if self.obstacles else self.interval

    def as_json(self) -> dict[str, Any]:
        interval = {name: getattr(self.interval, name) for name in ("mean", "low", "high")}
        return {"outcome": self.outcome, **interval, "limits": sorted(self.limits)}


def decide(
    difference: PairedDifference,
    better: str | None,
    own_margin: float | None = None,
    rival_margin: float | None = None,
    obstacles: Collection[Limit] = (),
) -> Decision:
    """Decide a method's difference to a rival. The whole interval must lie beyond the loser's tuning margin.

    A method whose tuned settings have collapsed has the margin `inf`, and cannot be called beaten.

    >>> lead = PairedDifference(0.03, 0.01, 0.05, 10, 0.01)
    >>> [decide(lead, "higher", *margins).outcome for margins in ((0.02, 0.0), (0.0, 0.02))]
    ['better', 'within margin']
    """
    limits = {*obstacles}
    if difference.count < 2 and not limits:
        limits.add("too few seeds")
    is_ahead = (difference.mean > 0) == (better == "higher")
    if better is not None and not limits and (rival_margin if is_ahead else own_margin) == inf:
        limits.add("collapsed")
    own, rival = (0.0 if margin is None or margin == inf else margin for margin in (own_margin, rival_margin))
    interval = allow_for_tuning(difference, own, rival, better)
    outcome: Outcome
    if limits or not difference.sign_if_significant:
        outcome = "undecided"
    elif better is None:
        outcome = "different"
    elif not interval.sign_if_significant:
        outcome = "within margin"
    else:
        outcome = "better" if is_ahead else "worse"
    # More tuning of the winner could only confirm its lead.
    margins = {"better": [rival_margin], "worse": [own_margin]}.get(outcome, [own_margin, rival_margin])
    if None in margins:
        limits.add("no margin")
    return Decision(outcome, interval, frozenset(limits))


def compute_level(family: int) -> float:
    """Return the confidence that each interval needs in a family of this size."""
    return 1 - (1 - CONFIDENCE_LEVEL) / max(1, family)


@dataclass(frozen=True)
class Paired:
    """One number per run, by label and seed, with each label's mean, and its difference to the baseline.

    Attributes
    ----------
    level : the confidence of `differences`. That of a decision follows from the `family`.
    family : the number of comparisons that hold together. The default is one for each rival.
    margins : the tuning margins that apply to these numbers, in the direction of `better`.
    collapsed : by label, a smaller rate for each method whose tuned settings collapsed or diverged on a seed.
    lost : the labels that have a run without a number. A number that is not finite also counts.
    is_undefined : whether a run lacks its number because the metric is undefined on its data.
    obstacles : what leaves every pair undecided.
    reached : the rounds to a target, if the numbers are those. Differences then allow for gaps between evaluations.

    >>> paired = Paired({"a": {1: 10.0, 2: 20.0, 3: 5.0}, "b": {1: 11.0, 2: 23.0}}, baseline="a")
    >>> paired.intervals["b"].mean, paired.differences["b"].mean, paired.decisions["b"].outcome
    (17.0, 2.0, 'undecided')
    """

    values: Mapping[str, Mapping[int, float]]
    baseline: str
    level: float = CONFIDENCE_LEVEL
    family: int = 0
    better: str | None = None
    margins: Mapping[str, float] = field(default_factory=dict)
    collapsed: Mapping[str, str] = field(default_factory=dict)
    lost: Collection[str] = ()
    obstacles: Collection[Limit] = ()
    reached: Mapping[str, Mapping[int, RoundsToTarget]] | None = None
    is_undefined: bool = False

    @cached_property
    def intervals(self) -> dict[str, ConfidenceInterval]:
        return {label: compute_t_confidence_interval([*seeds.values()]) for label, seeds in self.values.items()}

    @cached_property
    def differences(self) -> dict[str, PairedDifference]:
        others = (label for label in self.values if label != self.baseline)
        return {label: self._subtract(label, self.baseline, self.level) for label in others}

    @cached_property
    def p_holm(self) -> dict[str, float]:
        adjusted = adjust_p_values_by_holm([difference.p_value for difference in self.differences.values()])
        return dict(zip(self.differences, adjusted, strict=True))

    @cached_property
    def decisions(self) -> dict[str, Decision]:
        return {label: self.judge(label, self.baseline) for label in self.differences}

    @property
    def simultaneous_level(self) -> float:
        return compute_level(self.family or len(self.values) - 1)

    def has_lost(self, label: str) -> bool:
        return label in self.lost or not all(map(isfinite, self.values[label].values()))

    def get_margin(self, label: str) -> float | None:
        """Return a method's margin as `decide` takes it."""
        return inf if label in self.collapsed else self.margins.get(label)

    def judge(self, label: str, rival: str) -> Decision:
        """Decide any pair. The seeds that remain after a failure are no fair sample."""
        obstacles = [*self.obstacles]
        if self.has_lost(label) or self.has_lost(rival):
            obstacles.append("lost seed")
        difference = self._subtract(label, rival, self.simultaneous_level)
        return decide(difference, self.better, self.get_margin(label), self.get_margin(rival), obstacles)

    def find_winner(self, without: Collection[str] = ()) -> str | None:
        """Return the label that beats each rival, if there is one."""
        labels = [label for label in self.values if label not in without]
        for label in labels:
            if {self.judge(label, rival).outcome for rival in labels if rival != label} == {"better"}:
                return label
        return None

    def find_unbeaten(self) -> set[str]:
        """Return the labels that could be judged against some rival, and that no rival beats."""
        unbeaten = set()
        for label in self.values if self.better is not None else ():
            decisions = [self.judge(label, rival) for rival in self.values if rival != label]
            is_judged = any({*decision.obstacles} <= {"collapsed"} for decision in decisions)
            if is_judged and all(decision.outcome != "worse" for decision in decisions):
                unbeaten.add(label)
        return unbeaten

    def _subtract(self, label: str, rival: str, level: float) -> PairedDifference:
        seeds = [seed for seed in self.values[label] if seed in self.values[rival]]
        if self.reached is None:
            own, other = ([self.values[name][seed] for seed in seeds] for name in (label, rival))
            return paired_difference(own, other, level)
        seeds = [seed for seed in seeds if seed in self.reached[label] and seed in self.reached[rival]]
        runs, rivals = ([self.reached[name][seed] for seed in seeds] for name in (label, rival))
        return compute_extra_rounds_to_target(runs, rivals, level=level)
