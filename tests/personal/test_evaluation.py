"""Each client is evaluated with its own model, where its state lives."""

import logging
from pathlib import Path

import numpy as np
import pytest
import torch

import fedsim
import fedsim.strategies
from fedsim.analysis.frames import open_database_for_reading
from fedsim.analysis.results.vectors import read_client_scores
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.memory_capacity import estimate_client_state_size
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.scenario import from_dict, scenario_hash
from tests.clients.fakes import full_except

pytestmark = pytest.mark.slow

CODE = """
import torch
from torch import nn
import fedsim


def plain():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))


def normalized():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))


def random_base():
    net = plain()
    net[1].requires_grad_(False)
    return net


class KeepsHead:
    def train(self, module, batches, start, round, rng, state, client):
        first = {name: value.clone() for name, value in module[-1].state_dict().items()}
        if state is not None:
            assert state["client"] == client
            module[-1].load_state_dict(state["head"])
        for x, y in batches:
            module.zero_grad()
            nn.functional.cross_entropy(module(x), y).backward()
            with torch.no_grad():
                for weight in module.parameters():
                    weight -= batches.lr * weight.grad
        head = {name: value.clone() for name, value in module[-1].state_dict().items()}
        module[-1].load_state_dict(first)
        return fedsim.LocalTrainingResult(module, {"id": client}, {"head": head, "client": client})


class Personalizes(KeepsHead):
    def personalize(self, module, state):
        module[-1].load_state_dict(state["head"])


class ReturnsText(KeepsHead):
    def personalize(self, module, state):
        return "model"
"""
# After round 5, the clients 0 to 4 have been absent for 0, 1, 2, 3 and 4 rounds. Client 5 never takes part.
COHORTS = [[0, 1, 4], [2, 3], [0, 2], [1], [0]]
SCENARIO = {
    "name": "case",
    "rounds": 5,
    "data": {
        "dataset": "digits",
        "clients": 6,
        "partition": {"kind": "dirichlet", "alpha": 0.5},
        "test_per_client": 0.3,
    },
    "model": {"name": "./custom.py:plain"},
    "client": {"local_steps": 4, "batch_size": 16, "lr": 0.3},
    "participation": {"kind": "schedule", "cohorts": COHORTS},
    "evaluate": {"every": 1, "clients": "all"},
    "engine": {"kind": "serial", "nodes": 2},
}
UNEQUAL = {
    "data": {"dataset": "digits", "clients": 25, "test_per_client": 0.3},
    "model": {"name": "mlp", "hidden": [8]},
    "participation": {"kind": "bernoulli", "probabilities": np.linspace(0.9, 0.3, 25).tolist()},
}
FEDPER = {"personal": {"method": "fedper"}}
LOCAL_BUFFERS = {"model": {"name": "./custom.py:normalized", "buffers": "local"}}
CUSTOM = {"client": SCENARIO["client"] | {"work": "./custom.py:Personalizes"}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("custom.py").write_text(CODE)


def compute_accuracy(scenario, params, client):
    """Evaluate named parameters on a client's test examples with plain PyTorch."""
    namespace, data = {}, from_dict(scenario).load_data().own_test
    exec(CODE, namespace)
    module = namespace[scenario["model"]["name"].partition(":")[2]]().eval()
    module.load_state_dict({name: torch.tensor(value) for name, value in params.items()})
    rows = data.rows(np.array([client]), np.arange(data.num_examples[client])[None])
    return float((module(torch.tensor(rows.x[0])).argmax(1).numpy() == rows.y[0]).mean())


def read_values(run, kind):
    with open_database_for_reading(run.folder) as store:
        _, scores = read_client_scores(store, run.summary["run"])
    return scores.values[kind]


@pytest.mark.parametrize(
    "changes",
    [FEDPER, {"personal": {"method": "ditto"}}, LOCAL_BUFFERS, CUSTOM],
    ids=["fedper", "ditto", "local buffers", "custom work"],
)
def test_personal_metrics_score_each_clients_own_model(changes):
    scenario = SCENARIO | changes
    run = fedsim.run(scenario)
    each = np.array([compute_accuracy(scenario, run.client_params(client), client) for client in range(6)])
    expected = {"mean": each[:5].mean(), "sd": each[:5].std(), "seen": each[:5].mean(), "never_seen": each[5]}
    expected |= {"absent.0": each[0], "absent.1": each[1], "absent.2-3": each[2:4].mean(), "absent.4-7": each[4]}
    assert {key: run.final[f"personal_accuracy_{key}"] for key in expected} == pytest.approx(expected)
    assert run.final["num_never_seen"] == 1
    assert not np.allclose(read_values(run, "client")[:5], each[:5])


@pytest.mark.parametrize("changes", full_except([{}, FEDPER, CUSTOM], FEDPER), ids=["fedavg", "fedper", "custom work"])
def test_last_seen_evaluates_the_clients_last_trained_model(changes):
    # If one client takes part at a time, the server's model after a round is that client's.
    scenario = SCENARIO | changes | {"rounds": 3, "participation": {"kind": "schedule", "cohorts": [[2], [0], [1]]}}
    run = fedsim.run(scenario, evaluate__last_seen=True, out="whole")
    for rounds, client in enumerate([2, 0, 1], start=1):
        then = fedsim.run(scenario, rounds=rounds, out=f"until-{rounds}")
        tag = ["2-3", "1", "0"][rounds - 1]
        expected = compute_accuracy(scenario, then.client_params(client), client)
        assert run.final[f"last_seen_accuracy_absent.{tag}"] == pytest.approx(expected)
    assert run.summary["params_sha256"] == then.summary["params_sha256"]
    assert run.final["num_never_seen"] == 3


@pytest.mark.parametrize("lane", [1, 4])
def test_last_seen_under_a_buffered_server_does_not_depend_on_training_ahead(lane):
    server = {"kind": "buffered", "arrivals": [[[0, 0]], [[2, 0]], [[4, 1]]]}
    scenario = SCENARIO | {"rounds": 3, "participation": {"kind": "full"}, "server": server}
    run = fedsim.run(scenario, evaluate__last_seen=True, client__lane=lane, out="with")
    assert run.summary["params_sha256"] == fedsim.run(scenario, client__lane=lane, out="a").summary["params_sha256"]
    # Client 2 trained from version 0, as it would alone in a synchronous first round.
    alone = fedsim.run(SCENARIO, rounds=1, participation={"kind": "schedule", "cohorts": [[2]]}, out="alone")
    assert run.final["last_seen_accuracy_absent.1"] == pytest.approx(
        compute_accuracy(SCENARIO, alone.client_params(2), 2)
    )


def test_fine_tuning_starts_from_the_personal_model_and_covers_clients_that_never_trained():
    plain = fedsim.run(SCENARIO | FEDPER, out="plain")
    tuned = fedsim.run(SCENARIO | FEDPER, evaluate__personal_epochs=1, out="tuned")
    assert tuned.summary["params_sha256"] == plain.summary["params_sha256"]
    assert np.isnan(read_values(plain, "personal")[5])
    assert read_values(tuned, "personal")[5] == pytest.approx(tuned.final["personal_accuracy_never_seen"])
    assert tuned.final["personal_accuracy_seen"] > plain.final["personal_accuracy_seen"]
    seen, never = tuned.final["personal_accuracy_seen"], tuned.final["personal_accuracy_never_seen"]
    assert tuned.final["personal_accuracy_mean"] == pytest.approx((5 * seen + never) / 6)
    # At a rate of almost 0, fine-tuning leaves each personal model as it is.
    still = fedsim.run(SCENARIO | FEDPER, evaluate__personal_epochs=1, evaluate__personal_lr=1e-12, out="still")
    assert still.final["personal_accuracy_seen"] == pytest.approx(plain.final["personal_accuracy_seen"])


def test_fedbabu_fine_tunes_by_default():
    final = fedsim.run(SCENARIO, personal={"method": "fedbabu"}, evaluate__every=5).final
    assert final["personal_accuracy_mean"] > final["client_accuracy_mean"] + 0.1


def test_fine_tuning_uses_the_runs_own_frozen_weights():
    experiment = build_experiment(
        from_dict(SCENARIO | {"model": {"name": "./custom.py:random_base"}}, ["evaluate.personal_epochs=1"])
    )
    tuner = experiment.evaluator.get_fine_tuning_trainer(experiment.client_evaluation.evaluator.fine_tuning)
    assert tuner.frozen_sha256 == experiment.trainer.frozen_sha256


def test_deciles_and_held_out_clients():
    scenario = SCENARIO | UNEQUAL | FEDPER | {"strategy": {"name": "fedstale"}, "rounds": 20}
    scenario["evaluate"] = {"every": 20, "clients": "all", "held_out": 0.2, "last_seen": True}
    run, held_out = fedsim.run(scenario), draw_held_out_clients(0.2, 25, 0)
    assert (run.final["num_held_out"], run.final["num_never_seen"]) == (5, 0)
    for kind in ("client", "personal", "last_seen"):
        values = read_values(run, kind)
        assert np.array_equal(np.isnan(values), held_out)
        by_probability = values[~held_out][::-1].reshape(10, 2).mean(axis=1)
        assert [run.final[f"{kind}_accuracy_p{k}"] for k in range(1, 11)] == pytest.approx(by_probability)
    # A held-out client has the initial head, like the global model.
    assert run.final["personal_accuracy_held_out"] == pytest.approx(run.final["client_accuracy_held_out"])
    experiment, everyone = build_experiment(from_dict(scenario)), build_experiment(from_dict(SCENARIO | UNEQUAL))
    assert experiment.population.weights == pytest.approx(np.where(held_out, 0, 1 / 20))
    for round in range(1, 6):
        expected = [client for client in everyone.process.cohort(round) if not held_out[client]]
        assert experiment.process.cohort(round).tolist() == expected


def test_held_out_clients_are_part_of_the_runs_identity_and_last_seen_models_are_planned():
    plain, held_out, last_seen = (
        from_dict(SCENARIO, changes) for changes in ([], ["evaluate.held_out=0.5"], ["evaluate.last_seen=true"])
    )
    assert scenario_hash(plain) == scenario_hash(last_seen) != scenario_hash(held_out)
    assert estimate_client_state_size(build_experiment(last_seen), Path()).bytes_per_client == 4 * (65 * 8 + 9 * 10)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        (["evaluate={clients: null, last_seen: true}"], "evaluate.clients"),
        (["evaluate={clients: null, held_out: 0.5}"], "evaluate.clients"),
        (["evaluate.held_out=0.01"], "evaluate.held_out"),
        (["evaluate.held_out=0.99"], "evaluate.held_out"),
        (["stop={metric: last_seen_accuracy_mean, patience: 1}"], "stop.metric"),
    ],
)
def test_impossible_evaluations_are_rejected(changes, key):
    with pytest.raises(ScenarioError, match=key):
        build_experiment(from_dict(SCENARIO, changes))


