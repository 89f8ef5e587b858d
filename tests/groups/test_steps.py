"""Unequal steps and partial work: against a plain PyTorch loop, the papers, and each other."""

import json

import numpy as np
import pytest
import torch

import fedsim
from fedsim.clients.batches import draw_batches
from fedsim.core import LocalTrainingConfig
from fedsim.engine.experiment import build_experiment
from fedsim.participation.buffered.arrival_schedule_file import write_arrival_schedule
from fedsim.privacy.ledger import Mechanisms
from fedsim.scenario import from_dict
from tests import commands
from tests.engine.matrix import full_except
from tests.personal.scenarios import NORMALIZED, flatten, read_client_models, read_global_model, read_metric, run_file

pytestmark = pytest.mark.slow

RULES = ["fedavg", "fednova", "scaffold", "fedvarp"]
COHORTS = [[0, 1, 2, 3, 5], [1, 4], [0, 2, 3, 4, 5], [0, 1, 2, 3]]
LR = 0.05
BASE = {
    "name": "steps",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 6, "partition": {"kind": "dirichlet", "alpha": 1.0}},
    "model": {"name": "mlp", "hidden": [6]},
    "client": {"local_steps": 4, "batch_size": 64, "lr": LR},
    "participation": {"kind": "schedule", "cohorts": COHORTS},
    "evaluate": {"every": 100},
    "engine": {"kind": "serial", "nodes": 2},
}
GROUPS = {
    "few": {"clients": [4, 1], "client": {"local_steps": 2}},
    "epoch": {"size": 2, "client": {"local_epochs": 1}},
    "rest": {},
}
SPEEDS = np.array([50, 2.5, 4.5, 3.5, 9, 0.2])
UP, DOWN = 20_000, 40_000
PARTIAL = {"deadline_s": 1, "late": "partial"}
DEVICES = PARTIAL | {"steps_per_s": SPEEDS.tolist(), "up_bytes_per_s": UP, "down_bytes_per_s": DOWN, "jitter": 0.3}
FLEET = BASE | {"groups": GROUPS, "devices": DEVICES}
BUFFERED = {"participation": "full", "server": {"kind": "buffered", "buffer": 3}}


def plan_round(experiment, round, vectors):
    """Return each client's batches, and the seconds of the round."""
    plan, seconds = {}, 0.0
    for client in COHORTS[round - 1]:
        length = {"local_epochs": 1} if client in (0, 2) else {"local_steps": 2 if client in (1, 4) else 4}
        ids = np.array([client])
        drawn = draw_batches(
            LocalTrainingConfig(batch_size=64, **length), 0, round, ids, experiment.data.num_examples[ids]
        )
        batches = [row[:n] for row, n in zip(drawn.positions[0], drawn.batch_sizes.sizes[0], strict=True)]
        if experiment.clock is not None:
            factor = experiment.clock.draw_jitter(round, ids).item()
            transfer = vectors * 4 * experiment.trainer.layout.size * (1 / UP + 1 / DOWN)
            batches = batches[: max(0, int((1 / factor - transfer) * SPEEDS[client]))]
            seconds = max(seconds, factor * (transfer + len(batches) / SPEEDS[client]) if batches else 1.0)
        if batches:
            plan[client] = batches
    return plan, seconds


def train_in_plain_pytorch(experiment, rule):
    """Return the final parameters, and the simulated time."""
    module = torch.nn.Sequential(torch.nn.Linear(64, 6), torch.nn.ReLU(), torch.nn.Linear(6, 10)).double()
    x = torch.tensor(experiment.trainer.create_initial_model(), dtype=torch.float64)
    stored, controls = torch.zeros(2, 6, len(x), dtype=torch.float64)
    elapsed = 0.0
    for round in range(1, 5):
        plan, seconds = plan_round(experiment, round, 2 if rule == "scaffold" else 1)
        elapsed += seconds
        shifts, deltas = controls.mean(0) - controls, []
        for client, batches in plan.items():
            local = x.clone()
            for positions in batches:
                torch.nn.utils.vector_to_parameters(local, module.parameters())
                rows = experiment.data.rows(np.array([client]), positions[None])
                output = module(torch.tensor(rows.x[0]).flatten(1).double())
                loss = torch.nn.functional.cross_entropy(output, torch.tensor(rows.y[0]))
                gradient = torch.cat([part.flatten() for part in torch.autograd.grad(loss, module.parameters())])
                local = local - LR * (gradient + shifts[client])
            deltas.append(local - x)
        clients, deltas = list(plan), torch.stack(deltas)
        steps = torch.tensor([[len(batches)] for batches in plan.values()], dtype=torch.float64)
        if rule == "fednova":
            x = x + steps.mean() * (deltas / steps).mean(0)
        elif rule == "fedvarp":
            x = x + stored.mean(0) + (deltas - stored[clients]).mean(0)
            stored[clients] = deltas
        else:
            x = x + deltas.mean(0)
        if rule == "scaffold":
            controls[clients] = -shifts[clients] - deltas / (steps * LR)
    return x.numpy(), elapsed


