"""Group runs that differ only in the seed, and label each group by the settings that distinguish it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import islice
from typing import Protocol

from fedsim.analysis.outcome import GOOD

NOT_COMPARED = frozenset(
    {
        "name",
        "seed",
        "metrics",
        "checkpoint",
        "engine",
        "evaluate",
        "probe",
        "folder",
        "compare",
        "sweep",
        "card",
        "figure",
    }
)
"""Scenario sections that are ignored when runs are grouped."""
COMPARED_ANYWAY = ("evaluate.personal_epochs", "evaluate.held_out")
"""Keys in the ignored sections that still separate groups if set, because they define a method or change training."""

LONGEST, MOST_NODES, DEEPEST = 1_000_000, 20_000, 20
SECTION = re.compile(r"^[a-z0-9_]+:.*\n(?:(?: .*)?\n)*", re.MULTILINE)
"""Matches a top-level section of a resolved scenario. Most sections repeat across runs, so parsing them is cached."""
LONGEST_SHARED = 20_000
LONGEST_KEY = 200
"""The limits above bound the cost of parsing, because the service accepts scenario texts from untrusted senders."""


@dataclass(frozen=True)
class RunDescription:
    """The fields of a run that grouping needs. `scenario` is the resolved YAML text, and `started` is a Unix time."""

    run: str
    name: str
    strategy: str
    seed: int
    scenario: str = ""
    status: str = "completed"
    started: float = 0.0


class _ListedRun(Protocol):
    """The fields needed to distinguish runs with the same name."""

    @property
    def run(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def scenario(self) -> str: ...


@dataclass(frozen=True)
class RunGroup:
    """The runs of one scenario with different seeds, and a label for them."""

    label: str
    runs: tuple[RunDescription, ...]

    @cached_property
    def results(self) -> dict[int, str]:
        """By seed, the id of the latest successful run. It supersedes earlier runs with the same seed."""
        return _find_latest_run_per_seed(about for about in self.runs if about.status in GOOD)

    @property
    def by_seed(self) -> dict[int, str]:
        """By seed, the id of the run to plot: the latest successful one, or the latest if the group has no success."""
        return self.results or _find_latest_run_per_seed(self.runs)

    @property
    def not_counted(self) -> str:
        """The excluded runs counted by status, such as "1 failed, 2 superseded". Empty if there are none."""
        others = [about for about in self.runs if about.run not in self.results.values()]
        found = Counter("superseded" if about.status in GOOD else about.status for about in others)
        return ", ".join(f"{count} {word}" for word, count in found.items())


def _find_latest_run_per_seed(runs: Iterable[RunDescription]) -> dict[int, str]:
    """Return the id of the most recently started run of each seed, in order of the seeds' first appearance."""
    found: dict[int, RunDescription] = {}
    for about in runs:
        if about.seed not in found or about.started > found[about.seed].started:
            found[about.seed] = about
    return {seed: about.run for seed, about in found.items()}


def describe_excluded_runs(groups: Iterable[RunGroup]) -> str:
    """Describe the runs that are excluded from the results of these groups. Empty if there are none."""
    return "; ".join(f"{group.label}: {group.not_counted}" for group in groups if group.not_counted)


def flatten_yaml(scenario: str) -> dict[str, str]:
    """Return the scalars of a YAML text by dotted key, or an empty dict if the text is invalid.

    >>> flatten_yaml("{rounds: 5, strategy: {name: fedstale, beta: 0.5}}")
    {'rounds': '5', 'strategy.name': 'fedstale', 'strategy.beta': '0.5'}
    """
    sections = SECTION.findall(scenario)
    if sections and "".join(sections) == scenario:
        if len(scenario) > LONGEST_SHARED:  # Parsing may stop at a limit, so put long sections last.
            return _flatten_yaml("".join(sorted(sections, key=len)))
        parts = [_flatten_section(one) for one in sections]
        if all(parts):
            return {key: value for part in parts for key, value in part.items()}
    return _flatten_yaml(scenario)


@lru_cache(maxsize=1000)
def _flatten_section(text: str) -> dict[str, str]:
    return _flatten_yaml(text)


def _flatten_yaml(scenario: str) -> dict[str, str]:
    import yaml

    found: dict[str, str] = {}
    if len(scenario) > LONGEST:
        return found
    levels: list[_YamlLevel] = []
    spent = 0
    try:
        # Parse events instead of nodes, so that no objects are built, aliases are not expanded, and parsing can stop
        # early.
        for event in islice(yaml.parse(scenario, Loader=yaml.CSafeLoader), 2 * MOST_NODES):
            if isinstance(event, yaml.CollectionEndEvent):
                levels.pop()
            elif isinstance(event, yaml.CollectionStartEvent | yaml.ScalarEvent | yaml.AliasEvent):
                scalar = str(event.value) if isinstance(event, yaml.ScalarEvent) else None
                path = levels[-1].next_item_path(scalar) if levels else ""
                if scalar is None and not isinstance(event, yaml.AliasEvent):
                    levels.append(_YamlLevel(path, isinstance(event, yaml.MappingStartEvent)))
                elif scalar is not None and path and len(found) < MOST_NODES:
                    found[path] = scalar
                    spent += len(path)
            if len(levels) > DEEPEST or spent > LONGEST:
                break
    except (yaml.YAMLError, ValueError):
        return {}
    return found


