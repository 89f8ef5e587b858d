"""FOCUS against its authors' numbers and a plain loop."""

from dataclasses import dataclass

import numpy as np
import pytest

import fedsim
from fedsim.clients.batches import draw_batches
from fedsim.conformance import QuadraticProblem, simulate
from fedsim.core import LinearSum, Rule, ScenarioError, TrainingAdjustments
from fedsim.engine.experiment import build_experiment
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict
from fedsim.strategies.focus import Focus
from fedsim.study.inspection.plugin_checks.conformance import check
from tests.strategies.test_fedstale_recent import draw_cohorts
from tests.strategies.through_yaml import run_trajectory

COHORTS = [[0, 1], [0, 2], [0, 1], [0], [0, 1, 2], [1], [2], [0, 2]]
AUTHORS = [3.60275, 3.4000044, 3.2113160, 3.0320373, 2.9861190, 2.9566189, 2.9490208, 2.9508238]
"""From the classes of BichengYing/FedASL, commit 72ea664."""
EXAMPLE = f"""
name: example
data: {{dataset: quadratic, centers: [[0.0], [2.0], [6.0]], curvature: [1.0, 3.0, 2.0]}}
model: {{name: point, init: [4.0]}}
client: {{local_steps: 3, lr: 0.05}}
participation: {{kind: schedule, cohorts: {COHORTS}}}
strategy: focus
"""
CENTERS = np.random.default_rng(0).normal(size=(4, 4)) + 2
CURVATURE = np.array([1.0, 3.0, 2.0, 0.5])
QUADRATICS = {
    "name": "quadratics",
    "rounds": 250,
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist(), "curvature": CURVATURE.tolist()},
    "model": {"name": "point", "init": [0.0] * 4},
    "client": {"local_steps": 3, "lr": 0.02},
    "participation": {"kind": "bernoulli", "probabilities": [0.9, 0.2, 0.4, 0.7]},
    "strategy": {"name": "focus"},
    "evaluate": {"every": 1000},
}
NETWORK = {
    "name": "network",
    "rounds": 5,
    "data": {"dataset": "synthetic", "clients": 6, "examples": 20},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.02},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": {"name": "focus"},
}


def read_params(run):
    with np.load(run.folder / "params.npz") as params:
        return np.concatenate([array.ravel() for array in params.values()])


def run_plain_loop(cohorts, list_gradients, x, rate, weights, on_empty):
    """`list_gradients(t, i)` gives one function for each local step."""
    h = np.zeros((len(weights), len(x)))
    y = np.zeros(len(x))
    for t, cohort in enumerate(cohorts, start=1):
        for i in cohort:
            z = x
            for gradient in list_gradients(t, i):
                g = gradient(z)
                z = z - rate(t) * (g - h[i])
            y = y + weights[i] * (g - h[i])
            h[i] = g
        if cohort or on_empty == "apply":
            x = x - rate(t) * y
    return x


def test_it_gives_the_authors_numbers(tmp_path):
    assert run_trajectory(EXAMPLE, 8, tmp_path) == pytest.approx(AUTHORS, abs=1e-6)


