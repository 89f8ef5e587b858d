"""A scenario under `flwr run` continues when it is submitted again, and logs its progress."""

import json
from logging import INFO

import pytest
from flwr.app import Context, RecordDict

import fedsim
from fedsim.core import ScenarioError
from fedsim.flower.app import _create_training_host, create_apps
from tests.flower.superlink import CENTERS, SuperLink, read_column, read_files

SCENARIO = {
    "name": "deployed",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
    "model": {"name": "point", "init": [0.0] * 3},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "fedstale"},
    "checkpoint": {"every": 1},
}


def submit(folder, overrides="", after_round_two=None, scenario=SCENARIO):
    (folder / "s.yaml").write_text(json.dumps(scenario))
    grid = SuperLink({500: 0, 600: 1, 700: 2})
    grid.run_config = {"scenario": "s.yaml", "set": overrides, "out": str(folder / "run")}
    server, grid.app = create_apps(folder)

    def watch(message, reply):
        if after_round_two and (folder / "run/checkpoints/round-00000002/manifest.json").exists():
            after_round_two(grid)
        return reply

    grid.faults[500] = watch
    server(grid, Context(1, 1, {}, RecordDict(), grid.run_config))
    return json.loads((folder / "run" / "summary.json").read_text())["params_sha256"]


@pytest.mark.slow
def test_second_submission_continues_and_may_add_rounds(tmp_path, logged):
    def lose_superlink(grid):
        raise RuntimeError

    with pytest.raises(RuntimeError):
        submit(tmp_path, after_round_two=lose_superlink)
    for rounds in (5, 7):
        serial = fedsim.run(SCENARIO, rounds=rounds, out=tmp_path / str(rounds)).summary["params_sha256"]
        assert submit(tmp_path, f"rounds={rounds}") == serial
    assert submit(tmp_path, "rounds=7") == serial
    assert len(logged("round 1/5  cohort_size", INFO)) == len(logged("round 7/7  cohort_size", INFO)) == 1
    before = read_files(tmp_path / "run")
    for key in ("strategy.beta", "rounds"):
        with pytest.raises(ScenarioError, match=f"{key}:"):
            submit(tmp_path, f"rounds=7 {key}=1")
    assert read_files(tmp_path / "run") == before


def test_waits_and_rollbacks_are_logged(tmp_path, logged, monkeypatch):
    def restart_node(grid):
        grid.nodes = {500: 0, 42: 1, 700: 2}

    monkeypatch.setattr("fedsim.backends.flower.grid.WAIT_NOTICE_S", 0.0)
    submit(tmp_path, after_round_two=restart_node)
    assert logged("rollback")
    assert logged("waiting")


GOSSIP = SCENARIO | {
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 9},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 2, "momentum": 0.5},
    "engine": {"kind": "serial", "nodes": 4},
    "evaluate": {"every": 2},
    "faults": {"crash": 0.1},
    "on_client_error": "drop",
}
COMPRESSED = {"uplink": {"codec": "qsgd"}, "client": {"local_steps": 2}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "sections"),
    [
        ({"preset": "churn"}, {}),
        ({"preset": "corrected", "asynchronous": {"buffer": 2}}, {}),
        pytest.param({"tracking": True, "consensus_lr": 0.2}, COMPRESSED, marks=pytest.mark.full),
        pytest.param({"preset": "churn"}, {"personal": {"method": "fedper"}}, marks=pytest.mark.full),
        pytest.param({}, {"participation": {"kind": "bernoulli", "probabilities": 0.05}}, marks=pytest.mark.full),
    ],
)
def test_gossip_has_the_serial_bits_after_a_lost_node_and_a_second_submission(options, sections, tmp_path, logged):
    def restart_node(grid):
        grid.nodes = {500: 0, 42: 1, 700: 2}
        # A SuperNode starts a process for each message.
        _create_training_host.cache_clear()

    scenario = GOSSIP | sections | {"strategy": {"name": "gossip", **options}}
    serial = fedsim.run(scenario, rounds=6, out=tmp_path / "serial")
    submit(tmp_path, after_round_two=restart_node, scenario=scenario)
    assert logged("rollback")
    assert submit(tmp_path, "rounds=6", scenario=scenario) == serial.summary["params_sha256"]
    for name in ("test_loss", "node_loss_mean", "consensus_distance", "bytes_up"):
        assert read_column(tmp_path / "run", name) == read_column(serial.folder, name)
