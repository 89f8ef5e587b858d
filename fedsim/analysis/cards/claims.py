"""What a paper claims, as something that can be checked: one measure, one line of a comparison against another."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import isfinite
from typing import Any, Literal

from fedsim.analysis.paired import LEVEL, Difference, Reached, log_rank_z, paired_difference, rounds_difference
from fedsim.scenario.claim import Claim

Verdict = Literal["holds", "fails", "undecided"]
WORDS: dict[str, str] = {"holds": "holds", "fails": "fails", "undecided": "undecided at this power"}


@dataclass(frozen=True)
class Judged:
    """A claim and its verdict: the difference that was found, over so many seeds, and what else there is to say."""

    claim: Claim
    verdict: Verdict
    found: Difference
    note: str = ""

    @property
    def words(self) -> str:
        """The verdict as it is told."""
        return WORDS[self.verdict]

    def as_json(self) -> dict[str, Any]:
        """Return what a file holds of it."""
        difference = {"mean": self.found.mean, "low": self.found.low, "high": self.found.high, "p": self.found.p_value}
        return {
            "says": self.claim.says,
            "metric": self.claim.metric,
            "checked": str(self.claim),
            "verdict": self.words,
            "difference": difference,
            "seeds": self.found.count,
            "note": self.note,
        }


def judge(claim: Claim, ours: Sequence[float], theirs: Sequence[float] | None = None) -> Judged:
    """Return the verdict on a claim whose line came to `ours`, a value a seed, and the other line, if any, to `theirs`.

    It holds when the interval of the mean difference lies wholly on the claimed side, fails when it lies wholly on the
    other, and is undecided in between, or with fewer than two seeds. A value that is not finite is no value.

    >>> claim = Claim(says="a is better", of="a", above="b")
    >>> [judge(claim, ours, [0.5, 0.6]).verdict for ours in ([0.7, 0.81], [0.3, 0.41], [0.4, 0.7])]
    ['holds', 'fails', 'undecided']
    """
    other = claim.other
    base = [float(other)] * len(ours) if not isinstance(other, str) else [claim.times * b for b in theirs or ()]
    return _judged(claim, paired_difference(ours, base), len(ours))


def _judged(claim: Claim, found: Difference, seeds: int) -> Judged:
    low, high = found.low, found.high
    if found.count < 2:
        why = "nothing was measured" if found.count == 0 else "one seed has no interval"
        return Judged(claim, "undecided", found, why)
    if claim.side == "within":
        holds, fails = -claim.by <= low and high <= claim.by, low > claim.by or high < -claim.by
    elif claim.side == "above":
        holds, fails = low > claim.by, high <= claim.by
    else:
        holds, fails = high < -claim.by, low >= -claim.by
    lost = seeds - found.count
    note = f"{lost} seed{'s' * (lost > 1)} without a value left out" if lost else ""
    return Judged(claim, "holds" if holds else "fails" if fails else "undecided", found, note)


def judge_rounds(claim: Claim, ours: Sequence[Reached], theirs: Sequence[Reached]) -> Judged:
    """Return the verdict on a claim about rounds to the target.

    If every run reached the target, the paired t-test decides. Otherwise there is no mean difference, and a claim
    without a margin is decided by the permutation log-rank test, which needs at least four seeds to reach p < 0.05.
    """
    if not any(one.censored for one in (*ours, *theirs)):
        return _judged(claim, rounds_difference(ours, theirs, claim.times), len(ours))
    none = replace(paired_difference([], []), count=len(ours))  # no difference, but a verdict rests on all seeds
    missed = sum(one.censored for one in (*ours, *theirs))
    never = f"{missed} run{'s' * (missed > 1)} never reached the target"
    if claim.by or claim.times != 1 or claim.side == "within":
        return Judged(claim, "undecided", none, f"{never}: no difference can be formed")
    z, p = log_rank_z(ours, theirs)
    note = f"{never}; log-rank test" + (f", p = {p:.2g}" if isfinite(p) else ": nothing to compare")
    if not isfinite(p) or p >= 1 - LEVEL or z == 0:
        return Judged(claim, "undecided", none, note)
    sooner = z > 0
    return Judged(claim, "holds" if sooner == (claim.side == "below") else "fails", none, note)
