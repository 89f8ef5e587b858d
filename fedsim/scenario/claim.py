"""A testable claim of a paper: one metric of one strategy, compared with another strategy or with a number."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

from annotated_types import Ge, Gt, MinLen

from fedsim.core.config.plain import LATER
from fedsim.metrics.registry import check_metric_name, check_rankable

ROUNDS = "rounds_to_target"
"""The name of the measure that counts the rounds until the card's target is reached."""
Side = Literal["above", "below", "within"]
At = Annotated[int, Ge(1)] | Literal["best"] | None
"""Which value of a run counts: that of one round, the best of all rounds, or the final value."""


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A claim that the entry `of` is `above`, `below` or `within` a margin of another compared entry or of a number.

    Let d be the difference, for each seed, to the other entry (scaled by `times`) or to the number. The claim is d > by
    (above), d < -by (below) or -by <= d <= by (within).
    """

    says: Annotated[str, MinLen(1)]
    """The claim in words."""
    metric: Annotated[str, MinLen(1)] = "test_accuracy"
    """A metric, or rounds_to_target (the rounds needed to reach `card.target`). A metric is averaged over the last
    `card.last` evaluations; variances and biases are averaged over all rounds.
    """
    of: Annotated[str, MinLen(1)]
    """The label of the `compare:` entry that the claim is about: fedvarp, fedstale:beta=0.2, or a variant's name."""
    above: str | float | None = None
    """The label of another entry, or a number, that `of` is claimed to exceed."""
    below: str | float | None = None
    """The label of another entry, or a number, that `of` is claimed to be less than."""
    within: str | float | None = None
    """The label of another entry, or a number, from which `of` is claimed to differ by at most `by`."""
    by: float = 0.0
    """The margin, in the metric's unit. A negative margin means "not worse by more than this"."""
    times: Annotated[float, Gt(0)] = 1.0
    """A factor for the other entry's value: {of: a, below: b, times: 0.25} claims that a is below a quarter of b."""
    at: At = field(default=None, metadata=LATER)
    """The round whose value counts, or `best` for each run's best evaluation. The default is the final value."""

    @property
    def side(self) -> Side:
        """The kind of comparison: above, below or within."""
        return "above" if self.above is not None else "below" if self.below is not None else "within"

    @property
    def other(self) -> str | float:
        """The label or number that `of` is compared with."""
        found: str | float | None = getattr(self, self.side)
        assert found is not None, "a validated claim has exactly one side"
        return found

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for each way in which the claim is incomplete or cannot be tested."""
        given = [side for side in ("above", "below", "within") if getattr(self, side) is not None]
        if len(given) != 1:
            yield (
                (given[1] if given else "of"),
                "give exactly one of the keys `above`, `below` and `within`, with a label or a number"
                + (f"; got {' and '.join(given)}" if given else ""),
            )
            return
        if self.side == "within" and self.by <= 0:
            yield "by", f"must be above 0: it is the allowed distance from {self.other}; got {self.by:g}"
        if self.times != 1 and not isinstance(self.other, str):
            yield "times", "applies only to a comparison with another entry, not with a number"
        if self.of == self.other and self.times == 1:
            yield self.side, f"{self.of} is compared with itself"
        yield from check_measure(self.metric, self.at)

    def __str__(self) -> str:
        """Return the claim as a short formula.

        >>> print(Claim(says="", metric="test_loss", of="a", below="b", times=0.5, by=0.1))
        test_loss of a below 0.5 x b by 0.1
        """
        other = self.other if isinstance(self.other, str) else f"{self.other:g}"
        scaled = other if self.times == 1 else f"{self.times:g} x {other}"
        margin = f" by {self.by:g}" if self.by else ""
        return f"{describe_measure(self.metric, self.at)} of {self.of} {self.side} {scaled}{margin}"


def check_measure(metric: str, at: At) -> Iterator[tuple[str, str]]:
    """Yield (key, message) if the metric is unknown, or has no value at `at`."""
    if metric == ROUNDS:
        if at is not None:
            yield "at", f"does not apply to {ROUNDS}, which is one number per run; remove it"
    elif (why := check_metric_name(metric, ROUNDS)) is not None:
        yield "metric", why
    elif at == "best" and (why := check_rankable(metric)) is not None:
        yield "at", why


def describe_measure(metric: str, at: At) -> str:
    """Return the name of a metric with the round that counts.

    >>> [describe_measure("test_loss", at) for at in (None, 10, "best")]
    ['test_loss', 'test_loss in round 10', 'best test_loss']
    """
    return metric if at is None else f"best {metric}" if at == "best" else f"{metric} in round {at}"
