"""The `card:` section, which describes a paper's experiment: its source, its claims and a quick form."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

from annotated_types import Ge, Gt, MinLen

from fedsim.core.config.plain import LATER
from fedsim.metrics.registry import check_rankable, check_target_range
from fedsim.scenario.claim import ROUNDS, At, Claim, check_measure

Text = Annotated[str, MinLen(1)]
NOT_READ = "not read"
NEEDS_TARGET = "needs card.target, the value that the metric has to reach"


@dataclass(frozen=True, kw_only=True)
class Source:
    """The paper and code that the experiment and its claims come from."""

    paper: Text
    """The citation: authors, title or method, venue and arXiv number."""
    code: Text = NOT_READ
    """The authors' code repository, if it was consulted."""
    commit: Text = NOT_READ
    """The commit of that repository that was consulted."""


@dataclass(frozen=True, kw_only=True)
class Goal:
    """The target value of a metric, for rounds_to_target."""

    metric: Text
    """The name of the metric."""
    value: float
    """The value to reach."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if the target can never be reached."""
        if (why := check_rankable(self.metric)) is not None:
            yield "metric", why
        elif (never := check_target_range(self.metric, self.value)) is not None:
            yield "value", never


@dataclass(frozen=True, kw_only=True)
class Published:
    """A result that the paper reports."""

    of: Text
    """The label of the `compare:` entry that corresponds to the result."""
    metric: Text = "test_accuracy"
    """The metric, or rounds_to_target. Use fedsim's units: accuracies are fractions, not percentages."""
    value: float
    """The reported value."""
    spread: float | None = None
    """The reported uncertainty: the number after the plus-minus sign."""
    where: Text
    """The table, figure or page of the paper."""
    at: At = field(default=None, metadata=LATER)
    """The round that the result refers to, or `best` for the best evaluation. The default is the final value."""


@dataclass(frozen=True, kw_only=True)
class Hours:
    """The expected running time on two cores."""

    full: Annotated[float, Gt(0)]
    """Hours for the full experiment."""
    quick: Annotated[float, Gt(0)]
    """Hours for the quick form."""


@dataclass(frozen=True, kw_only=True)
class Card:
    """A paper's experiment: its source, differences from the paper, claims, running time and quick form.

    `fedsim reproduce` runs the entries of `compare:` and tests the claims.
    """

    title: Text
    """A one-line title."""
    source: Source
    """The paper, and its code if that was consulted."""
    ours: tuple[Text, ...] = ()
    """The differences from the paper, and the choices made where the paper's setting is unknown."""
    files: str | None = None
    """The data files that the user must provide, and where to put them, if `fedsim data get` cannot download them."""
    claims: Annotated[tuple[Claim, ...], MinLen(1)]
    """The claims to test."""
    published: tuple[Published, ...] = ()
    """Results that the paper reports, shown next to the measured ones."""
    seeds: Annotated[int, Ge(1)] = 5
    """The number of seeds, starting at the scenario's seed."""
    last: Annotated[int, Ge(1)] = 1
    """Final values are averaged over this many evaluations."""
    baseline: str | None = None
    """The entry that the tables compare the others with. The default is the first."""
    target: Goal | None = None
    """The target for rounds_to_target."""
    hours: Hours
    """The expected running time."""
    quick: Annotated[Mapping[str, Any], MinLen(1)]
    """The overrides for `--quick`, by dotted key: {rounds: 100, card.seeds: 3}."""

    @property
    def metrics(self) -> tuple[str, ...]:
        """The metrics that claims and published numbers are about."""
        named = [*(one.metric for one in self.claims), *(one.metric for one in self.published)]
        return tuple(dict.fromkeys(name for name in named if name != ROUNDS))

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a missing target and for unknown metrics."""
        for place, claim in enumerate(self.claims):
            if claim.metric == ROUNDS and self.target is None:
                yield f"claims.{place}.metric", NEEDS_TARGET
        for place, one in enumerate(self.published):
            if one.metric == ROUNDS and self.target is None:
                yield f"published.{place}.metric", NEEDS_TARGET
            for key, why in check_measure(one.metric, one.at):
                yield f"published.{place}.{key}", why
