"""Two clients with quadratic objectives: traces calculated by hand, and the bias that their speeds cause."""

from __future__ import annotations

import pytest

import fedsim
from fedsim.core.errors import FedsimError
from tests.engine.matrix import full_except
from tests.strategies.through_yaml import run_trajectory

TWO = """
name: two
data: {dataset: quadratic, centers: [[0.0], [4.0]], curvature: [1.0, 3.0]}
model: {name: point, init: [1.0]}
client: {local_steps: 2, lr: 0.1}
engine: {kind: serial}
"""
LISTED = "server: {kind: buffered, buffer: 1, arrivals: [[[0, 0]], [[0, 1]], [[1, 0]], [[0, 2]]]}"
TIMED = "server: {kind: buffered, buffer: 1, concurrency: 2}\ndevices: {steps_per_s: [2.0, 0.8]}"
TRACES = {
    "{name: fedbuff, staleness: constant}": [0.81, 0.6561, 2.1861, 2.061441],
    "{name: fedbuff, staleness: {kind: polynomial, exponent: 0.5}}": [0.81, 0.6561, 1.53944591, 1.45129869],
    "{name: fedbuff, staleness: {kind: hinge, a: 3, b: 1}}": [0.81, 0.6561, 1.0386, 0.913941],
    "{name: fedasync, mixing: 0.5}": [0.905, 0.819025, 1.31294094, 1.08329716],
    "{name: ca2fl}": [0.81, 0.7511, 2.20415, 2.903391],
    "{name: ace}": [0.905, 0.819025, 1.49805, 2.18524263],
}


def trace(text, rounds, folder):
    """Return the model after each step of one run. It stays positive, so its norm is its value."""
    (folder / "two.yaml").write_text(f"{text}\nrounds: {rounds}\n")
    return fedsim.run(folder / "two.yaml", out=folder / "run").rounds.query("metric == 'params_norm'")["value"].tolist()


@pytest.mark.parametrize("server", [LISTED, TIMED], ids=["listed", "timed"])
@pytest.mark.parametrize("strategy", TRACES)
@pytest.mark.slow
def test_model_matches_hand_calculation(strategy, server, tmp_path):
    assert trace(f"{TWO}{server}\nstrategy: {strategy}", 4, tmp_path) == pytest.approx(TRACES[strategy], abs=1e-6)


def test_shorter_runs_end_on_the_same_trace(tmp_path):
    found = run_trajectory(f"{TWO}{TIMED}\nstrategy: {{name: ca2fl}}", 4, tmp_path)
    assert found == pytest.approx(TRACES["{name: ca2fl}"], abs=1e-6)


@pytest.mark.parametrize(
    ("over", "expected"),
    [
        ("all", [0.81, 2.3419, 2.542235, 2.70450635, 2.77792913]),
        ("seen", [0.81, 2.2469, 2.480485, 2.66968885, 2.75529775]),
    ],
)
def test_ca2fl_without_delay(over, expected, tmp_path):
    arrivals = [
        [[client, version] for client in cohort] for version, cohort in enumerate([[0], [1], [0, 1], [0], [0, 1]])
    ]
    text = f"{TWO}server: {{kind: buffered, arrivals: {arrivals}}}\nstrategy: {{name: ca2fl, mean_over: {over}}}"
    assert trace(text, 5, tmp_path) == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize("lane", [1, "auto"])
def test_client_twice_in_buffer_updates_its_memory_in_between(lane, tmp_path):
    server = "server: {kind: buffered, buffer: 2, arrivals: [[[0, 0], [1, 0]], [[0, 0], [0, 1]], [[0, 2], [1, 2]]]}"
    x1 = 1 + (-0.19 + 1.53) / 2
    x2 = x1 + (-0.19 + 1.53) / 2 + ((-0.19 + 0.19) + (-0.19 * x1 + 0.19)) / 2
    x3 = x2 + (-0.19 * x2 + 0.51 * (4 - x2)) / 2
    text = TWO.replace("lr: 0.1", f"lr: 0.1, lane: {lane}") + server + "\nstrategy: {name: ca2fl}"
    assert trace(text, 3, tmp_path) == pytest.approx([x1, x2, x3], abs=1e-6)


def test_job_uses_learning_rate_at_dispatch(tmp_path):
    text = TWO.replace("local_steps: 2, lr: 0.1", "local_steps: 1, lr: 0.1, lr_decay: 0.5") + LISTED
    x2 = 0.9 - 0.05 * 0.9
    x3 = x2 + 0.1 * 3 * (4 - 1)
    found = trace(f"{text}\nstrategy: {{name: fedbuff, staleness: constant}}", 4, tmp_path)
    assert found == pytest.approx([0.9, x2, x3, x3 - 0.025 * x2], abs=1e-6)


