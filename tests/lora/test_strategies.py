"""LoRA methods with strategies that weight and store updates, against a plain NumPy implementation."""

from itertools import product

import numpy as np
import pytest
from numpy.testing import assert_allclose

from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.lora.runs import LAYOUTS, A, B, all_methods, full_only, one_layer, run, table, tensors, weight
from tests.strategies.test_muon import plain_step

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X, Y, BASE = RNG.normal(size=(3, 6, 7)), RNG.normal(size=(3, 6, 5)), 0.3 * RNG.normal(size=(5, 7))
P = np.array([0.5, 0.8, 0.4])
COHORTS = [[0, 1], [1, 2], [0], [], [0, 1, 2], [0, 2]]
RANK, SCALE, LR, STEPS = 2, 1.5, 0.15, 3


def scenario_of(method, layout="linear", **sections):
    defaults = {
        "rounds": len(COHORTS),
        "client": {"local_steps": STEPS, "lr": LR, "lane": 1},
        "participation": {"kind": "schedule", "cohorts": COHORTS},
    }
    return one_layer(method, BASE, layout, X, Y, rank=RANK, alpha=RANK * SCALE, **defaults | sections)


class Reference:
    """FedStale on the factors, with one memory per factor. `beta=None` is FedAvg."""

    def __init__(self, method, beta, server_lr=1.0, decay=1.0, layout="linear"):
        self.method, self.beta, self.server_lr, self.decay = method, beta, server_lr, decay
        first = run(scenario_of(method, layout, rounds=1, participation={"kind": "schedule", "cohorts": [[]]}))
        self.base, self.b, self.a = BASE, np.zeros((5, RANK)), tensors(first)[A].astype(float)
        self.memory = [np.zeros((3, 5, RANK)), np.zeros((3, RANK, 7))]
        self.round, self.stored_products = 1, np.zeros((3, 5, 7))

    @property
    def trains(self):
        return {"ffa": (1, 0), "rolora": (self.round % 2, 1 - self.round % 2)}.get(self.method, (1, 1))

    def train(self):
        b, a, lr = np.stack([self.b] * 3), np.stack([self.a] * 3), LR * self.decay ** (self.round - 1)
        for _ in range(STEPS):
            gradient = 2 / Y[0].size * ((self.base + SCALE * b @ a) @ X.mT - Y.mT) @ X
            b, a = b - self.trains[0] * lr * SCALE * gradient @ a.mT, a - self.trains[1] * lr * SCALE * b.mT @ gradient
        return b - self.b, a - self.a

    def combine(self, cohort, fresh, stale):
        present = np.isin(range(3), cohort)
        if self.beta is None:
            return self.server_lr * np.tensordot(present / max(1, len(cohort)), fresh, 1)
        weights = present / P / 3
        return self.server_lr * (np.tensordot(weights, fresh, 1) + self.beta * np.tensordot(1 / 3 - weights, stale, 1))

    def next_model(self, cohort, changes):
        b = self.b + self.trains[0] * self.combine(cohort, changes[0], self.memory[0])
        a = self.a + self.trains[1] * self.combine(cohort, changes[1], self.memory[1])
        if self.method != "fedex":
            return self.base, b, a
        fresh = (self.b + changes[0]) @ (self.a + changes[1]) - self.b @ self.a
        stale = self.b @ self.memory[1] + self.memory[0] @ self.a + self.stored_products
        return self.weight + SCALE * (self.combine(cohort, fresh, stale) - b @ a), b, a

    def step(self, cohort):
        changes = self.train()
        self.base, self.b, self.a = self.next_model(cohort, changes)
        for memory, change, trains in zip(self.memory, changes, self.trains, strict=True):
            memory[cohort if trains else []] = change[cohort if trains else []]
            memory *= self.decay
        self.stored_products[cohort] = (changes[0] @ changes[1])[cohort]
        self.stored_products *= self.decay
        self.round += 1

    @property
    def weight(self):
        return self.base + SCALE * self.b @ self.a