@pytest.mark.parametrize(
    ("seed", "client", "options"),
    [
        (0, {"kernel": "native"}, {}),
        (1, {"kernel": "torch", "lane": 8}, {"on_empty": "apply"}),
        (2, {"kernel": "torch", "lane": 1, "weight_decay": 0.3}, {"weights": "examples"}),
    ],
)
def test_a_run_with_epochs_and_failures_equals_a_plain_loop(seed, client, options, tmp_path):
    generator = np.random.default_rng(seed)
    sizes = np.array([4, 8, 12, 4, 8, 12, 9, 3])
    owner = np.repeat(np.arange(8), sizes)
    x = generator.normal(size=(len(owner), 2)).astype(np.float32)
    y = (owner + generator.normal(size=len(owner))).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=y, client=owner, x_test=x + 1, y_test=y)
    invited = [*draw_cohorts(generator, 8, 17), *[[*range(8)]] * 3]
    scenario = {
        "name": "loop",
        "seed": seed,
        "rounds": 20,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}},
        "model": {"name": "linear-regression"},
        "client": {"local_epochs": 1, "batch_size": 4, "lr": 0.02, "lr_decay": 0.9, **client},
        "participation": {"kind": "schedule", "cohorts": invited},
        "faults": {"nan": 0.2},
        "on_client_error": "drop",
        "strategy": {"name": "focus", **options},
        "engine": {"kind": "serial", "nodes": 1},
    }
    run = fedsim.run(scenario, out=tmp_path / "run")
    vectors = read_folder(run.folder).vectors
    replied = [vectors[t]["participants"].tolist() for t in range(1, 21)]
    assert replied != invited
    assert [] in replied
    experiment = build_experiment(from_dict(scenario))

    def list_gradients(t, i):
        batches = draw_batches(experiment.scenario.client, seed, t, np.array([i]), sizes[[i]])
        for positions, size in zip(batches.positions[0], batches.batch_sizes.sizes[0], strict=True):
            examples = experiment.data.rows(np.array([i]), positions[None, :size])
            rows = np.column_stack([examples.x[0], np.ones(size)])
            targets = examples.y[0].ravel()
            yield lambda z, a=rows, b=targets: 2 * a.T @ (a @ z - b) / len(a) + client.get("weight_decay", 0) * z

    weights = sizes / sizes.mean() if "weights" in options else np.ones(8)
    start = experiment.trainer.create_initial_model()
    on_empty = options.get("on_empty", "skip")
    expected = run_plain_loop(replied, list_gradients, start, lambda t: 0.02 * 0.9 ** (t - 1), weights, on_empty)
    assert read_params(run) == pytest.approx(expected, abs=1e-5)


def test_with_one_step_it_is_mifa_at_a_server_rate_of_n(tmp_path):
    mifa = {"name": "mifa", "server_lr": 6, "on_empty": "skip"}
    one, other = (
        read_params(fedsim.run(NETWORK, client__local_steps=1, strategy=rule, out=tmp_path / str(k)))
        for k, rule in enumerate(("focus", mifa))
    )
    assert one == pytest.approx(other, abs=1e-6)


@pytest.mark.slow
def test_it_reaches_the_optimum_where_fedavg_keeps_its_bias(tmp_path):
    optimum = CURVATURE @ CENTERS / CURVATURE.sum()
    cases = {
        "focus": {},
        "compressed": {"uplink": {"codec": "topk", "k": 0.5, "feedback": "ef21"}},
        "fedavg": {"strategy": {"name": "fedavg"}},
    }
    errors = {
        name: np.abs(read_params(fedsim.run(QUADRATICS | more, out=tmp_path / name)) - optimum).max()
        for name, more in cases.items()
    }
    # The model stops once a step is less than half of float32's spacing, and a step is 0.13 times the error.
    assert max(errors["focus"], errors["compressed"]) < 4 * np.spacing(np.float32(optimum.max()))
    assert errors["fedavg"] > 0.1


def test_a_resumed_run_with_compression_is_bitwise_identical(tmp_path):
    scenario = NETWORK | {"uplink": {"codec": "topk", "k": 0.5, "feedback": "ef14"}, "checkpoint": {"every": 3}}
    resumed = fedsim.resume(fedsim.run(scenario, rounds=3, out=tmp_path / "short").folder, rounds=5)
    assert resumed.summary["params_sha256"] == fedsim.run(scenario, out=tmp_path / "whole").summary["params_sha256"]


def test_private_layers_keep_their_training(tmp_path):
    scenario = NETWORK | {"rounds": 1, "personal": {"method": "fedper"}, "participation": {"kind": "full"}}
    focus, fedavg = (
        np.load(fedsim.run(scenario, strategy=name, out=tmp_path / name).folder / "clients.npy")
        for name in ("focus", "fedavg")
    )
    assert focus["layers.1.weight"] == pytest.approx(fedavg["layers.1.weight"], abs=1e-6)


def test_the_variance_is_estimated_from_the_gradients_that_are_sent(tmp_path):
    # For independent clients, the estimate of Horvitz and Thompson is sum_S (1 - p_i) ||lr (g_i - h_i)||^2.
    run = fedsim.run(QUADRATICS | {"rounds": 6}, out=tmp_path / "r")
    vectors = read_folder(run.folder).vectors
    cohorts = [vectors[t]["participants"].tolist() for t in range(1, 7)]
    p = np.array(QUADRATICS["participation"]["probabilities"])
    states = [*simulate(Focus(), QuadraticProblem(CENTERS, CURVATURE, steps=3, lr=0.02, start=0.0), cohorts)]
    changes = np.diff([state.memories["delta"] for state in states], axis=0)
    estimates = run.rounds.query("metric == 'sampling_variance'")["value"]
    assert estimates.tolist() == pytest.approx(np.square(changes).sum(axis=2) @ (1 - p), rel=1e-4)