@pytest.mark.parametrize("kernel", [{"kernel": "torch"}, {"kernel": "torch", "lane": 1}, {"kernel": "native"}], ids=str)
@pytest.mark.parametrize("devices", [None, DEVICES], ids=["unequal", "partial"])
@pytest.mark.parametrize("rule", RULES)
def test_a_run_equals_a_plain_pytorch_loop(rule, devices, kernel, tmp_path):
    scenario = FLEET | {"strategy": rule, "devices": devices, "client": BASE["client"] | kernel}
    experiment, run = build_experiment(from_dict(scenario)), run_file(tmp_path, scenario)
    params, elapsed = train_in_plain_pytorch(experiment, rule)
    np.testing.assert_allclose(experiment.trainer.layout.flatten(read_global_model(run)), params, atol=1e-6)
    if devices:
        assert read_metric(run, "virtual_s")[-1] == pytest.approx(elapsed)
        assert read_metric(run, "num_late") == [1, 0, 1, 0]


CASES = {rule: FLEET | {"strategy": rule} for rule in RULES}
CASES |= {f"native {rule}": CASES[rule] | {"client": BASE["client"] | {"kernel": "native"}} for rule in RULES}
CASES["no deadline"] = CASES["fednova"] | {"devices": None}
CASES["buffered"] = CASES["fednova"] | BUFFERED
CASES["gossip"] = FLEET | {"strategy": "gossip"}
CASES["carried batches"] = FLEET | {"client": BASE["client"] | {"carry_batches": True}}
CASES["dp_sgd"] = FLEET | {"privacy": {"kind": "dp_sgd", "clip": 1, "noise": 1, "delta": 1e-5}}


def assert_equal_bits(run, other):
    assert run.summary["params_sha256"] == other.summary["params_sha256"]
    assert run.summary["final"] == other.summary["final"]


@pytest.mark.parametrize("name", full_except(CASES, "native scaffold", "fednova"))
def test_hosts_equal_the_serial_engine(name, tmp_path, two_hosts):
    hosted = run_file(tmp_path, CASES[name] | {"engine": two_hosts | {"nodes": 2}})
    assert_equal_bits(hosted, run_file(tmp_path, CASES[name]))


@pytest.mark.ray
@pytest.mark.full
def test_the_flower_engine_equals_the_serial_engine(tmp_path):
    (tmp_path / "flower.json").write_text(json.dumps(CASES["fednova"] | {"engine": {"kind": "flower", "nodes": 2}}))
    done = commands.fedsim("run", tmp_path / "flower.json", "--out", tmp_path / "flower")
    assert done.returncode == 0, done.stderr
    assert_equal_bits(fedsim.resume(tmp_path / "flower"), run_file(tmp_path, CASES["fednova"]))


@pytest.mark.parametrize("name", full_except(CASES, "fedvarp", "native scaffold", "buffered", "carried batches"))
def test_a_resumed_run_equals_a_whole_one(name, tmp_path):
    scenario = CASES[name] | {"checkpoint": {"every": 2}}
    resumed = fedsim.resume(run_file(tmp_path, scenario | {"rounds": 2}).folder, rounds=4)
    assert_equal_bits(resumed, run_file(tmp_path, scenario))


def test_runs_that_train_together_keep_their_own_steps(tmp_path, quick_studies):
    scenario = CASES["no deadline"]
    fedsim.sweep(scenario | {"sweep": {"groups.few.client.local_steps": [1, 2]}}, out=tmp_path / "sweep")
    swept = {json.loads(path.read_text())["params_sha256"] for path in (tmp_path / "sweep").rglob("summary.json")}
    assert len(swept) == 2
    assert run_file(tmp_path, scenario).summary["params_sha256"] in swept


QUADRATIC = {
    "data": {"dataset": "quadratic", "centers": [[float(k)] for k in range(6)]},
    "model": {"name": "point", "init": [9.0]},
}
FEATURES = {
    "momentum": {"strategy": "fednova", "client": {"momentum": 0.5, "proximal_mu": 0.1}},
    "adam": {"client": {"optimizer": "adam"}},
    "carried batches": {"client": {"carry_batches": True}},
    "batch norm": {"model": NORMALIZED},
    "held out": {"strategy": "fednova", "evaluate": {"held_out": 0.2, "clients": "all"}},
    "faults": {"strategy": "fednova", "faults": {"crash": 0.3}, "on_client_error": "drop"},
    "clusters": {"strategy": {"name": "ifca", "clusters": 2}},
    "selector": {"participation": {"select": {"how": "power_of_choice", "size": 3}}},
    "buffered": BUFFERED | {"strategy": "fednova"},
    "gossip": {"strategy": "gossip"},
    "flower": {
        "strategy": {"name": "stock", "flower": "FedProx", "options": {"proximal_mu": 0.1}},
        "engine": {"kind": "serial", "nodes": 6},
    },
    "zeroth order": {"client": {"work": "zeroth_order"}},
    "sam": {"client": {"sam_rho": 0.05}},
    "ditto": {"personal": "ditto"},
    "fedrep": {"personal": {"method": "fedrep", "head_steps": 3}},
    "quadratic apfl": QUADRATIC | {"personal": "apfl"},
    "quadratic sam": QUADRATIC | {"client": {"sam_rho": 0.05, "momentum": 0.5}},
}


