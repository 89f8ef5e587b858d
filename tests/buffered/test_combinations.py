"""The buffered server together with other features: personalization, custom training, failures and studies."""

from __future__ import annotations

import json

import pytest

import fedsim
from fedsim import strategies
from fedsim.cli import main
from fedsim.core import NonFiniteError, Rule
from fedsim.core.config.catalog import create_lazy_catalog
from tests import commands
from tests.buffered.test_reproducibility import ASYNCHRONOUS, DIGITS, read_results
from tests.robust.scenarios import REQUIRED_OPTIONS

pytestmark = pytest.mark.slow

FULL = pytest.mark.full
SMALL = {"data": {"dataset": "digits", "clients": 6}, "client": {"local_steps": 2, "batch_size": 8, "lr": 0.05}}
METHODS = sorted(set(create_lazy_catalog("fedsim.personal", "method")()) - {"fedbn"})


@pytest.mark.parametrize("method", [name if name == "fedper" else pytest.param(name, marks=FULL) for name in METHODS])
def test_personalization_matches_synchronous_run_and_resumes(method, tmp_path):
    scenario = DIGITS | SMALL | {"rounds": 3, "personal": {"method": method}}
    undelayed = {"server": {"kind": "buffered", "buffer": 6, "refill": "step"}}
    expected, found = (fedsim.run(scenario | more, out=tmp_path / str(k)) for k, more in enumerate(({}, undelayed)))
    for key in ("params_sha256", "final"):
        assert found.summary[key] == expected.summary[key]
    delayed = scenario | {"devices": ASYNCHRONOUS["devices"], "server": {"kind": "buffered", "buffer": 3}, "rounds": 6}
    fedsim.run(delayed | {"rounds": 3, "checkpoint": {"every": 3}}, out=tmp_path / "short")
    resumed, whole = fedsim.resume(tmp_path / "short", rounds=6), fedsim.run(delayed, out=tmp_path / "whole")
    assert (read_results(resumed), resumed.summary["final"]) == (read_results(whole), whole.summary["final"])


RULES = [name for name, kind in strategies.get_catalog().items() if issubclass(kind, Rule)]


@FULL
@pytest.mark.parametrize("name", sorted(set(RULES) - {"scaffnew", "fedawe", "fedpbc"}))
def test_every_supported_rule_runs_without_running_mean_drift(name, tmp_path):
    rule = strategies.get_catalog()[name]()
    strategy = {"name": name, **REQUIRED_OPTIONS.get(name, {})} | (
        {"probabilities": "estimated"} if rule.needs_probabilities() else {}
    )
    run = fedsim.run(ASYNCHRONOUS | {"strategy": strategy, "memory": {"audit": 4}}, out=tmp_path / "run")
    assert run.status == "completed"
    assert (run.rounds.query("metric in ('memory_drift', 'control_drift')")["value"] < 1e-5).all()


COUNTING = """
import numpy as np
from fedsim import LocalTrainingResult

class Counting:
    def train(self, module, batches, start, round, rng, state):
        count = (state or 0) + 1
        return LocalTrainingResult(delta=np.full(len(start), count, np.float32), metrics={"loss": count}, state=count)
"""


def test_custom_training_sees_its_state_from_earlier_in_the_same_buffer(tmp_path):
    (tmp_path / "counting.py").write_text(COUNTING)
    server = {"kind": "buffered", "arrivals": [[[0, 0], [0, 0], [0, 0]], [[0, 0]]]}
    scenario = DIGITS | {"rounds": 2, "server": server, "client": {"work": f"{tmp_path}/counting.py:Counting"}}
    assert fedsim.run(scenario, out=tmp_path / "run").rounds.query("metric == 'train_loss'")["value"].tolist() == [2, 4]


def test_job_that_fails_early_is_reported_on_arrival(tmp_path):
    scenario = {
        "name": "overflow",
        "data": {"dataset": "quadratic", "centers": [[0.0], [1e18]], "curvature": [1.0, 1e30]},
        "model": {"name": "point", "init": [1.0]},
        "server": {"kind": "buffered", "arrivals": [[[0, 0]], [[0, 1]], [[1, 0], [0, 2]], [[0, 3]]]},
        "strategy": {"name": "fedasync"},
        "engine": {"kind": "serial", "nodes": 1},
    }
    assert fedsim.run(scenario, rounds=2, out=tmp_path / "before").status == "completed"
    with pytest.raises(NonFiniteError, match="round 3, client 1"):
        fedsim.run(scenario, rounds=4, out=tmp_path / "failed")
    dropped = fedsim.run(scenario, rounds=4, on_client_error="drop", out=tmp_path / "dropped").rounds
    assert dropped.query("metric == 'num_crashed'")["value"].tolist() == [0, 0, 1, 0]
    assert dropped.query("metric == 'staleness_max'")["value"].tolist() == [0] * 4


@pytest.mark.usefixtures("quick_studies")
def test_runs_in_a_study_equal_single_runs_and_verify(tmp_path):
    scenario = ASYNCHRONOUS | {"rounds": 5, "seed": 0}
    entries = ["fedbuff", {"name": "rounds", "strategy": {"name": "fedavg"}, "server": {"kind": "rounds"}}]
    compared = fedsim.compare(scenario | {"compare": entries}, seeds=1, out=tmp_path / "study", parallel=1).entries
    for entry, more in zip(compared, ({"strategy": {"name": "fedbuff"}}, entries[1]), strict=True):
        alone = fedsim.run(scenario | more | {"seed": entry.seed}, out=tmp_path / entry.label)
        assert entry.outcome.summary["params_sha256"] == alone.summary["params_sha256"]
    assert main(["verify", str(tmp_path / "fedbuff")]) == 0


def test_probe_does_not_change_results(tmp_path):
    scenario = ASYNCHRONOUS | {"rounds": 6, "strategy": {"name": "fedasync"}}
    probed = fedsim.run(scenario | {"probe": {"every": 3, "draws": 8}}, out=tmp_path / "probed")
    assert probed.summary["probe"]["this"]["variance"] > 0
    assert read_results(probed) == read_results(fedsim.run(scenario, out=tmp_path / "plain"))


@FULL
@pytest.mark.ray
def test_flower_engine_equals_serial(tmp_path):
    scenario = ASYNCHRONOUS | {"rounds": 6}
    (tmp_path / "flower.json").write_text(json.dumps(scenario | {"engine": {"kind": "flower"}}))
    done = commands.fedsim("run", tmp_path / "flower.json", "--out", tmp_path / "flower")
    assert done.returncode == 0, done.stderr
    summary = json.loads((tmp_path / "flower" / "summary.json").read_text())
    assert summary["params_sha256"] == fedsim.run(scenario, out=tmp_path / "serial").summary["params_sha256"]
