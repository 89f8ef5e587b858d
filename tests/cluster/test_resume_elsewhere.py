"""A run can be resumed at another cluster address, but not with another number of nodes."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim.core import ClusterLostError, ScenarioError
from fedsim.run_folder.previous_run import read_previous_run

SCENARIO = {
    "name": "moved",
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0], [9.0]]},
    "model": {"name": "point", "init": [4.0]},
}


@pytest.mark.slow
def test_the_address_and_the_hosts_may_be_edited_but_not_the_nodes(tmp_path: Path) -> None:
    folder = tmp_path / "run"

    def edit(**engine: object) -> None:
        scenario = yaml.safe_load((folder / "scenario.yaml").read_text())
        scenario["engine"] |= engine
        (folder / "scenario.yaml").write_text(yaml.safe_dump(scenario))

    with socket.socket() as old, socket.socket() as new:
        for closed in (old, new):
            closed.bind(("127.0.0.1", 0))  # reserves the port without listening
        first, second = (f"127.0.0.1:{closed.getsockname()[1]}" for closed in (old, new))
        with pytest.raises(ClusterLostError, match=first):
            fedsim.run(SCENARIO, out=folder, engine={"kind": "ray", "nodes": 4, "hosts": 2, "address": first})
        before = read_previous_run(folder).scenario_hash
        edit(address=second, hosts=3, capacity_timeout_s=10)
        with pytest.raises(ClusterLostError, match=second):
            fedsim.resume(folder)
    assert read_previous_run(folder).scenario_hash == before
    edit(nodes=3)
    with pytest.raises(ScenarioError, match=r"engine\.nodes"):
        fedsim.resume(folder)
