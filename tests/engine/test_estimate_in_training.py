"""In real training, where stored updates follow the cohorts, the free estimate is near the probe's or marked."""

import numpy as np
import pytest

import fedsim
from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.sampling_variance import find_design_doubt
from fedsim.metrics.doubts import REMEMBERED
from fedsim.participation import SamplingDesign, processes
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict
from tests.engine.test_sampling_designs import TOY, describe_process

DIGITS = {
    "name": "trial",
    "rounds": 150,
    "data": {"dataset": "digits", "clients": 40},
    "model": "linear",
    "client": {"local_steps": 5, "batch_size": 32, "lr": 0.1},
    "probe": {"every": 10, "draws": 30, "family": ["mifa"]},
    "evaluate": {"every": 150},
    "engine": {"kind": "serial", "nodes": 1},
}
PARTITIONS = {"similar": "iid", "opposed": {"kind": "dirichlet", "alpha": 0.1}}
RULES = {name: name for name in ("fedavg", "fedvarp", "fedau", "mifa", "scaffold")}
RULES["fedstale"] = {"name": "fedstale", "probabilities": [0.25] * 40}
# A client stays for 20 rounds.
STRETCHES = {
    "markov": {"kind": "markov", "probabilities": 0.25, "activation": 1 / 60},
    "cyclic": {"kind": "cyclic", "probabilities": 0.25, "period": 80},
}
FRESH = ("all_of", "bernoulli", "full", "groups", "uniform")
IN_GATE = {("markov", "fedavg", "opposed"), ("bernoulli", "fedvarp", "opposed")}
CASES = [
    pytest.param(kind, rule, clients, marks=pytest.mark.slow if (kind, rule, clients) in IN_GATE else pytest.mark.full)
    for kind in sorted(processes.get_catalog())
    for rule in RULES
    for clients in PARTITIONS
]


@pytest.mark.parametrize(("kind", "rule", "clients"), CASES)
def test_the_estimate_is_near_the_probe_or_marked(kind, rule, clients, tmp_path):
    scenario = DIGITS | {
        "participation": STRETCHES.get(kind) or describe_process(tmp_path, kind),
        "strategy": RULES[rule],
    }
    is_trusted = kind in FRESH or (kind in STRETCHES and rule == "fedavg")
    rounds = 150 if is_trusted and kind != "full" else 10
    run = fedsim.run(scenario, rounds=rounds, data__partition=PARTITIONS[clients], out=tmp_path / "run")
    assert is_trusted == run.summary["sampling_variance"].keys().isdisjoint({"unreliable", "missing"})
    if is_trusted:
        later = [values for round, values in read_folder(run.folder).values.items() if round > rounds / 3]
        estimate, probed = (
            np.mean([row[name] for row in later if name in row])
            for name in ("sampling_variance", "probe_variance.this")
        )
        # With all clients, both are 0 but for rounding.
        ratio = (estimate + 1e-15) / (probed + 1e-15)
        print(f"ratio {ratio:.2f}: {kind}, {rule}, {clients}")  # noqa: T201
        assert 0.67 < ratio < 1.5


class Coins:
    stretch = 1
    sampling_design = SamplingDesign.independent([0.5] * 12)

    def __init__(self, world):
        self.probabilities = np.full(12, 0.5)

    def cohort(self, round):
        return np.flatnonzero(np.random.default_rng(round // self.stretch).random(12) < 0.5)


class SlowCoins(Coins):
    stretch = 20


CHAIN = {"participation": STRETCHES["markov"]}
MARKS = [
    (CHAIN, False),
    (CHAIN | {"strategy": "fedprox"}, False),
    *((CHAIN | {"strategy": rule}, True) for rule in ("fedvarp", "fedstale", "fedau", "mifa", "scaffold", "fedavgm")),
    (CHAIN | {"strategy": {"name": "fedavg", "normalise": "inverse_probability"}}, True),
    (CHAIN | {"strategy": {"name": "fedavg", "correction": "scaffold"}}, True),
    (CHAIN | {"uplink": {"codec": "sign", "feedback": "ef21"}}, True),
    ({"strategy": "fedvarp", "groups": {"a": {"size": 4}, "b": {"participation": STRETCHES["cyclic"]}}}, True),
    ({"strategy": "fedvarp", "participation": {"kind": f"{__name__}:Coins"}}, False),
    ({"strategy": "fedvarp", "participation": {"kind": f"{__name__}:SlowCoins"}}, True),
]


@pytest.mark.parametrize(("changes", "is_marked"), MARKS)
def test_lasting_cohorts_mark_a_method_that_remembers(changes, is_marked):
    doubt = find_design_doubt(build_experiment(from_dict(TOY | changes | {"rounds": 100}))) or ""
    assert doubt.startswith(REMEMBERED) if is_marked else not doubt
    assert ("`probe: {every: 5}`" in doubt) == (is_marked and "uplink" not in changes)