@dataclass
class _YamlLevel:
    """A mapping or sequence being parsed. `path` is None if it is a mapping key or is nested in one."""

    path: str | None
    mapping: bool
    count: int = 0
    key: str | None = None

    def next_item_path(self, scalar: str | None) -> str | None:
        """Return the path of the next item, or None for a key. Values under long or non-scalar keys are skipped."""
        self.count += 1
        if self.mapping and self.count % 2:
            self.key = scalar if scalar is not None and len(scalar) <= LONGEST_KEY else None
            return None
        key = self.key if self.mapping else str(self.count - 1)
        if self.path is None or key is None:
            return None
        return f"{self.path}.{key}" if self.path else key


def group_by_scenario(runs: Sequence[RunDescription]) -> list[RunGroup]:
    """Group runs with the same scenario, in order of appearance. Each label lists the group's distinct settings.

    >>> text = "strategy: {{name: fedstale, beta: {}}}"
    >>> made = [RunDescription(f"r{k}", "x", "fedstale", k % 2, text.format(k // 2)) for k in range(4)]
    >>> [(group.label, sorted(group.by_seed)) for group in group_by_scenario(made)]
    [('beta=0', [0, 1]), ('beta=1', [0, 1])]
    """
    together: dict[str | frozenset[tuple[str, str]], list[RunDescription]] = {}
    for about in runs:
        text = SECTION.sub(lambda found: "" if found[0].partition(":")[0] in NOT_COMPARED else found[0], about.scenario)
        # A long scenario is only partly parsed, so compare its text.
        key = text if len(text) > LONGEST_SHARED else frozenset(_get_grouping_settings(about).items())
        together.setdefault(key, []).append(about)
    labels = _build_group_labels(
        [_get_grouping_settings(members[0]) for members in together.values()], list(together.values())
    )
    return [RunGroup(label, tuple(members)) for label, members in zip(labels, together.values(), strict=True)]


def _get_grouping_settings(about: RunDescription) -> dict[str, str]:
    """Return the settings that a run is grouped by, or its name and strategy if the scenario has none."""
    return _select_compared_keys(about.scenario) or {"name": about.name, "strategy.name": about.strategy}


def _select_compared_keys(scenario: str) -> dict[str, str]:
    return {
        key: value
        for key, value in flatten_yaml(scenario).items()
        if key.split(".")[0] not in NOT_COMPARED or (key in COMPARED_ANYWAY and value != "null")
    }


def find_common_name(names: Iterable[str]) -> str:
    """Return the scenario name that these run names share, or an empty string if they share none.

    >>> find_common_name(["digits: fedavg", "digits: mifa"])
    'digits'
    >>> find_common_name(["one", "one"])
    'one'
    >>> find_common_name(["one", "two"])
    ''
    """
    found = {*names}
    common = found if len(found) == 1 else {name.partition(": ")[0] for name in found}
    return common.pop() if len(common) == 1 else ""


def find_distinguishing_settings(runs: Sequence[_ListedRun]) -> dict[str, str]:
    """Return, by run id, the settings that distinguish a run from others of the same name, except strategy and seed.

    >>> text = "{{strategy: {{name: fedstale, beta: {}}}, seed: {}, rounds: 5}}"
    >>> find_distinguishing_settings(
    ...     [RunDescription(f"r{k}", "x", "fedstale", k, text.format(k / 10, k)) for k in range(2)]
    ... )
    {'r0': 'beta=0.0', 'r1': 'beta=0.1'}
    """
    named: dict[str, dict[str, dict[str, str]]] = {}
    count = Counter(about.name for about in runs)
    for about in runs:
        if count[about.name] == 1:  # The name is unique, so the scenario need not be parsed.
            named[about.name] = {about.run: {}}
            continue
        kept = {key: value for key, value in _select_compared_keys(about.scenario).items() if key != "strategy.name"}
        named.setdefault(about.name, {})[about.run] = kept
    return {run: words for members in named.values() for run, words in _describe_differences(members).items()}


def _describe_differences(members: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    known = [leaves for leaves in members.values() if leaves]  # Ignore empty or invalid scenarios.
    keys = list(dict.fromkeys(key for leaves in known for key in leaves))
    apart = [key for key in keys if len({leaves.get(key) for leaves in known}) > 1]
    last = [key.rpartition(".")[2] for key in apart]
    found = {}
    for run, leaves in members.items():
        words = [
            f"{short if last.count(short) == 1 else key}={leaves[key]}"
            for key, short in zip(apart, last, strict=True)
            if leaves.get(key, "null") not in ("null", "")
        ]
        found[run] = " ".join(words[:4]) + (" ..." if len(words) > 4 else "")
    return found


def _build_group_labels(leaves: Sequence[Mapping[str, str]], members: Sequence[Sequence[RunDescription]]) -> list[str]:
    names = [{about.name for about in group} for group in members]
    if all(len(group) == 1 for group in names) and len(set().union(*names)) == len(names) > 1:
        return [next(iter(group)) for group in names]
    keys = list(dict.fromkeys(key for group in leaves for key in group))
    apart = [key for key in keys if len({group.get(key) for group in leaves}) > 1]
    apart.sort(key=lambda key: (key != "strategy.name", not key.startswith("strategy."), key))
    last = [key.rpartition(".")[2] for key in apart]
    found = []
    for group, about in zip(leaves, members, strict=True):
        words = (
            [] if "strategy.name" in apart and "strategy.name" in group else [about[0].strategy] if not apart else []
        )
        for key, short in zip(apart, last, strict=True):
            if key in group and group[key] not in ("null", ""):
                shown = short if last.count(short) == 1 else key
                words.append(group[key] if key == "strategy.name" else f"{shown}={group[key]}")
        found.append(" ".join(words[:4]) + (" ..." if len(words) > 4 else "") or about[0].strategy)
    return [label if found.count(label) == 1 else f"{label} #{place + 1}" for place, label in enumerate(found)]
