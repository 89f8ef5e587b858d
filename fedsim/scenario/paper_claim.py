"""A paper's claim in testable form: a strategy's metric is compared with another strategy or with a number."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, Gt, MinLen

from fedsim.metrics.registry import check_metric_name, explain_unrankable_metric

ROUNDS_TO_TARGET = "rounds_to_target"
"""The name of the derived metric that counts the rounds until a run reaches `card.target`."""
ComparisonKind = Literal["above", "below", "within"]
RoundSelector = Annotated[int, Ge(1)] | Literal["best"] | None
"""Selects which evaluation of a run to use: a round number, "best" for the best one, or None for the final one."""


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A paper's claim that one strategy's metric is above, below or close to a baseline, which fedsim can test.

    The option `of` names the strategy. The baseline is a fixed number or the metric of another strategy. The option
    `times` multiplies that other strategy's metric by a factor, and the option `by` sets a margin.

    For each seed, let d be the strategy's metric minus the baseline. There are three kinds of claim:

    - `above`: d > margin.
    - `below`: d < -margin.
    - `within`: |d| <= margin.
    """

    says: Annotated[str, MinLen(1)]
    """The paper's claim as a sentence, for the report."""
    metric: Annotated[str, MinLen(1)] = "test_accuracy"
    """The metric that the claim is about, or rounds_to_target (the rounds needed to reach `card.target`). A metric is
    averaged over the last `card.last` evaluations. Variances and biases are averaged over all rounds."""
    of: Annotated[str, MinLen(1)]
    """The label of the `compare:` entry that the claim is about: fedvarp, fedstale:beta=0.2, or a variant's name."""
    above: float | str | None = None
    """Claim that the metric is higher than this number, or than the metric of the `compare:` entry with this label."""
    below: float | str | None = None
    """Claim that the metric is lower than this number, or than the metric of the `compare:` entry with this label."""
    within: float | str | None = None
    """Claim that the metric differs by at most `by` from this number, or from the metric of the `compare:` entry with
    this label."""
    by: float = 0.0
    """The margin of the comparison, in the metric's unit. A negative margin means "not worse by more than this"."""
    times: Annotated[float, Gt(0)] = 1.0
    """A factor that multiplies the other entry's metric: {of: a, below: b, times: 0.25} claims that a is below a
    quarter of b."""
    at: RoundSelector = None
    """The round at which the metric is compared, or `best` for each run's best evaluation. The default is the end of
    the run."""
    setting: str | None = None
    """The name of a setting under `across:`, with the values of several axes joined by ", ". The default is all."""

    @property
    def comparison_kind(self) -> ComparisonKind:
        """How a paper's claim compares a metric with its baseline: "above", "below" or "within" (close to it)."""
        if self.above is not None:
            return "above"
        return "below" if self.below is not None else "within"

    @property
    def comparison_baseline(self) -> str | float:
        """The baseline of a paper's claim: the label of another strategy under `compare:`, or a fixed number."""
        value: float | str | None = getattr(self, self.comparison_kind)
        assert value is not None, "a validated claim has exactly one side"
        return value

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if a paper's claim in a reproduction card is incomplete or cannot be tested."""
        given = [side for side in ("above", "below", "within") if getattr(self, side) is not None]
        if len(given) != 1:
            yield (
                (given[1] if given else "of"),
                "give exactly one of the keys `above`, `below` and `within`, with a label or a number"
                + (f"; got {' and '.join(given)}" if given else ""),
            )
            return
        if self.comparison_kind == "within" and self.by <= 0:
            yield (
                "by",
                f"must be above 0, because it is the allowed distance from {self.comparison_baseline}; got {self.by:g}",
            )
        if self.times != 1 and not isinstance(self.comparison_baseline, str):
            yield "times", "applies only to a comparison with another `compare:` entry, not with a number"
        if self.of == self.comparison_baseline and self.times == 1:
            yield (
                self.comparison_kind,
                f"{self.of} is compared with itself; name another `compare:` entry, or give a number",
            )
        yield from check_claimed_metric_and_round(self.metric, self.at)

    def __str__(self) -> str:
        """Return a paper's claim as a short formula that compares a metric with its baseline.

        >>> print(Claim(says="", metric="test_loss", of="a", below="b", times=0.5, by=0.1))
        test_loss of a below 0.5 x b by 0.1
        """
        other = (
            self.comparison_baseline if isinstance(self.comparison_baseline, str) else f"{self.comparison_baseline:g}"
        )
        scaled = other if self.times == 1 else f"{self.times:g} x {other}"
        margin = f" by {self.by:g}" if self.by else ""
        return f"{describe_metric_and_round(self.metric, self.at)} of {self.of} {self.comparison_kind} {scaled}{margin}"


def check_claimed_metric_and_round(metric: str, at: RoundSelector) -> Iterator[tuple[str, str]]:
    """Yield (key, error message) if a paper's claim or result uses an unknown metric or an inapplicable round."""
    if metric == ROUNDS_TO_TARGET:
        if at is not None:
            yield "at", f"does not apply to {ROUNDS_TO_TARGET}, which is one number per run; remove it"
    elif (message := check_metric_name(metric, ROUNDS_TO_TARGET)) is not None:
        yield "metric", message
    elif at == "best" and (message := explain_unrankable_metric(metric)) is not None:
        yield "at", message


def describe_metric_and_round(metric: str, at: RoundSelector) -> str:
    """Return a label for a metric at a given round, at its best evaluation, or at the end of the run.

    >>> [describe_metric_and_round("test_loss", at) for at in (None, 10, "best")]
    ['test_loss', 'test_loss in round 10', 'best test_loss']
    """
    if at is None:
        return metric
    return f"best {metric}" if at == "best" else f"{metric} in round {at}"
