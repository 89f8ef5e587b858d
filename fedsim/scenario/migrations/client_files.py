"""Files about clients that earlier releases read otherwise."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def keep_positions(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.5, a file gave the clients' positions, also if the data name their clients by numbers."""
    if not stored.began_before("0.6"):
        return
    devices = scenario.get("devices") or {}
    if devices.get("file"):
        devices["client_ids"] = "positions"
    for section in _list_sections([scenario["participation"], scenario["strategy"]]):
        if section.get("kind") in ("schedule", "trace", "edges") and (section.get("file") or section.get("path")):
            section["client_ids"] = "positions"


def keep_names_in_groups(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.12, numbers that fit both as the clients' names and as positions were names."""
    for group in (scenario.get("groups") or {}).values():
        if group and group.get("clients") and group.get("client_ids") is None:
            names = stored.read_preprocessing().get("clients") or ()
            if {*map(str, group["clients"])} <= {*names}:
                group["client_ids"] = "names"


def _list_sections(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        value = [*value.values()]
    for inner in value if isinstance(value, list) else ():
        yield from _list_sections(inner)


def keep_plain_edges(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.6, every edge went both ways. Release 0.1 also accepted weights, which it did not use."""
    topology = scenario["strategy"].get("topology")
    if not stored.began_before("0.7") or not isinstance(topology, dict) or topology.get("kind") != "edges":
        return
    topology["directed"] = False
    # A later release has recorded the file as an input, which the run must keep.
    for path in stored.find_inputs("strategy.topology.path") if stored.record["inputs"] is None else ():
        lines = (line.partition("#")[0] for line in path.read_text("utf-8").replace(",", " ").splitlines())
        rows = [cells for line in lines if (cells := line.split())]
        if any(len(cells) > 2 for cells in rows):
            topology |= {"path": None, "pairs": [[int(cell) for cell in cells[:2]] for cells in rows]}