def test_the_variance_is_missing_if_rounds_are_linked(tmp_path):
    linked = {"kind": "markov", "probabilities": 0.7, "activation": 0.1}
    run = fedsim.run(QUADRATICS | {"rounds": 10, "participation": linked}, out=tmp_path / "run")
    assert "missing" in run.summary["sampling_variance"]


def test_unequal_steps_do_not_count_as_weight(tmp_path):
    groups = {"fast": {"clients": [0], "client": {"local_steps": 9}}, "rest": {}}
    scenario = QUADRATICS | {"rounds": 3, "participation": {"kind": "full"}, "groups": groups}
    rounds = fedsim.run(scenario, out=tmp_path / "run").rounds
    assert rounds.query("metric == 'objective_tv'")["value"].iloc[-1] == pytest.approx(0, abs=1e-12)


@pytest.mark.parametrize(
    ("more", "key"),
    [
        ({"client": {"momentum": 0.9}}, "strategy.name"),
        ({"client": {"optimizer": "adam"}}, "strategy.name"),
        ({"client": {"clip_norm": 1.0}}, "strategy.name"),
        ({"client": {"schedule": {"kind": "step", "every": 1, "factor": 0.5, "by": "step"}}}, "strategy.name"),
        ({"personal": {"method": "pfedme"}}, "strategy.name"),
        ({"strategy": {"name": "focus", "correction": {"name": "scaffold"}}}, "strategy.correction"),
        ({"strategy": {"name": "fedavg"}, "probe": {"every": 1, "family": [{"name": "focus"}]}}, "probe.family"),
    ],
)
def test_settings_that_change_the_steps_are_rejected(more, key):
    with pytest.raises(ScenarioError, match=key):
        from_dict(NETWORK | more)


@dataclass(frozen=True, kw_only=True)
class Reporting(Rule):
    """FOCUS as a plugin that reports its last gradient, and replaces its update."""

    stores_updates = True
    stored_vectors = ("h",)

    def before_training(self, lane):
        return TrainingAdjustments(shift=-lane.stored["h"])

    def adjust_gradient(self, step, gradient):
        if step.is_last:
            step.report("last", gradient)
        return gradient

    def after_training(self, lane, trained):
        return {"h": trained.reports["last"], "delta": -lane.lr * trained.reports["last"]}

    def start(self, params, population):
        return population

    def ask(self, state, cohort):
        ones = np.ones(state.num_clients)
        return {"y": LinearSum(ones, ones, over="all memories")}

    def step(self, state, cohort, sums):
        return state, sums["y"] if len(cohort) else None


@dataclass(frozen=True, kw_only=True)
class NotLinear(Reporting):
    def step(self, state, cohort, sums):
        return state, np.tanh(sums["y"])


@pytest.mark.parametrize("rule", [Focus(), Reporting()])
def test_the_conformance_simulator_runs_gradient_hooks(rule):
    problem = QuadraticProblem(np.array([[0.0], [2.0], [6.0]]), np.array([1.0, 3.0, 2.0]), 3, 0.05, 4.0, None)
    assert [state.params.item() for state in simulate(rule, problem, COHORTS)][1:] == pytest.approx(AUTHORS, abs=1e-6)


def test_a_rule_may_replace_its_update(tmp_path):
    text = EXAMPLE.replace("strategy: focus", f"strategy: {{name: '{__name__}:Reporting'}}")
    assert run_trajectory(text, 8, tmp_path) == pytest.approx(AUTHORS, abs=1e-6)


@pytest.mark.slow
def test_check_tests_a_rule_that_needs_reports():
    def list_outcomes(name):
        return {row.law: row.outcome for row in check(name).rows}

    assert list_outcomes("focus") == list_outcomes("mifa")
    outcomes = list_outcomes(f"{__name__}:Reporting")
    assert {outcomes[law] for law in ("repeatable", "pure", "resumes", "linear", "names", "scale")} == {"holds"}
    assert "linear" in check(f"{__name__}:NotLinear").failed
