"""Test a paper's claims statistically. A claim compares one metric of a method with another method or a number."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import isfinite
from typing import Any, Literal

from fedsim.analysis.paired import (
    LEVEL,
    PairedDifference,
    RoundsToTarget,
    compute_rounds_difference,
    log_rank_z,
    paired_difference,
)
from fedsim.scenario.claim import Claim

Verdict = Literal["holds", "fails", "undecided"]
WORDS: dict[str, str] = {"holds": "holds", "fails": "fails", "undecided": "undecided at this power"}


@dataclass(frozen=True)
class ClaimResult:
    """A claim with its verdict, the measured difference, and an optional explanatory note."""

    claim: Claim
    verdict: Verdict
    found: PairedDifference
    note: str = ""

    @property
    def verdict_text(self) -> str:
        """The verdict as displayed."""
        return WORDS[self.verdict]

    def as_json(self) -> dict[str, Any]:
        """Return the claim's entry in card.json."""
        difference = {"mean": self.found.mean, "low": self.found.low, "high": self.found.high, "p": self.found.p_value}
        return {
            "says": self.claim.says,
            "metric": self.claim.metric,
            "checked": str(self.claim),
            "verdict": self.verdict_text,
            "difference": difference,
            "seeds": self.found.count,
            "note": self.note,
        }


def check_claim(claim: Claim, ours: Sequence[float], theirs: Sequence[float] | None = None) -> ClaimResult:
    """Return the verdict on a claim, given one value per seed for its method (`ours`) and any other method (`theirs`).

    The claim holds if the confidence interval of the mean difference lies entirely on the claimed side, and fails if it
    lies entirely on the other side. Otherwise, or with fewer than two seeds, it is undecided. Non-finite values are
    ignored.

    >>> claim = Claim(says="a is better", of="a", above="b")
    >>> [check_claim(claim, ours, [0.5, 0.6]).verdict for ours in ([0.7, 0.81], [0.3, 0.41], [0.4, 0.7])]
    ['holds', 'fails', 'undecided']
    """
    other = claim.other
    base = [float(other)] * len(ours) if not isinstance(other, str) else [claim.times * b for b in theirs or ()]
    return _check_difference(claim, paired_difference(ours, base), len(ours))


def _check_difference(claim: Claim, found: PairedDifference, seeds: int) -> ClaimResult:
    low, high = found.low, found.high
    if found.count < 2:
        why = "nothing was measured" if found.count == 0 else "an interval needs at least two seeds"
        return ClaimResult(claim, "undecided", found, why)
    if claim.side == "within":
        holds, fails = -claim.by <= low and high <= claim.by, low > claim.by or high < -claim.by
    elif claim.side == "above":
        holds, fails = low > claim.by, high <= claim.by
    else:
        holds, fails = high < -claim.by, low >= -claim.by
    lost = seeds - found.count
    note = f"{lost} seed{'s' * (lost > 1)} without a value excluded" if lost else ""
    return ClaimResult(claim, "holds" if holds else "fails" if fails else "undecided", found, note)


def check_rounds_claim(claim: Claim, ours: Sequence[RoundsToTarget], theirs: Sequence[RoundsToTarget]) -> ClaimResult:
    """Return the verdict on a claim that compares two methods by the rounds they need to reach the target.

    If every run reached the target, the paired t-test decides. Otherwise there is no mean difference, and a claim
    without a margin is decided by the permutation log-rank test, which needs at least four seeds to reach p < 0.05.
    """
    if not any(one.censored for one in (*ours, *theirs)):
        return _check_difference(claim, compute_rounds_difference(ours, theirs, claim.times), len(ours))
    # There is no mean difference, but the test uses all seeds.
    none = replace(paired_difference([], []), count=len(ours))
    missed = sum(one.censored for one in (*ours, *theirs))
    never = f"{missed} run{'s' * (missed > 1)} never reached the target"
    if claim.by or claim.times != 1 or claim.side == "within":
        return ClaimResult(claim, "undecided", none, f"{never}: the difference cannot be computed")
    z, p = log_rank_z(ours, theirs)
    note = f"{never}; log-rank test" + (f", p = {p:.2g}" if isfinite(p) else ": nothing to compare")
    if not isfinite(p) or p >= 1 - LEVEL or z == 0:
        return ClaimResult(claim, "undecided", none, note)
    sooner = z > 0
    return ClaimResult(claim, "holds" if sooner == (claim.side == "below") else "fails", none, note)


def check_rounds_limit(claim: Claim, ours: Sequence[RoundsToTarget]) -> ClaimResult:
    """Return the verdict on a claim that compares a method's rounds to reach the target with a fixed number.

    A run that never reached the target counts with its last round, which is a lower bound. Such runs can therefore
    show that more rounds are needed than the number, but never that fewer are enough.

    >>> claim = Claim(says="", metric="rounds_to_target", of="a", below=87)
    >>> check_rounds_limit(claim, [RoundsToTarget(45), RoundsToTarget(48), RoundsToTarget(46)]).verdict
    'holds'
    >>> [check_rounds_limit(claim, [RoundsToTarget(last, censored=True)] * 3).verdict for last in (50, 100)]
    ['undecided', 'fails']
    """
    limit = float(claim.other)
    latest = paired_difference([one.round for one in ours], [limit] * len(ours))
    earliest = paired_difference([one.earliest for one in ours], [limit] * len(ours))
    result = _check_difference(claim, replace(latest, low=earliest.low), len(ours))
    missed = sum(one.censored for one in ours)
    if not missed:
        return result
    needs_more = earliest.low > (-claim.by if claim.side == "below" else claim.by)
    note = f"{missed} run{'s' * (missed > 1)} never reached the target; the difference is a lower bound"
    return replace(result, verdict=result.verdict if needs_more else "undecided", note=note)