@pytest.mark.parametrize(
    "name",
    full_except(FEATURES, "carried batches", "faults", "buffered", "gossip", "flower", "fedrep", "quadratic apfl"),
)
def test_stopping_early_equals_planning_fewer_steps(name, tmp_path):
    steps = np.array([1, 2, 4, 4, 2, 1])
    gradients = steps * (2 if name.endswith(("sam", "ditto", "apfl")) else 1) + (3 if name == "fedrep" else 0)
    devices = {"steps_per_s": (gradients + 0.5).tolist(), "up_bytes_per_s": 1e12, "down_bytes_per_s": 1e12}
    scenario = BASE | FEATURES[name] | {"client": BASE["client"] | FEATURES[name].get("client", {})}
    groups = {f"g{k}": {"clients": np.flatnonzero(steps == k).tolist(), "client": {"local_steps": k}} for k in (1, 2)}
    planned = run_file(tmp_path, scenario | {"devices": devices | {"deadline_s": 1}, "groups": groups | {"rest": {}}})
    stopped = run_file(tmp_path, scenario | {"devices": devices | PARTIAL})
    # The two runs may put other clients into one lane.
    np.testing.assert_allclose(flatten(read_global_model(stopped)), flatten(read_global_model(planned)), atol=1e-6)
    assert read_metric(stopped, "virtual_s") == pytest.approx(read_metric(planned, "virtual_s"))
    if "personal" in scenario:
        np.testing.assert_allclose(read_client_models(stopped), read_client_models(planned), atol=1e-6)


def test_an_interrupted_epoch_is_carried_on():
    work, ids = LocalTrainingConfig(local_epochs=1, batch_size=4, carry_batches=True), np.array([3])

    def draw(steps):
        batches = draw_batches(work, 0, 1, ids, np.array([10]), completed_steps=np.array([steps]))
        return [row[:n].tolist() for row, n in zip(batches.positions[0], batches.batch_sizes.sizes[0], strict=True)]

    assert draw(2) == (draw(0) + draw(3))[2:5]


def test_a_saved_schedule_of_arrivals_keeps_the_steps(tmp_path):
    scenario, path = CASES["buffered"], tmp_path / "arrivals.npz"
    write_arrival_schedule(path, build_experiment(from_dict(scenario)).arrival_schedule, 4)
    replayed = run_file(tmp_path, scenario | {"server": {"kind": "buffered", "file": str(path)}})
    assert_equal_bits(replayed, run_file(tmp_path, scenario))


@pytest.mark.parametrize("rule", ["fedavg", "fednova"])
def test_fedavg_has_the_bias_that_the_paper_of_fednova_derives(rule, tmp_path):
    """Wang et al. 2020, Lemma 1: for a small rate, FedAvg weights each client's optimum by its steps."""
    lr, steps, centers = 0.001, np.array([1, 1, 1, 1, 10, 10]), np.arange(6)
    groups = {"slow": {"clients": [0, 1, 2, 3]}, "fast": {"client": {"local_steps": 10}}}
    # The server's rate shortens the run, and does not move the limit.
    settings = {"rounds": 12, "participation": "full", "strategy": {"name": rule, "server_lr": 200}}
    run = run_file(tmp_path, BASE | QUADRATIC | settings | {"groups": groups, "client": {"local_steps": 1, "lr": lr}})
    (limit,) = flatten(read_global_model(run))
    progress = 1 - (1 - lr) ** steps
    assert limit == pytest.approx(np.average(centers, weights=progress if rule == "fedavg" else progress / steps))
    assert limit == pytest.approx(np.average(centers, weights=steps if rule == "fedavg" else None), abs=0.005)


@pytest.mark.parametrize("devices", [None, DEVICES], ids=["unequal", "partial"])
def test_epsilon_counts_the_steps_that_were_taken(devices, tmp_path):
    scenario = CASES["dp_sgd"] | {"devices": devices}
    experiment = build_experiment(from_dict(scenario))
    plans = [plan_round(experiment, round, 1)[0] for round in range(1, 5)]
    steps = np.array([sum(len(plan.get(client, ())) for plan in plans) for client in range(6)], float)
    epsilons = Mechanisms(64 / experiment.data.num_examples, np.ones(6)).compute_epsilons(steps, 1e-5)
    reported = run_file(tmp_path, scenario).summary["privacy"]
    assert (reported["epsilon"], reported["epsilon_mean"]) == pytest.approx((epsilons.max(), epsilons.mean()))


@pytest.mark.full
def test_automatic_noise_spends_the_budget_on_the_steps_that_fit(tmp_path):
    privacy = CASES["dp_sgd"]["privacy"] | {"noise": "auto", "budget": 3}
    run = run_file(tmp_path, BASE | {"privacy": privacy, "devices": PARTIAL | {"steps_per_s": 2.5}})
    assert 2.9 < run.summary["privacy"]["epsilon_mean"] <= run.summary["privacy"]["epsilon"] <= 3
