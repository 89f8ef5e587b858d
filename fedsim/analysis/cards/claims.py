"""Test a paper's claims statistically. A claim compares one metric of a method with another method or a number."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import inf, isfinite, nextafter
from typing import Any, Literal

from fedsim.analysis.results.decisions import OBSTACLES, Decision, Limit, decide
from fedsim.analysis.results.paired_statistics import (
    ADVICE,
    CONFIDENCE_LEVEL,
    PairedDifference,
    RoundsToTarget,
    compute_extra_rounds_to_target,
    log_rank_p_value,
    paired_difference,
)
from fedsim.core.wording import pluralize
from fedsim.scenario.paper_claim import Claim as Claim

Verdict = Literal["holds", "fails", "undecided"]
VERDICT_LABELS: dict[str, str] = {"holds": "holds", "fails": "fails", "undecided": "undecided at this power"}


@dataclass(frozen=True)
class PaperClaimResult:
    """The result of testing one claim of a paper: the verdict, the measured difference and an optional note."""

    claim: Claim
    verdict: Verdict
    difference: PairedDifference
    note: str = ""

    @property
    def verdict_text(self) -> str:
        """The verdict as text: "holds", "fails" or "undecided at this power"."""
        return VERDICT_LABELS[self.verdict]

    def as_json(self) -> dict[str, Any]:
        """Return the claim, its verdict and the measured difference as a dict for card.json."""
        difference = {
            "mean": self.difference.mean,
            "low": self.difference.low,
            "high": self.difference.high,
            "p": self.difference.p_value,
        }
        return {
            "says": self.claim.says,
            "metric": self.claim.metric,
            "checked": str(self.claim),
            "verdict": self.verdict_text,
            "difference": difference,
            "seeds": self.difference.count,
            "note": self.note,
        }


def check_paper_claim(
    claim: Claim,
    values: Sequence[float],
    other_values: Sequence[float] | None = None,
    level: float = CONFIDENCE_LEVEL,
    obstacles: Collection[Limit] = (),
) -> PaperClaimResult:
    """Test a claim that a method's `values`, one per seed, are above, below or near another's or a number.

    It holds or fails if `decide` puts the mean difference on one side. A value that is not finite is a lost seed.

    >>> claim = Claim(says="a is better", of="a", above="b")
    >>> [check_paper_claim(claim, values, [0.5, 0.6]).verdict for values in ([0.7, 0.81], [0.3, 0.41], [0.4, 0.7])]
    ['holds', 'fails', 'undecided']
    """
    other = claim.comparison_baseline
    reference = (
        [float(other)] * len(values) if not isinstance(other, str) else [claim.times * b for b in other_values or ()]
    )
    return _decide_verdict_on_paper_claim(claim, paired_difference(values, reference, level), len(values), obstacles)


def apply_margins(result: PaperClaimResult, own: float, other: float, better: str | None) -> PaperClaimResult:
    """Leave a claim that one method is above or below another undecided if more tuning could reverse its verdict."""
    claim = result.claim
    if claim.comparison_kind == "within" or result.verdict == "undecided" or better is None or not (own or other):
        return result
    decision = decide(_subtract_bound(result.difference, _get_bound(claim)), better, own, claim.times * other)
    if decision.is_decided:
        return result
    reason = OBSTACLES["collapsed"] if decision.obstacles else f"only within a tuning margin; {ADVICE}"
    note = f"it {result.verdict} at these settings, but {reason}"
    return replace(result, verdict="undecided", note="; ".join(filter(None, (result.note, note))))


def _get_bound(claim: Claim) -> float:
    return claim.by if claim.comparison_kind == "above" else -claim.by


def _subtract_bound(found: PairedDifference, bound: float) -> PairedDifference:
    return replace(found, mean=found.mean - bound, low=found.low - bound, high=found.high - bound)


def _decide_verdict_on_paper_claim(
    claim: Claim, difference: PairedDifference, seeds: int, obstacles: Collection[Limit] = ()
) -> PaperClaimResult:
    if difference.count == 0:
        return PaperClaimResult(claim, "undecided", difference, "nothing was measured")
    limits: list[Limit] = [*obstacles]
    if difference.count < seeds:
        limits.append("lost seed")
    # A value that is the same on all seeds has no p-value, but it is exact against a number.
    tested = difference if isinstance(claim.comparison_baseline, str) else replace(difference, p_value=0.0)

    def decide_side(side: Literal["higher", "lower"], bound: float) -> Decision:
        return decide(_subtract_bound(tested, bound), side, obstacles=limits)

    if claim.comparison_kind == "within":
        # The tolerance includes its ends.
        tolerance = nextafter(claim.by, inf)
        decisions = [decide_side("higher", -tolerance), decide_side("lower", tolerance)]
    else:
        decisions = [decide_side("higher" if claim.comparison_kind == "above" else "lower", _get_bound(claim))]
    outcomes = {decision.outcome for decision in decisions}
    if outcomes == {"better"}:
        return PaperClaimResult(claim, "holds", difference)
    if "worse" in outcomes:
        return PaperClaimResult(claim, "fails", difference)
    reasons = [OBSTACLES[limit] for limit in decisions[0].obstacles]
    if tested.has_no_spread:
        reasons.append("the difference is the same on all seeds, so it cannot be tested")
    return PaperClaimResult(claim, "undecided", difference, "; ".join(reasons))


def check_rounds_to_target_claim(
    claim: Claim,
    rounds: Sequence[RoundsToTarget],
    other_rounds: Sequence[RoundsToTarget],
    level: float = CONFIDENCE_LEVEL,
) -> PaperClaimResult:
    """Test a claim that one method reaches a target in fewer or more rounds than another.

    If a run missed the target, there is no difference to decide, as in a table. The note then gives a log-rank test.
    """
    difference = compute_extra_rounds_to_target(rounds, other_rounds, claim.times, level)
    missed = sum(run.censored for run in (*rounds, *other_rounds))
    if not missed:
        return _decide_verdict_on_paper_claim(claim, difference, len(rounds))
    note = f"{missed} {pluralize('run', missed)} never reached the target"
    p = log_rank_p_value(rounds, other_rounds)
    if isfinite(p):
        note += f"; log-rank test, p = {p:.2g}"
    return PaperClaimResult(claim, "undecided", replace(difference, count=len(rounds)), note)


def check_claim_against_round_count(
    claim: Claim, rounds: Sequence[RoundsToTarget], level: float = CONFIDENCE_LEVEL
) -> PaperClaimResult:
    """Test a claim that a method reaches a target in fewer or more than a fixed number of rounds.

    A run that missed the target counts with its last round, so it can show only that the method needs more.

    >>> claim = Claim(says="", metric="rounds_to_target", of="a", below=87)
    >>> check_claim_against_round_count(claim, [RoundsToTarget(45), RoundsToTarget(48), RoundsToTarget(46)]).verdict
    'holds'
    >>> unfinished = [[RoundsToTarget(last, censored=True)] * 3 for last in (50, 100)]
    >>> [check_claim_against_round_count(claim, runs).verdict for runs in unfinished]
    ['undecided', 'fails']
    """
    limit = float(claim.comparison_baseline)
    latest = paired_difference([run.round for run in rounds], [limit] * len(rounds), level)
    earliest = paired_difference([run.earliest_round_reaching_target for run in rounds], [limit] * len(rounds), level)
    result = _decide_verdict_on_paper_claim(claim, replace(latest, low=earliest.low), len(rounds))
    missed = sum(run.censored for run in rounds)
    if not missed:
        return result
    needs_more = earliest.low > (-claim.by if claim.comparison_kind == "below" else claim.by)
    note = f"{missed} {pluralize('run', missed)} never reached the target; the difference is a lower bound"
    return replace(result, verdict=result.verdict if needs_more else "undecided", note=note)
