"""A node's state survives a move after every round. The host sends its nodes to itself, without a cluster."""

import pytest

import fedsim
from fedsim.backends.ray import node_transfer
from fedsim.backends.serial import SerialGrid
from tests.engine.matrix import full_except
from tests.engine.test_any_host import CASES, SCENARIO

STATES = {name: CASES[name] for name in ("scaffold", "step hooks", "personal", "gossip", "churn", "buffered")}
STATES["on disk"] = {"strategy": {"name": "fedvarp"}, "memory": {"tier": "disk"}}
CHUNK_BYTES = 1000


def move_all_nodes(grid, round):
    source, target = node_transfer.NodeTransfer(grid.host), node_transfer.NodeTransfer(grid.host)
    nodes = list(grid.host.nodes)
    for node in nodes:
        for name, size in source.save(node, round).items():
            for start in range(0, size, CHUNK_BYTES):
                target.append(name, source.read(name, start))
        source.keep([other for other in nodes if other != node])
        assert node not in grid.host.nodes
        target.load(node, round)
        target.keep(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("state", full_except(STATES, "scaffold", "gossip", "on disk"))
def test_moving_changes_no_bit(state, tmp_path, monkeypatch):
    small = {"model": {"name": "mlp", "hidden": [8]}, "engine": {"kind": "serial", "nodes": 2}, "checkpoint": None}
    scenario, rounds = SCENARIO | STATES[state] | small, []
    staying = fedsim.run(scenario, out=tmp_path / "staying").summary
    monkeypatch.setattr(node_transfer, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(SerialGrid, "update_hosts", lambda grid, n: (rounds.append(n), move_all_nodes(grid, n)))
    moving = fedsim.run(scenario, out=tmp_path / "moving").summary
    assert rounds == [0, 1, 2]
    assert (moving["params_sha256"], moving["final"]) == (staying["params_sha256"], staying["final"])
