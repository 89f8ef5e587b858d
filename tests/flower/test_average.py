"""A ServerApp with `average_rounds` trains from the latest model, and evaluates and returns the average."""

import json

import numpy as np
import pytest
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping

import fedsim
from fedsim.core import ScenarioError
from tests.engine.test_average_model import average_plainly
from tests.flower.superlink import CENTERS, SuperLink, build_record, deploy, descend, read_column
from tests.flower.test_saving import COHORTS


def follow_cohorts(out, rounds, rule, first=1, **options):
    """Each client returns its center, as a simulated step of rate 1 does. Other rates round differently there."""
    changes = {round: {client + 1: client for client in cohort} for round, cohort in enumerate(COHORTS, 1)}
    grid = SuperLink(changes[first], "partition-id", lambda x, client: CENTERS[client])
    return deploy(grid, rule, rounds, changes, out=out, **options)


@pytest.mark.parametrize("rule", ["fedavg", "fedvarp"])
def test_resumed_average_equals_a_plain_loop_and_its_replay(rule, tmp_path):
    models = [follow_cohorts(None, rounds, rule) for rounds in range(1, 7)]
    expected = average_plainly(models, 2)
    assert np.array_equal(follow_cohorts(None, 6, rule, average_rounds=2), expected)
    out = tmp_path / "deployed"
    follow_cohorts(out, 3, rule, average_rounds=2)
    for other in (None, 3):
        with pytest.raises(ScenarioError, match="server"):
            follow_cohorts(out, 6, rule, first=4, average_rounds=other)
    # The second call finds a finished deployment.
    for _ in range(2):
        assert np.array_equal(follow_cohorts(out, 6, rule, first=4, average_rounds=2), expected)
    with np.load(out / "params.npz") as saved:
        assert np.array_equal(saved["x"], expected)
    assert read_column(out, "test_loss")[-1] == expected.sum()
    assert read_column(out, "latest_test_loss") == [model.sum() for model in models]
    scenario = {
        "extends": "deployed/replay.yaml",
        "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
        "model": {"name": "point", "init": [0.0] * 3},
        "client": {"lr": 1},
    }
    (tmp_path / "replay.yaml").write_text(json.dumps(scenario))
    run = fedsim.run(tmp_path / "replay.yaml", out=tmp_path / "replay")
    assert run.summary["params_sha256"] == json.loads((out / "summary.json").read_text())["params_sha256"]


def test_clients_train_the_latest_model_and_evaluate_the_average():
    seen = {"train": [], "evaluate": []}

    def watch(message, context, call):
        seen[message.metadata.message_type].append(message.content["arrays"]["x"].numpy())
        return call(message, context)

    deploy(SuperLink({1: 0}, step=descend, mods=[watch]), "fedavg", 4, fraction_evaluate=1.0, average_rounds=9)
    assert np.array_equal(seen["train"][3], descend(seen["train"][2], 0))
    assert np.array_equal(seen["evaluate"][2], average_plainly(seen["train"][1:], 9))


def test_a_counter_keeps_its_latest_value_also_in_the_hash(tmp_path):
    hashes = set()
    for window in (None, 3):
        grid = SuperLink({1: 0}, "partition-id", lambda values, client: values + (values.dtype.kind == "i"))
        start = {"initial_arrays": build_record(x=np.ones(3, np.float32), count=[0])}
        deploy(grid, "fedavg", 4, start=start, out=tmp_path / str(window), average_rounds=window)
        hashes.add(json.loads((tmp_path / f"{window}/summary.json").read_text())["params_sha256"])
        with np.load(tmp_path / f"{window}/params.npz") as saved:
            assert saved["count"] == 4
    assert len(hashes) == 1


def test_gossip_keeps_its_own_mean():
    assert np.array_equal(follow_cohorts(None, 4, "gossip", average_rounds=3), follow_cohorts(None, 4, "gossip"))


def test_a_wrapper_and_a_bad_value_are_refused():
    with pytest.raises(ScenarioError, match="average_rounds"):
        fedsim.flower.strategy("fedavg", num_clients=1, average_rounds=0)
    inner = fedsim.flower.strategy("fedavg", num_clients=1, average_rounds=2)
    with pytest.raises(ScenarioError, match="average_rounds"):
        DifferentialPrivacyServerSideFixedClipping(inner, 1.0, 1.0, 1).start(SuperLink({1: 0}), build_record(x=[0.0]))
