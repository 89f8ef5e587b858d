"""Distribute the tests over pytest-xdist's workers.

The tests of a file run on one worker, so that they share their fixtures. Three groups span files: the tests on a GPU,
in network namespaces, and on Ray. Each group then starts its expensive fixtures once, and at most two tests start many
processes at the same time.

The longest groups start first, by the times in `durations.tsv`. They decide the order, but not which tests run.
"""

from __future__ import annotations

import json
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.costs import get_function, read_durations

GROUPS = ("gpu", "cluster", "ray")
"""A test belongs to the group of the first of these marks that it has."""
QUICK_S = 0.05
"""The duration of a test that has no recorded one."""


def find_group(item: pytest.Item) -> str:
    return next((mark for mark in GROUPS if item.get_closest_marker(mark)), item.nodeid.partition("::")[0])


def sort_by_duration(items: list[pytest.Item], groups: Mapping[str, str], durations: Mapping[str, float]) -> None:
    """Put long groups first, because a long group at the end would leave the other workers idle."""
    seconds: dict[str, float] = defaultdict(float)
    for item in items:
        seconds[groups[item.nodeid]] += durations.get(get_function(item.nodeid), QUICK_S)
    items.sort(key=lambda item: (-seconds[groups[item.nodeid]], groups[item.nodeid]))


class GroupScheduler(LoadScopeScheduling):
    """Sends each group to one worker. It sees only the tests' names, so it reads their groups from a file."""

    file: Path

    @cached_property
    def groups(self) -> dict[str, str]:
        return json.loads(self.file.read_text())

    def _split_scope(self, nodeid: str) -> str:
        return self.groups[nodeid]


class Scheduling:
    """The plugin, in the main process and in the workers."""

    @cached_property
    def folder(self) -> tempfile.TemporaryDirectory[str]:
        return tempfile.TemporaryDirectory(prefix="fedsim-groups-")

    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["groups_file"] = f"{self.folder.name}/groups.json"

    def pytest_xdist_make_scheduler(self, config: pytest.Config, log: Any) -> GroupScheduler | None:
        if config.getvalue("dist") != "loadfile":
            return None
        scheduler = GroupScheduler(config, log)
        scheduler.file = Path(self.folder.name, "groups.json")
        return scheduler

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if not hasattr(config, "workerinput"):
            return
        groups = {item.nodeid: find_group(item) for item in items}
        sort_by_duration(items, groups, read_durations())
        # All workers write the same content, and scheduling starts only when all of them have finished collecting.
        Path(config.workerinput["groups_file"]).write_text(json.dumps(groups))

    def pytest_unconfigure(self) -> None:
        self.folder.cleanup()