def strategy_of(beta, server_lr=1.0):
    options = {"name": "fedavg"} if beta is None else {"name": "fedstale", "beta": beta, "probabilities": P.tolist()}
    return options | {"server_lr": server_lr}


@pytest.mark.parametrize("method", ["fedit", "ffa", "rolora", "fedex"])
@pytest.mark.parametrize(
    ("layout", "beta", "server_lr", "decay"),
    [
        ("conv1d", 0.6, 0.7, 0.8),
        *full_only(("linear", None, 1.0, 1.0), ("conv1d", 0.0, 0.7, 1.0), ("linear", 1.0, 1.0, 1.0)),
    ],
)
def test_a_run_equals_the_reference(method, layout, beta, server_lr, decay):
    scenario = scenario_of(method, layout, strategy=strategy_of(beta, server_lr))
    if beta is not None:
        scenario["memory"] = {"of": "gradient", "audit": 1}
    done, reference = run(scenario, client__lr_decay=decay), Reference(method, beta, server_lr, decay, layout)
    for cohort in COHORTS:
        error = 0.0
        if cohort:
            d_b, d_a = (change[cohort] for change in reference.train())
            b, a = reference.b + d_b, reference.a + d_a
            mean = (b @ a).mean(axis=0)
            error = np.linalg.norm(mean - b.mean(axis=0) @ a.mean(axis=0)) / np.linalg.norm(mean)
        assert table(done).loc[reference.round, "aggregation_error"] == pytest.approx(error, abs=1e-6)
        reference.step(cohort)
    assert_allclose(weight(scenario, tensors(done)), reference.weight, atol=3e-6)
    assert beta is None or table(done)["memory_drift"].max() < 1e-7


@pytest.mark.parametrize("method", ["fedit", *full_only("ffa", "rolora", "fedex")])
def test_the_probe_equals_the_enumeration_of_all_cohorts(method):
    participation = {"kind": "bernoulli", "probabilities": P.tolist()}
    probe = {"every": 4, "draws": 400, "betas": [0.6]}
    scenario = scenario_of(method, rounds=4, strategy=strategy_of(0.6, 0.7), participation=participation, probe=probe)
    process = build_experiment(from_dict(scenario)).process
    cohorts = [process.cohort(round).tolist() for round in (1, 2, 3)]
    reference = Reference(method, 0.6, 0.7)
    for cohort in cohorts:
        reference.step(cohort)
    changes, masks = reference.train(), np.array([*product([False, True], repeat=3)])
    models = [reference.next_model(np.flatnonzero(mask), changes) for mask in masks]
    moves = np.array([base + SCALE * b @ a - reference.weight for base, b, a in models]) / 0.7
    reference.beta = None
    base, b, a = reference.next_model([0, 1, 2], changes)
    chances = np.where(masks, P, 1 - P).prod(axis=1)
    mean, target = np.tensordot(chances, moves, 1), (base + SCALE * b @ a - reference.weight) / 0.7
    bias2, variance = ((mean - target) ** 2).sum(), chances @ ((moves - mean) ** 2).sum(axis=(1, 2))

    found = run(scenario).summary["probe"]["this"]
    assert found["bias2_exact"] == pytest.approx(bias2, rel=1e-4, abs=1e-20)
    assert (bias2 > 1e-6) == (method == "fedit")
    assert found["factor_bias2"] < 1e-20
    assert found["variance_exact"] == pytest.approx(variance, rel=1e-4)
    assert found["variance"] == pytest.approx(variance, abs=4 * found["error"])


def test_clients_download_the_changes_of_the_base_that_they_missed():
    # A change of rank q costs (5 + 7) q numbers, and the dense matrix 35. Two clients change it by rank 1.
    scenario = scenario_of("fedex", participation={"kind": "schedule", "cohorts": [[0, 1], [0, 1], [0], [0, 1], [2]]})
    rounds = table(run(scenario, rounds=5, model__lora__rank=1))
    assert (rounds["bytes_up"] / 4).tolist() == [24, 24, 12, 24, 12]
    assert ((rounds["bytes_down"] - rounds["bytes_up"]) / 4).tolist() == [0, 12 + 12, 12, 0 + 12, 35]


