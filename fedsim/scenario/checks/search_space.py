"""Parse the settings of a hyperparameter search, such as `sweep: {search: tpe, client.lr: {low: 0.01, high: 1}}`.

The `sweep:` mapping mixes search options, ranges and lists of values. This module separates them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from annotated_types import Ge, MinLen

from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.validation import INVALID, ValidationContext, validate_config
from fedsim.scenario.yaml_tree import ListNode, MappingEntry, MappingNode, Node, yaml_node_to_python_value

Count = Annotated[int, Ge(1)]


@dataclass(frozen=True, kw_only=True)
class SearchRange:
    """The range of values that a hyperparameter search samples from. Integer keys get only integers."""

    low: float
    """The smallest value that the search can sample."""
    high: float
    """The largest value that the search can sample."""
    log: bool = False
    """Whether to sample on a logarithmic scale, as is usual for learning rates."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if a search range is empty, or is logarithmic but not positive."""
        if not self.low < self.high:
            yield "high", f"must be greater than low, {self.low:g}; got {self.high:g}"
        if self.log and self.low <= 0:
            yield "low", f"must be greater than 0 for log: true, got {self.low:g}"


@dataclass(frozen=True, kw_only=True)
class SearchOptions:
    """The options of a hyperparameter search, such as its algorithm and number of trials.

    All other keys under `sweep:` are dotted scenario keys, each with a range or a list of values.
    """

    search: Literal["tpe", "random"]
    """The search algorithm. `tpe` is Optuna's tree-structured Parzen estimator (Bergstra et al. 2011), which learns
    from earlier trials. `random` samples each trial independently."""
    trials: Count = 50
    """The number of hyperparameter combinations (trials) to try."""
    metric: Annotated[str, MinLen(1)] | None = None
    """The metric whose final value the search optimizes: it maximizes an accuracy and minimizes a loss. The default is
    the task's test score, or the score of personal or clustered models."""
    batch: Count = 10
    """The number of trials that are sampled and trained together. Only later batches learn from their results, so this
    number affects the outcome of the search."""
    prune: bool = True
    """Whether to stop a trial early if it is worse than the median of the finished trials at the same round. It is
    ignored with several seeds."""


@dataclass(frozen=True)
class ParsedHyperparameterSearch:
    """A parsed hyperparameter search: its options, its search space by dotted key, and the seeds of each trial."""

    options: SearchOptions
    search_space: Mapping[str, SearchRange | tuple[Any, ...]]
    seeds: tuple[int, ...] | None
    values_to_validate: tuple[tuple[str, Node], ...]
    """The bounds of each range and all values of each list in the search space. Each must give a valid scenario."""

    @property
    def keys_sampled_from_ranges(self) -> dict[str, tuple[Any, ...]]:
        """The dotted scenario keys that a hyperparameter search samples from a numeric range instead of a list."""
        # Each key maps to its listed values, like the keys of a sweep. A range lists no values, so the tuple is empty.
        return {key: () for key, axis in self.search_space.items() if isinstance(axis, SearchRange)}


def extract_hyperparameter_search(
    tree: MappingNode, report: ValidationContext
) -> tuple[MappingNode, ParsedHyperparameterSearch | None]:
    """Separate the hyperparameter search from the `sweep:` section of a parsed scenario.

    Return the scenario, whose `sweep:` then holds only lists of values, and the search (None if it is absent or
    invalid).
    """
    sweep_entry = tree.entries.get("sweep")
    if sweep_entry is None or not isinstance(sweep_entry.node, MappingNode):
        return tree, None
    known = get_config_keys(SearchOptions)
    entries = sweep_entry.node.entries
    if "search" not in entries:
        return _reject_options_without_search(tree, sweep_entry, report), None
    option_keys = MappingNode({key: entry for key, entry in entries.items() if key in known}, sweep_entry.node.location)
    options = validate_config(option_keys, SearchOptions, ("sweep",), sweep_entry.key_location, report, {})
    search_space: dict[str, Any] = {}
    values_to_validate: list[tuple[str, Node]] = []
    lists: dict[str, MappingEntry] = {}
    for key, entry in entries.items():
        if key in known:
            continue
        if isinstance(entry.node, MappingNode):
            search_space[key] = validate_config(entry.node, SearchRange, ("sweep", key), entry.key_location, report, {})
            values_to_validate += [
                (key, entry.node.entries[end].node) for end in ("low", "high") if end in entry.node.entries
            ]
        else:
            lists[key] = entry
            if isinstance(entry.node, ListNode):
                search_space[key] = tuple(yaml_node_to_python_value(item) for item in entry.node.items)
                values_to_validate += [(key, item) for item in entry.node.items]
    if not search_space and not lists:
        report.add_problem(
            sweep_entry.key_location,
            ("sweep",),
            "give a key to search, for example client.lr: {low: 0.001, high: 1, log: true}",
        )
    rest = _replace_sweep_section(tree, sweep_entry, lists)
    if options is INVALID or INVALID in search_space.values():
        return rest, None
    seeds = search_space.pop("seed", None)
    if isinstance(seeds, SearchRange) or (seeds is not None and not search_space):
        report.add_problem(
            entries["seed"].key_location,
            ("sweep", "seed"),
            "the seed cannot be a search range; give a list of seeds, all of which run in each trial",
        )
        return rest, None
    return rest, ParsedHyperparameterSearch(options, search_space, seeds, tuple(values_to_validate))


def _reject_options_without_search(
    tree: MappingNode, sweep_entry: MappingEntry, report: ValidationContext
) -> MappingNode:
    """Report an error for each hyperparameter search option or range in a `sweep:` that has no `search` key.

    The reported entries are removed from the scenario.
    """
    assert isinstance(sweep_entry.node, MappingNode), "checked by the caller"
    known = {*get_config_keys(SearchOptions)}
    misplaced = {
        key: entry
        for key, entry in sweep_entry.node.entries.items()
        if key in known or (isinstance(entry.node, MappingNode) and {"low", "high"} & {*entry.node.entries})
    }
    for key, entry in misplaced.items():
        report.add_problem(
            entry.key_location,
            ("sweep", key),
            "is valid only in a hyperparameter search; add `search: tpe` or `search: random`",
        )
    grid = {key: entry for key, entry in sweep_entry.node.entries.items() if key not in misplaced}
    return _replace_sweep_section(tree, sweep_entry, grid) if misplaced else tree


def _replace_sweep_section(
    tree: MappingNode, sweep_entry: MappingEntry, lists: Mapping[str, MappingEntry]
) -> MappingNode:
    entries = {key: entry for key, entry in tree.entries.items() if key != "sweep"}
    grid = (
        {"sweep": MappingEntry(sweep_entry.key_location, MappingNode(lists, sweep_entry.node.location))}
        if lists
        else {}
    )
    return MappingNode(entries | grid, tree.location)
