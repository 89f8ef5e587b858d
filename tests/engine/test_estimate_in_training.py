"""A variance without a mark agrees with the updates that a run applies, and so does the probe's bias."""

from collections import defaultdict
from itertools import product
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.run_sources import read_run_folders
from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.sampling_variance import mark_probe
from fedsim.metrics.doubts import REMEMBERED
from fedsim.participation import SamplingDesign, processes
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict
from tests.engine.test_sampling_designs import TOY, describe_process
from tests.engine.variance_oracle import Server, compute_variance

N = 40
FREE = "sampling_variance"
PROBED = "probe_variance.this"
CENTERS = np.random.default_rng(0).normal(size=(N, 8))
DIGITS = {
    "data": {"dataset": "digits", "clients": N, "partition": {"kind": "dirichlet", "alpha": 0.1}},
    "model": "linear",
    "client": {"local_steps": 2, "batch_size": 32, "lr": 0.2},
}
RULES = {name: {"name": name} for name in ("fedavg", "fedvarp", "fedau", "mifa", "fedstale_recent")}
RULES["fedstale"] = {"name": "fedstale", "probabilities": [0.3] * N}
# A client stays for 10 rounds.
LASTING = {
    "markov": {"kind": "markov", "probabilities": 0.25, "activation": 1 / 30},
    "cyclic": {"kind": "cyclic", "probabilities": 0.25, "period": 40},
    "turns": {"kind": "cyclic", "probabilities": 0.25, "period": 40, "phase": "turns"},
    "outage": {"kind": "outage", "rate": 0.2},
}


def choose(keys, size):
    return keys.argsort(axis=1) < size


# These turn uniform numbers into the cohorts of `describe_process`.
REDRAWS = {
    "full": lambda u: u[0] < 1,
    "bernoulli": lambda u: u[0] < np.linspace(0.15, 0.45, N),
    "uniform": lambda u: choose(u[0], 12),
    "all_of": lambda u: choose(u[0], 14) & (u[1] < 0.8),
    "groups": lambda u: np.hstack([choose(u[0, :, :20], 6), choose(u[0, :, 20:], 6)]),
}
CASES = [(kind, rule) for kind in sorted({*processes.get_catalog(), *LASTING}) for rule in RULES]
TRUSTED = [(kind, rule) for kind, rule in CASES if kind in REDRAWS or (rule == "fedavg" and kind != "turns")]


def in_gate(cases, *chosen):
    return [pytest.param(*case, marks=pytest.mark.slow if case in chosen else pytest.mark.full) for case in cases]


def describe_quadratics(centers, lr):
    return {
        "data": {"dataset": "quadratic", "centers": centers.tolist()},
        "model": {"name": "point", "init": [0.0] * centers.shape[1]},
        "client": {"local_steps": 1, "lr": lr},
    }


def train(folder, kind, rule, task, rounds, seed=0, every=4):
    scenario = task | {
        "name": "trial",
        "participation": LASTING.get(kind) or describe_process(folder, kind),
        "probe": {"every": every, "draws": 12, "family": ["fedvarp"]} if every else None,
        "evaluate": {"every": rounds},
        "engine": {"kind": "serial", "nodes": 1},
    }
    run = fedsim.run(scenario, strategy=rule, rounds=rounds, seed=seed, out=folder / str(seed))
    return RunSet(None, read_run_folders([run.folder]))


def read(runs, metric):
    return runs.read_curves([metric])[runs.runs[0].row.run, metric]


def replay(runs, rule, server):
    """Yield each round's update, while `server` still has the state from before that round."""
    stored = read_folder(Path(runs.runs[0].row.folder))
    for round in range(1, runs.runs[0].row.round + 1):
        cohort = np.isin(np.arange(N), stored.vectors[round]["participants"]).astype(float)
        (update,) = server.compute_updates(cohort[None], **rule)
        assert np.linalg.norm(update) == pytest.approx(stored.values[round].get("update_norm", 0), rel=1e-3)
        yield update
        server.step(cohort, rule)


def redraw(runs, kind, rule, server, measured=None):
    """Return each round's variance over new cohorts, for the run's rule or a `measured` one."""
    random = np.random.default_rng(0)
    cohorts = (REDRAWS[kind](random.random((2, 100, N))).astype(float) for _ in replay(runs, rule, server))
    return np.array([compute_variance(server.compute_updates(drawn, **(measured or rule))) for drawn in cohorts])


def divide(pairs, name):
    # With all clients, both are 0 but for rounding.
    reported, true = np.mean(pairs, axis=0) + 1e-14
    print(f"ratio {reported / true:.2f}: {name}")  # noqa: T201
    return reported / true


@pytest.mark.parametrize(("kind", "rule"), in_gate(TRUSTED, ("bernoulli", "fedstale_recent"), ("markov", "fedavg")))
def test_an_unmarked_variance_is_near_the_oracle(kind, rule, tmp_path):
    is_redrawn = kind in REDRAWS
    # The model trains where cohorts are redrawn, and otherwise all but stands still.
    lr = 0.05 if is_redrawn else 1e-5
    centers = CENTERS + 1
    pairs = defaultdict(list)
    for seed in range(3):
        task = describe_quadratics(centers, lr)
        runs = train(tmp_path, kind, RULES[rule], task, 32 if is_redrawn else 120, seed, 4 if is_redrawn else 5)
        if is_redrawn:
            variances = redraw(runs, kind, RULES[rule], Server(centers, lr))
            family = redraw(runs, kind, RULES[rule], Server(centers, lr), RULES["fedvarp"])
            truths = {FREE: variances, PROBED: variances, "probe_variance.fedvarp": family}
            assert not runs.probed
        else:
            updates = np.array([*replay(runs, RULES[rule], Server(centers, lr))])
            metrics = (FREE, PROBED) if kind in ("markov", "cyclic") else (PROBED,)
            truths = dict.fromkeys(metrics, np.square(updates - updates.mean(axis=0)).sum(axis=1))
        for metric, truth in truths.items():
            assert not runs.find_doubts(metric)
            rounds, values = read(runs, metric)
            pairs[metric].append((values.mean(), truth[rounds - 1].mean()))
    for metric, found in pairs.items():
        assert 0.67 < divide(found, f"{metric}, {kind}, {rule}") < 1.5