def test_max_staleness_drops_a_listed_update(tmp_path):
    text = TWO + LISTED.replace("buffer: 1", "max_staleness: 1") + "\nstrategy: {name: fedbuff, staleness: constant}"
    assert trace(text, 4, tmp_path) == pytest.approx([0.81, 0.6561, 0.6561, 0.531441], abs=1e-6)


BY_SPEED = {
    "name": "speed",
    "data": {"dataset": "quadratic", "centers": [[0.0], [4.0]], "curvature": [1.0, 3.0]},
    "model": {"name": "point", "init": [1.0]},
    "devices": {"steps_per_s": [1.0, 1 / 3]},
    "server": {"kind": "buffered", "buffer": 1, "concurrency": 2},
    "engine": {"kind": "serial", "nodes": 1},
    "evaluate": {"every": 100_000},
}
FINAL_MODELS = [
    ({"name": "fedbuff", "staleness": "constant"}, 2.00),
    ({"name": "fedbuff"}, 1.43),
    ({"name": "ca2fl"}, 3.00),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lr", "rounds", "error"), [(0.01, 600, 0.05), pytest.param(0.001, 8000, 0.01, marks=pytest.mark.full)]
)
@pytest.mark.parametrize(("strategy", "end"), full_except(FINAL_MODELS, 1))
def test_unequal_speeds_bias_the_final_model(strategy, end, lr, rounds, error, tmp_path):
    client = {"local_steps": 1, "lr": lr}
    run = fedsim.run(BY_SPEED | {"strategy": strategy, "client": client, "rounds": rounds}, out=tmp_path / "run")
    assert run.rounds.query("metric == 'params_norm'")["value"].tail(4).mean() == pytest.approx(end, abs=error)


@pytest.mark.slow
def test_probe_measures_bias_and_variance_of_unequal_speeds(tmp_path):
    """The model stays at 1, where the updates are -0.1 and 0.9. Three of four buffers hold the first."""
    strategy = {"name": "fedbuff", "staleness": "constant", "server_lr": 0.0}
    settings = {"strategy": strategy, "client": {"local_steps": 1, "lr": 0.1}, "probe": {"every": 10, "draws": 400}}
    probe = fedsim.run(BY_SPEED | settings | {"rounds": 10}, out=tmp_path / "run").summary["probe"]
    variance = 0.75 * 0.25 * 400 / 399
    assert probe["this"]["variance"] == pytest.approx(variance, rel=1e-5)
    assert probe["this"]["bias2"] == pytest.approx((0.15 - 0.4) ** 2 - variance / 400, rel=1e-5)
    assert probe["fedbuff"]["bias2"] > probe["this"]["bias2"]  # Discounting makes the bias larger.
    for unbiased in ("ca2fl", "ace"):
        assert probe[unbiased]["bias2"] + probe[unbiased]["variance"] < 1e-12


@pytest.mark.parametrize(
    "source",
    [
        "def Weight(tau, power: float = 1.0):\n    return (1 + tau) ** -power\n",
        "from dataclasses import dataclass\nfrom fedsim.strategies.staleness import StalenessWeight\n"
        "@dataclass(frozen=True, kw_only=True)\nclass Weight(StalenessWeight):\n    power: float = 1.0\n"
        "    def compute(self, staleness):\n        return (1.0 + staleness) ** -self.power\n",
    ],
    ids=["function", "class"],
)
def test_plugin_can_define_staleness_weight(source, tmp_path):
    (tmp_path / "weight.py").write_text(source)
    text = f"{TWO}{LISTED}\nstrategy: {{name: fedbuff, staleness: {{kind: './weight.py:Weight', power: 0.5}}}}"
    assert trace(text, 4, tmp_path) == pytest.approx([0.81, 0.6561, 1.53944591, 1.45129869], abs=1e-6)


@pytest.mark.parametrize("result", ["float('nan')", "-1.0", "'one'", "[1, 2]", "1 / 0"])
def test_invalid_staleness_weight_is_reported_with_plugin_file(result, tmp_path):
    (tmp_path / "weight.py").write_text(f"def weigh(tau):\n    return {result}\n")
    with pytest.raises(FedsimError, match=r"weight\.py"):
        trace(f"{TWO}{LISTED}\nstrategy: {{name: fedbuff, staleness: './weight.py:weigh'}}", 1, tmp_path)


def test_probe_measures_staleness_error(tmp_path):
    """In step 3, client 1 arrives from the model 1, and the current model is 0.6561."""
    (tmp_path / "two.yaml").write_text(
        f"{TWO}{LISTED}\nrounds: 3\nprobe: {{every: 1, draws: 4}}\nstrategy: {{name: fedbuff}}"
    )
    delays = fedsim.run(tmp_path / "two.yaml", out=tmp_path / "run").rounds.query("metric == 'probe_delay'")["value"]
    assert delays.tolist() == pytest.approx([0, 0, (0.51 * (1 - 0.6561)) ** 2], abs=1e-6)