@pytest.mark.parametrize("uplink", [None, {"codec": "float16", "feedback": "ef14"}])
def test_rolora_sends_one_factor_per_round(uplink):
    rounds = table(run(scenario_of("rolora", rounds=2, uplink=uplink)))
    assert rounds["bytes_up"].tolist() == [2 * entries * (2 if uplink else 4) for entries in (5 * RANK, 7 * RANK)]


@pytest.mark.full
@pytest.mark.parametrize(
    "sections",
    [
        {"strategy": {"name": "fedadam", "server_lr": 0.01, "server_weight_decay": 0.1}},
        {"strategy": {"name": "fedavg_muon"}},
        {"strategy": {"name": "fedavg", "server_optimizer": {"kind": "fixed_muon"}}},
        {"strategy": {"name": "mifa"}, "memory": {"dtype": "int8", "audit": 1}},
        {"strategy": {"name": "scaffold"}, "memory": {"audit": 1}},
        {"strategy": {"name": "fedvarp"}, "memory": {"audit": 1}, "uplink": {"codec": "sign", "feedback": "ef21"}},
        {"strategy": {"name": "fedavg", "server_noise": 1.0}, "client": {"clip_update": 0.1, "weight_decay": 0.1}},
    ],
    ids=["server optimizer", "muon", "fixed muon", "rounded memories", "correction", "compression", "noise"],
)
def test_the_paused_factor_does_not_change(sections):
    runs = [
        run(scenario_of("rolora", **sections), rounds=rounds, participation={"kind": "full"}) for rounds in (2, 3, 4)
    ]
    second, third, fourth = map(tensors, runs)
    assert np.array_equal(second[A], third[A])
    assert np.array_equal(third[B], fourth[B])
    assert not np.array_equal(second[B], third[B])
    assert not np.array_equal(third[A], fourth[A])
    assert (table(runs[2]).filter(like="_drift") < 1e-7).all(axis=None)


def test_muon_takes_each_factor_for_a_matrix_of_its_own():
    def train(**strategy):
        return tensors(run(scenario_of("fedit", rounds=1, strategy={"name": "fedavg", **strategy})))

    start, averaged, found = train(server_lr=0.0), train(), train(server_optimizer={"kind": "muon"})
    for name in (A, B):
        expected = plain_step(averaged[name].astype(float) - start[name], start[name])
        assert_allclose(found[name] - start[name], expected, atol=1e-4 * np.abs(expected).max())


@pytest.mark.parametrize("name", ["mimic", *full_only("fedvarp", "mifa", "fedar")])
def test_rolora_with_memories_is_fedavg_under_full_participation(name):
    scenario = scenario_of("rolora", participation={"kind": "full"})
    expected = weight(scenario, tensors(run(scenario)))
    assert_allclose(weight(scenario, tensors(run(scenario, strategy={"name": name}))), expected, atol=1e-6)


@pytest.mark.full
def test_a_probe_does_not_change_rolora():
    scenario = scenario_of(
        "rolora", strategy={"name": "fedexp"}, participation={"kind": "bernoulli", "probabilities": 0.7}
    )
    probed = run(scenario, probe={"every": 2, "draws": 3})
    assert probed.summary["params_sha256"] == run(scenario).summary["params_sha256"]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_fedex_is_fedit_with_one_client(layout):
    alone = {"participation": {"kind": "uniform", "size": 1}}
    fedit, fedex = (tensors(run(scenario_of(method, layout, **alone))) for method in ("fedit", "fedex"))
    assert not fedex.pop("layer.base_layer.lora_residual").any()
    assert all(np.array_equal(fedit[name], fedex[name]) for name in fedit)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("method", all_methods("fedex"))
def test_round_0_is_the_base_model(method, layout):
    losses = []
    run(scenario_of(method, layout, rounds=1), callbacks=lambda round, metrics: losses.append(metrics["test_loss"]))
    assert losses[0] == pytest.approx(((X[0] @ BASE.T - Y[0]) ** 2).mean(), rel=1e-6)
