"""The `tune:` section, which chooses each compared method's settings on validation data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Ge, Le, MinLen

from fedsim.core.config.serialization import ADDED_LATER
from fedsim.metrics.registry import explain_unrankable_metric

Grid = Mapping[str, Annotated[tuple[Any, ...], MinLen(1)]]
SearchName = Literal["climb", "race", "pattern"]


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """Tunes each entry of `compare:` in each setting, on held-out training data and on seeds of its own."""

    budget: Annotated[int, Ge(1), Le(1000)] | None = field(default=None, metadata=ADDED_LATER)
    """The most training runs that a method gets. A search spends them on `client.lr`, `strategy.server_lr` and the keys
    of `grid` and `entries`. With null, exactly the values of `grid` are tried."""
    search: SearchName | None = field(default=None, metadata=ADDED_LATER)
    """How the budget is spent. `climb` moves to better neighbors and repeats close calls. `race` and `pattern` are
    coarser searches. With null, a new study climbs, and a stored one continues as it began."""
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

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Check that there is something to try, and that the metric can rank the trials."""
        if self.budget is None and not self.grid:
            yield "grid", "is empty; list the values to try, or write `budget: 24` for a search"
        if self.metric is not None and (message := explain_unrankable_metric(self.metric)) is not None:
            yield "metric", message