@pytest.mark.parametrize(("kind", "rule"), in_gate(TRUSTED, ("trace", "fedavg")))
def test_unmarked_bias_and_variance_add_up_to_the_update_error(kind, rule, tmp_path):
    pairs = []
    for seed in range(3):
        rounds, every = (24, 2) if kind in REDRAWS else (100, 5)
        runs = train(tmp_path, kind, RULES[rule], DIGITS, rounds, seed, every)
        assert not runs.find_doubts("probe_bias2.this")
        bias, variance, error = (read(runs, name)[1] for name in ("probe_bias2.this", PROBED, "probe_update_error"))
        pairs.append((np.mean(bias + variance), error.mean()))
    assert 0.67 < divide(pairs, f"error, {kind}, {rule}") < 1.5


@pytest.mark.parametrize(
    ("kind", "rule"), in_gate(sorted({*CASES} - {*TRUSTED}), ("trace", "fedstale_recent"), ("turns", "fedavg"))
)
def test_all_other_variances_are_marked_or_absent(kind, rule, tmp_path):
    runs = train(tmp_path, kind, RULES[rule], describe_quadratics(CENTERS, 0.05), 4)
    assert "missing" in runs.runs[0].get_summary_section(FREE)
    assert all(runs.find_doubts(metric) for metric in (PROBED, "probe_bias2.this", "probe_variance.fedvarp"))


@pytest.mark.parametrize(
    ("kind", "beta", "max_age", "shared"),
    in_gate(product(("bernoulli", "uniform"), (0.5, 1), (3, 10), (0, 3, 50)), ("bernoulli", 1, 3, 50)),
)
def test_fedstale_recent_is_marked_only_where_agreeing_clients_inflate_its_estimate(
    kind, beta, max_age, shared, tmp_path
):
    rule = {"name": "fedstale_recent", "beta": beta, "max_age": max_age}
    centers = CENTERS + shared
    runs = train(tmp_path, kind, rule, describe_quadratics(centers, 0.005), 150, every=None)
    truth = redraw(runs, kind, rule, Server(centers, 0.005))
    is_marked = bool(runs.find_doubts(FREE))
    ratio = divide([(read(runs, FREE)[1].mean(), truth.mean())], f"{kind}, {rule}, {shared}, marked: {is_marked}")
    assert is_marked or 0.67 < ratio < 1.5
    if shared == 0 or (shared == 3 and beta == 0.5):
        assert not is_marked


@pytest.mark.parametrize("beta", [0, 0.5])
def test_the_bias_of_fedstale_recent_is_that_of_its_applied_weights(beta, tmp_path):
    rule = {"name": "fedstale_recent", "beta": beta, "max_age": 3}
    # Each client pulls along an axis of its own.
    runs = train(tmp_path, "markov", rule, describe_quadratics(np.eye(N), 1e-6), 20, every=None)
    influence = sum(replay(runs, rule, Server(np.eye(N), 1e-6)))
    expected = np.abs(influence / influence.sum() - 1 / N).sum() / 2
    assert read(runs, "objective_tv")[1][-1] == pytest.approx(expected, rel=1e-3)


class Coins:
    stretch = 1
    sampling_design = SamplingDesign.independent([0.5] * 12)

    def __init__(self, world):
        self.probabilities = np.full(12, 0.5)

    def cohort(self, round):
        return np.flatnonzero(np.random.default_rng(round // self.stretch).random(12) < 0.5)


class SlowCoins(Coins):
    stretch = 20


CHAIN = {"participation": LASTING["markov"]}
MARKS = [
    (CHAIN, False),
    (CHAIN | {"strategy": "fedprox"}, False),
    *((CHAIN | {"strategy": rule}, True) for rule in ("fedvarp", "fedstale", "fedau", "mifa", "scaffold", "fedavgm")),
    (CHAIN | {"strategy": {"name": "fedavg", "normalise": "inverse_probability"}}, True),
    (CHAIN | {"strategy": {"name": "fedavg", "correction": "scaffold"}}, True),
    (CHAIN | {"uplink": {"codec": "sign", "feedback": "ef21"}}, True),
    ({"strategy": "fedvarp", "groups": {"a": {"size": 4}, "b": {"participation": LASTING["cyclic"]}}}, True),
    ({"strategy": "fedvarp", "participation": {"kind": f"{__name__}:Coins"}}, False),
    ({"strategy": "fedvarp", "participation": {"kind": f"{__name__}:SlowCoins"}}, True),
]


@pytest.mark.parametrize(("changes", "is_marked"), MARKS)
def test_lasting_cohorts_mark_a_method_that_remembers(changes, is_marked):
    experiment = build_experiment(from_dict(TOY | changes | {"rounds": 100}))
    doubt = experiment.sampling_variance if isinstance(experiment.sampling_variance, str) else ""
    assert bool(mark_probe(experiment, ["this"])) == is_marked
    assert doubt.startswith(REMEMBERED) if is_marked else not doubt
    assert ("`probe: {every: 5}`" in doubt) == (is_marked and "uplink" not in changes)