def test_custom_work_gets_its_clients_id_and_is_warned_if_it_provides_no_model(caplog):
    with caplog.at_level(logging.WARNING):
        fedsim.run(SCENARIO | CUSTOM, out="provides")
        assert not caplog.records
        run = fedsim.run(SCENARIO, client__work="./custom.py:KeepsHead", out="keeps")
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert run.rounds.query("metric == 'client.id'").value.tolist() == pytest.approx([np.mean(c) for c in COHORTS])
    assert "personal_accuracy_mean" not in run.final


def test_personalize_must_return_a_module():
    with pytest.raises(fedsim.core.FedsimError, match=r"custom\.py:\d+"):
        fedsim.run(SCENARIO, client__work="./custom.py:ReturnsText")


EVERYTHING = SCENARIO | UNEQUAL | FEDPER | {"checkpoint": {"every": 3}}
EVERYTHING["evaluate"] = {"every": 2, "clients": "all", "last_seen": True, "held_out": 0.2, "personal_epochs": 1}


def test_results_are_bitwise_identical_on_hosts_and_after_a_resume(two_hosts):
    expected = fedsim.run(EVERYTHING, out="serial").final
    assert fedsim.run(EVERYTHING, engine=two_hosts | {"nodes": 2}, out="hosts").final == expected
    first = fedsim.run(EVERYTHING, rounds=4, memory={"tier": "disk"}, out="resumed")
    assert fedsim.resume(first.folder, rounds=5).final == expected


@pytest.mark.full
@pytest.mark.parametrize("strategy", sorted(set(fedsim.strategies.get_catalog()) - {"gossip", "stock"}))
def test_every_strategy_evaluates_or_is_rejected_before_training(strategy):
    try:
        build_experiment(from_dict(SCENARIO | UNEQUAL | FEDPER | {"strategy": {"name": strategy}}))
    except ScenarioError:
        with pytest.raises(ScenarioError):
            fedsim.run(EVERYTHING, strategy={"name": strategy})
        return
    final = fedsim.run(EVERYTHING, strategy={"name": strategy}, evaluate__every=5).final
    assert np.isfinite([*final.values()]).all()
    assert {"personal_accuracy_held_out", "last_seen_accuracy_mean"} <= final.keys()
