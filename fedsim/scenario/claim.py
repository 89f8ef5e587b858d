"""A claim of a paper in a form that can be checked: one metric, one variant against another or against a number."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Gt, MinLen

from fedsim.metrics.registry import unknown

ROUNDS = "rounds_to_target"
"""The measure that counts rounds until the card's target is reached."""
Side = Literal["above", "below", "within"]


@dataclass(frozen=True, kw_only=True)
class Claim:
    """One claim: `of` is `above`, `below` or `within` a margin of another line of the comparison, or of a number.

    d is the difference to the other line within each seed (`times` scales the other line first), or to the number. The
    claim is d > by (above), d < -by (below) or -by <= d <= by (within).
    """

    says: Annotated[str, MinLen(1)]
    """The claim in words."""
    metric: Annotated[str, MinLen(1)] = "test_accuracy"
    """A metric at the end (the mean of the last `card.last` evaluations; of variances and biases the mean over rounds),
    or rounds_to_target, the rounds until `card.target`."""
    of: Annotated[str, MinLen(1)]
    """The line of the comparison that it is about, by its label: fedvarp, fedstale:beta=0.2, a variant's name."""
    above: str | float | None = None
    """The other line, or a number, that it is above."""
    below: str | float | None = None
    """The other line, or a number, that it is below."""
    within: str | float | None = None
    """The other line, or a number, from which it is at most `by` away."""
    by: float = 0.0
    """The margin, in the metric's unit; below 0 for "not worse by more than"."""
    times: Annotated[float, Gt(0)] = 1.0
    """The other line's value is multiplied by it: {of: a, below: b, times: 0.25} says a is below a quarter of b."""

    @property
    def side(self) -> Side:
        """Which of the three it is."""
        return "above" if self.above is not None else "below" if self.below is not None else "within"

    @property
    def other(self) -> str | float:
        """The other line, or the number."""
        found: str | float | None = getattr(self, self.side)
        assert found is not None, "a claim that was validated has one"
        return found

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a claim that says nothing."""
        given = [side for side in ("above", "below", "within") if getattr(self, side) is not None]
        if len(given) != 1:
            yield (
                (given[1] if given else "of"),
                "give one of above, below and within, a line or a number"
                + (f"; got {' and '.join(given)}" if given else ""),
            )
            return
        if self.side == "within" and self.by <= 0:
            yield "by", f"must be above 0: how far from {self.other} it may be; got {self.by:g}"
        if self.times != 1 and not isinstance(self.other, str):
            yield "times", "multiplies another line; here the claim is against a number"
        if self.of == self.other and self.times == 1:
            yield self.side, f"{self.of} is compared with itself"
        if self.metric == ROUNDS and not isinstance(self.other, str):
            yield self.side, "rounds to the target are compared with those of another line; give its label"
        if self.metric != ROUNDS and (why := unknown(self.metric, ROUNDS)) is not None:
            yield "metric", why

    def __str__(self) -> str:
        """Return the claim as what is checked.

        >>> print(Claim(says="", metric="test_loss", of="a", below="b", times=0.5, by=0.1))
        test_loss of a below 0.5 x b by 0.1
        """
        other = self.other if isinstance(self.other, str) else f"{self.other:g}"
        scaled = other if self.times == 1 else f"{self.times:g} x {other}"
        return f"{self.metric} of {self.of} {self.side} {scaled}" + (f" by {self.by:g}" if self.by else "")
