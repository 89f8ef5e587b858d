"""The global model and every client's model are bitwise identical on all engines, and after a kill and a resume."""

import json

import numpy as np
import pytest

import fedsim
from fedsim.cli import main
from tests import commands
from tests.clients.fakes import full_except
from tests.faults.victim import run_with_kills
from tests.personal.scenarios import METHODS, NORMALIZED, assert_identical_models, digits, ref, run_file

pytestmark = pytest.mark.slow

RANDOM = {"participation": {"kind": "bernoulli", "probabilities": 0.6}, "strategy": {"name": "fedstale"}, "rounds": 5}
CASES = {
    "ditto with a private head": digits({"method": "ditto", "private": ["head"]}, model=NORMALIZED, **RANDOM),
    "local in every round": digits({"method": "local", "every_round": True}, **RANDOM),
    "local as a reference": digits({"method": "local", "reference": True}, model=NORMALIZED, **RANDOM),
    "custom": digits(ref("Average"), **RANDOM),
    **{method: digits(method, **RANDOM) for method in METHODS},
}


def on_engine(scenario, engine):
    return scenario | {"engine": {"nodes": 2, **engine}}


@pytest.mark.parametrize("name", full_except(CASES, "local in every round"))
def test_worker_processes_equal_the_serial_engine(name, tmp_path, quick_hosts):
    hosted = run_file(tmp_path, on_engine(CASES[name], {"kind": "processes", "hosts": 2}))
    assert_identical_models(hosted, run_file(tmp_path, CASES[name]))


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_ray_equals_the_serial_engine(name, tmp_path, cluster):
    hosted = run_file(tmp_path, on_engine(CASES[name], {"kind": "ray", "hosts": 2, "address": cluster}))
    assert_identical_models(hosted, run_file(tmp_path, CASES[name]))


@pytest.mark.faults
@pytest.mark.parametrize(
    "tiers",
    [{"fedper": "disk"}, pytest.param({"ditto with a private head": "ram", "apfl": "ram"}, marks=pytest.mark.full)],
)
def test_a_killed_run_resumes_with_the_same_client_models(tiers, tmp_path):
    scenarios = [CASES[name] | {"checkpoint": {"every": 2}, "memory": {"tier": tier}} for name, tier in tiers.items()]
    kills = [("step", 4), ("checkpoint.nodes", 4)]
    for number, scenario in enumerate(scenarios):
        run_with_kills(scenario, tmp_path / f"{number}", kills)
        resumed = fedsim.resume(tmp_path / f"{number}")  # The run has finished, so this only opens it.
        assert_identical_models(resumed, run_file(tmp_path, scenario | {"memory": {"tier": "ram"}}))


@pytest.mark.parametrize("name", full_except(CASES, "pfedme"))
def test_a_finished_run_can_be_extended(name, tmp_path):
    scenario = CASES[name] | {"checkpoint": {"every": 2}}
    extended = fedsim.resume(run_file(tmp_path, scenario | {"rounds": 2}).folder, rounds=5)
    assert_identical_models(extended, run_file(tmp_path, scenario))


def test_verify_compares_the_client_models(tmp_path):
    run = run_file(tmp_path, CASES["local"])
    assert main(["verify", str(run.folder)]) == 0
    records = np.load(run.folder / "clients.npy")
    records["layers.0.bias"][0] += 1
    np.save(run.folder / "clients.npy", records)
    assert main(["verify", str(run.folder)]) != 0


@pytest.mark.ray
@pytest.mark.full
def test_the_flower_engine_equals_the_serial_engine(tmp_path):
    scenario = CASES["ditto with a private head"] | {"rounds": 2}
    (tmp_path / "flower.json").write_text(json.dumps(on_engine(scenario, {"kind": "flower"})))
    done = commands.fedsim("run", tmp_path / "flower.json", "--out", tmp_path / "flower")
    assert done.returncode == 0, done.stderr
    assert_identical_models(fedsim.resume(tmp_path / "flower"), run_file(tmp_path, scenario))
