"""The `tune:` section, which chooses each compared method's settings on validation data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import prod
from typing import Annotated, Any, Literal, get_args

from annotated_types import Ge, Gt, Le, MinLen

from fedsim.metrics.registry import explain_unrankable_metric

Grid = Mapping[str, Annotated[tuple[Any, ...], MinLen(1)]]
SearchName = Literal["careful", "climb", "pattern"]
SEARCHES: tuple[str, ...] = get_args(SearchName)
Budget = int | Literal["auto"]


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """Tunes each entry of `compare:` in each setting, on held-out training data and on seeds of its own."""

    budget: Annotated[int, Ge(1), Le(1000)] | Literal["auto"] | None = None
    """The most training runs that a method gets. A search spends them on `client.lr`, `strategy.server_lr` and the keys
    of `grid` and `entries`. `auto` chooses this cap and `until`; `tune: auto` is short for it. With null, exactly the
    values of `grid` are tried, unless `until` or `momentum` is set, which then get the cap of `auto`."""
    until: Annotated[float, Gt(0)] | Literal["auto"] | None = None
    """End a method's search once its tuning margin is at most this, in the metric's unit: 0.01 is a point of
    accuracy. `auto` is the amount that `budget: auto` chooses."""
    momentum: bool = False
    """Also tune the server's momentum of each entry that can take it and does not write a `server_optimizer`. An
    entry with Muon may write one, and must only leave out its `momentum`."""
    search: SearchName | None = None
    """How the budget is spent. `careful` moves to better neighbors, repeats close calls, and avoids the edge of
    collapse. `climb` lacks that caution, and `pattern` is coarser. Null means `careful`, or for a card the search of
    its records."""
    grid: Grid = field(default_factory=dict)
    """Values by dotted key. With a budget, the search starts from their combinations, and from the scenario's values of
    the rates that are not listed. Without one, no entry gets more trials than this grid has."""
    entries: Mapping[str, Grid] = field(default_factory=dict)
    """An entry's own keys and values, by its label. They are added to `grid`. Without a budget, they are combined with
    the first key of `grid`, and with as many of its other keys as fit."""
    seeds: Annotated[int, Ge(1)] = 1
    """The number of seeds for each trial. Every run counts against the budget."""
    metric: Annotated[str, MinLen(1)] | None = None
    """The metric that chooses. The default is the study's main metric. An entry that does not report the metric
    is scored by its own default."""
    trials: Mapping[str, Any] = field(default_factory=dict)
    """Settings of the trials alone, by dotted key: {validation: 0.1}."""

    @staticmethod
    def _expand_shorthand(name: str) -> dict[str, str]:
        return {"budget": name}

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Check that there is something to try, and that the metric can rank the trials."""
        if read_budget(self) is None and not self.grid:
            yield "grid", "is empty; list the values to try, or write `budget: auto` for a search"
        if self.search == "pattern" and (self.budget == "auto" or self.until is not None or self.momentum):
            yield (
                "search",
                f"{self.search} cannot do `budget: auto`, `until` or `momentum`; remove it, or give a budget alone",
            )
        if self.metric is not None and (message := explain_unrankable_metric(self.metric)) is not None:
            yield "metric", message


def read_budget(section: Tuning) -> Budget | None:
    """Return a section's budget, or None if it is a fixed grid."""
    if section.budget is None and (section.until is not None or section.momentum):
        return "auto"
    return section.budget


def estimate_runs(section: Tuning) -> int:
    """Return about the most runs of a method, without looking at the methods."""
    num_keys = len({"client.lr", "strategy.server_lr", *section.grid}) + section.momentum
    return count_allowed_runs(read_budget(section), num_keys, section.seeds, prod(map(len, section.grid.values())))


def count_allowed_runs(budget: Budget | None, num_keys: int, num_seeds: int = 1, num_starts: int = 1) -> int:
    """Return the most runs of one method. Under `auto`, they follow from its keys, seeds and starting points.

    >>> [count_allowed_runs("auto", num_keys) for num_keys in (1, 2, 3)]
    [12, 36, 60]
    """
    if budget is None:
        return num_starts * num_seeds
    if budget == "auto":
        return (12 + 24 * (num_keys - 1) + num_starts - 1) * num_seeds
    return budget
