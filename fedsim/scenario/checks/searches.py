"""Read a hyperparameter search, `sweep: {search: tpe, ...}`, whose trials sample values from ranges and lists.

The search options and the ranges share the `sweep:` mapping with the lists of a grid. This module separates them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from annotated_types import Ge, MinLen

from fedsim.scenario.check import INVALID, ValidationContext, read_config
from fedsim.scenario.tree import ListNode, MappingEntry, MappingNode, Node, to_plain_value
from fedsim.scenario.types import get_config_keys

Count = Annotated[int, Ge(1)]


@dataclass(frozen=True, kw_only=True)
class SearchRange:
    """The numbers from `low` to `high`, inclusive. Only integers are sampled if the key requires them."""

    low: float
    """The lower bound."""
    high: float
    """The upper bound."""
    log: bool = False
    """Whether to sample on a logarithmic scale, as is usual for learning rates."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid bounds."""
        if not self.low < self.high:
            yield "high", f"must be greater than low, {self.low:g}; got {self.high:g}"
        if self.log and self.low <= 0:
            yield "low", f"must be greater than 0 for log: true, got {self.low:g}"


@dataclass(frozen=True, kw_only=True)
class SearchOptions:
    """The options of a hyperparameter search. All other keys are dotted scenario keys with a range or a list."""

    search: Literal["tpe", "random"]
    """`tpe` is Optuna's tree-structured Parzen estimator (Bergstra et al. 2011), which learns from earlier trials.
    `random` samples independently.
    """
    trials: Count = 50
    """The number of trials."""
    metric: Annotated[str, MinLen(1)] | None = None
    """The metric whose final value is optimized, in its natural direction. The default is accuracy, or else the loss.
    """
    batch: Count = 10
    """The number of trials that are sampled and trained together. Only later batches learn from them, so this number
    affects the result.
    """
    prune: bool = True
    """Stop a trial that is worse than the median of the finished trials at the same round. Ignored with several seeds.
    """


@dataclass(frozen=True)
class ParsedSearch:
    """A parsed search: its options, the ranges and lists by dotted key, and the seeds of each trial."""

    how: SearchOptions
    axes: Mapping[str, SearchRange | tuple[Any, ...]]
    seeds: tuple[int, ...] | None
    ends: tuple[tuple[str, Node], ...]
    """The bounds of each range and all values of each list, with their locations. Each must give a valid scenario."""

    @property
    def ranges(self) -> dict[str, tuple[Any, ...]]:
        """The keys that have a range, each mapped to an empty tuple."""
        return {key: () for key, axis in self.axes.items() if isinstance(axis, SearchRange)}


def extract_search(tree: MappingNode, report: ValidationContext) -> tuple[MappingNode, ParsedSearch | None]:
    """Return the tree with only the lists left under `sweep:`, and the search (None if absent or invalid)."""
    swept = tree.entries.get("sweep")
    if swept is None or not isinstance(swept.node, MappingNode):
        return tree, None
    known, entries = get_config_keys(SearchOptions), swept.node.entries
    if "search" not in entries:
        return _reject_search_options(tree, swept, report), None
    own = MappingNode({key: entry for key, entry in entries.items() if key in known}, swept.node.place)
    how = read_config(own, SearchOptions, ("sweep",), swept.key, report, {})
    axes: dict[str, Any] = {}
    ends: list[tuple[str, Node]] = []
    lists: dict[str, MappingEntry] = {}
    for key, entry in entries.items():
        if key in known:
            continue
        if isinstance(entry.node, MappingNode):
            axes[key] = read_config(entry.node, SearchRange, ("sweep", key), entry.key, report, {})
            ends += [(key, entry.node.entries[end].node) for end in ("low", "high") if end in entry.node.entries]
        else:
            lists[key] = entry
            if isinstance(entry.node, ListNode):
                axes[key] = tuple(to_plain_value(item) for item in entry.node.items)
                ends += [(key, item) for item in entry.node.items]
    if not axes and not lists:
        report.add(
            swept.key, ("sweep",), "give a key to search, for example client.lr: {low: 0.001, high: 1, log: true}"
        )
    kept = {key: entry for key, entry in tree.entries.items() if key != "sweep"}
    if lists:
        kept["sweep"] = MappingEntry(swept.key, MappingNode(lists, swept.node.place))
    rest = MappingNode(kept, tree.place)
    if how is INVALID or INVALID in axes.values():
        return rest, None
    seeds = axes.pop("seed", None)
    if isinstance(seeds, SearchRange) or (seeds is not None and not axes):
        report.add(
            entries["seed"].key,
            ("sweep", "seed"),
            "the seed cannot be a search range; give a list of seeds, all of which run in each trial",
        )
        return rest, None
    return rest, ParsedSearch(how, axes, seeds, tuple(ends))


def _reject_search_options(tree: MappingNode, swept: MappingEntry, report: ValidationContext) -> MappingNode:
    """Report and remove the search options and ranges in a `sweep:` that has no `search` key."""
    assert isinstance(swept.node, MappingNode), "checked by the caller"
    known = {*get_config_keys(SearchOptions)}
    astray = {
        key: entry
        for key, entry in swept.node.entries.items()
        if key in known or (isinstance(entry.node, MappingNode) and {"low", "high"} & {*entry.node.entries})
    }
    for key, entry in astray.items():
        report.add(
            entry.key, ("sweep", key), "is valid only in a hyperparameter search; add `search: tpe` or `search: random`"
        )
    if not astray:
        return tree
    kept = {key: entry for key, entry in swept.node.entries.items() if key not in astray}
    entries = {key: entry for key, entry in tree.entries.items() if key != "sweep"}
    grid = {"sweep": MappingEntry(swept.key, MappingNode(kept, swept.node.place))} if kept else {}
    return MappingNode(entries | grid, tree.place)
