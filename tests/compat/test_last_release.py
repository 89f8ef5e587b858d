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
from tests.compat.write_files import BASE, MORE_ROUNDS, list_scenarios
from tests.needs import LAST_RELEASE

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow]

ROUNDED = set()
"""The runs whose kernel has changed since, so that they round differently."""

FORMER_DEFAULTS = {}
"""Scenarios, as keys beside `BASE`, that mean something else today."""
UNCHANGED = {
    "fedstale": {"strategy": "fedstale", "engine": {"kind": "serial", "nodes": 1}},
    "muon": {"model": "mlp", "strategy": {"name": "fedstale_recent", "server_optimizer": "muon"}},
    "server-adam": {"strategy": "fedadam", "server": {"average_rounds": 3}},
    "client-adam": {"client": BASE["client"] | {"optimizer": "adam", "clip_norm": 0.5, "lane": 1}},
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


def test_a_run_keeps_its_bits_and_a_changed_default_is_another_experiment(tree):
    scenarios = {name: BASE | {"name": name} | keys for name, keys in (UNCHANGED | FORMER_DEFAULTS).items()}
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
        assert (new.summary["scenario_hash"] == stored["scenario_hash"]) == (name in UNCHANGED), name
        longer = fedsim.resume(new.folder, rounds=resumed["rounds"]).summary
        assert (longer["params_sha256"] == resumed["params_sha256"]) == (name in UNCHANGED), name


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_each_kind_of_frozen_run_resumes_to_the_same_bits(tree, tmp_path):
    run_script(tree, tmp_path, "write_files.py", VERSIONS[-1], "runs")
    for name in list_scenarios(VERSIONS[-1]):
        resume_and_compare(name, MORE_ROUNDS, 1e-4 if name in ROUNDED else 0.0)
