"""A run of the last release resumes to that release's bits.

Frozen files hold another processor's rounding, so the release's own code trains these runs on this machine.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import fedsim
from fedsim.clients import mkl
from tests.compat.freeze import check_out, run_script
from tests.compat.test_stored_runs import VERSIONS, compare_with_release
from tests.compat.write_files import BASE, BUFFERED, MORE_ROUNDS, RUNS
from tests.needs import LAST_RELEASE

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow]

ROUNDED = set()
"""The runs whose kernel has changed since, so that they round differently."""

STEPS = {"local_steps": 2, "batch_size": 8}
DECAY = {"client": STEPS | {"lr_decay": 0.5}}
ABSENT = {"participation": {"kind": "schedule", "cohorts": [[0, 1, 2]] * 54 + [[0, 1, 2, 3]] * 4}}
LATE_CLIENT = ABSENT | {"rounds": 54, "evaluate": {"every": 54}, "checkpoint": {"every": 54}}
ESTIMATED = {"probabilities": "estimated"}
DIVIDING = ESTIMATED | {"normalise": "inverse_probability"}
FORMER_DEFAULTS = {
    "gossip": {"strategy": "gossip"},
    "cutoff-fedstale": LATE_CLIENT | {"strategy": {"name": "fedstale"} | ESTIMATED},
    "decay-fedstale": DECAY | {"strategy": "fedstale"},
    "server-adam": {"strategy": {"name": "fedavg", "server_optimizer": "adam"}},
    "client-adam": {"client": STEPS | {"optimizer": "adam"}},
}
FURTHER_DEFAULTS = {
    "gossip-on-a-graph": {"strategy": {"name": "gossip", "topology": "complete"}},
    "gossip-mean": ABSENT | {"strategy": {"name": "gossip", "preset": "churn"}},
    "cutoff-fedsteer": LATE_CLIENT | {"strategy": {"name": "fedsteer"} | ESTIMATED},
    **{f"cutoff-{name}": LATE_CLIENT | {"strategy": {"name": name} | DIVIDING} for name in ("fedavg", "fedvarp")},
    **{f"decay-{name}": DECAY | {"strategy": name} for name in ("fedsteer", "mimic")},
    **{f"decay-{name}": DECAY | BUFFERED | {"strategy": name} for name in ("ace", "ca2fl", "fedstale_async")},
    **{
        f"server-{kind}": {"strategy": {"name": "fedavg", "server_optimizer": kind}}
        for kind in ("adabelief", "adagrad", "lamb", "yogi")
    },
    **{f"client-{name}": {"client": STEPS | {"optimizer": name}} for name in ("adagrad", "adamw")},
}
TRAIN = """
import json, sys, fedsim
for name, scenario in json.load(sys.stdin).items():
    fedsim.run(scenario, out=f"runs/{name}")
    fedsim.run(scenario, out=f"expected/{name}", rounds=scenario["rounds"] + 4)
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    check_out(LAST_RELEASE, folder)
    return folder


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    mkl.fix_branch()
    monkeypatch.chdir(tmp_path)


def resume_and_compare(name, rounds, tolerance=0.0):
    run = fedsim.resume(Path("runs", name), rounds=rounds)
    assert run.summary["trained_by"][0]["release"] == VERSIONS[-1]
    compare_with_release(VERSIONS[-1], run.folder, Path("expected", name), tolerance)
    return run


@pytest.mark.parametrize("defaults", [FORMER_DEFAULTS, pytest.param(FURTHER_DEFAULTS, marks=pytest.mark.full)])
def test_a_former_default_holds_and_is_another_experiment_than_the_new_one(defaults, tree):
    scenarios = {name: BASE | {"name": name} | keys for name, keys in defaults.items()}
    variables = os.environ | {"PYTHONPATH": str(tree)}
    subprocess.run(
        [sys.executable, "-P", "-c", TRAIN], input=json.dumps(scenarios), text=True, env=variables, check=True
    )
    for name, scenario in scenarios.items():
        stored = fedsim.open_run(f"runs/{name}").summary
        resumed = resume_and_compare(name, scenario["rounds"] + 4).summary
        assert resumed["scenario_hash"] == stored["scenario_hash"], name
        assert resumed["params_sha256"] == fedsim.open_run(f"expected/{name}").summary["params_sha256"], name
        new = fedsim.run(scenario, out=f"new/{name}")
        assert new.summary["scenario_hash"] != stored["scenario_hash"], name
        longer = fedsim.resume(new.folder, rounds=resumed["rounds"]).summary
        assert longer["final"]["test_loss"] != resumed["final"]["test_loss"], name


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_each_kind_of_frozen_run_resumes_to_the_same_bits(tree, tmp_path):
    run_script(tree, tmp_path, "write_files.py", VERSIONS[-1], "runs")
    # Only release 0.1 has the run "stop".
    for name in sorted({name for runs in RUNS.values() for name in runs} - {"stop"}):
        resume_and_compare(name, MORE_ROUNDS, 1e-4 if name in ROUNDED else 0.0)
