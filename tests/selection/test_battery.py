"""Selectors that hold clients back, such as the manual's battery, and `fedsim check` for selectors."""

import json

import numpy as np
import pytest

import fedsim
from fedsim.core import EnvironmentInfo, FedsimError, ScenarioError
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.study.inspection.plugin_checks.conformance import check
from fedsim.study.inspection.verify import verify
from tests import commands
from tests.combinations.cases import change
from tests.docs.test_guides import NAMED_FILE, ROOT
from tests.selection.conftest import CLASSIFIER, PLUGINS, QUADRATIC, SelectedRun

BATTERY = change(
    CLASSIFIER,
    {
        "rounds": 8,
        "participation.select": {"how": "./battery.py:Battery", "size": 10, "recharge": 0.5},
        "checkpoint.every": 4,
        "evaluate.every": 4,
    },
)
FAULTS = {"faults": {"crash": 0.2}, "on_client_error": "drop"}
CASES = {
    "server": {"strategy": {"name": "fedstale", "probabilities": "estimated"}, **FAULTS},
    "gossip": {"strategy": {"name": "gossip", "preset": "churn"}, "devices": {}, **FAULTS},
}
WALK = {"participation": {"kind": "walk", "select": {"how": f"{PLUGINS}:OneChargeAlways", "size": 1}}}


@pytest.fixture(autouse=True)
def _battery(tmp_path):
    files = dict(NAMED_FILE.findall((ROOT / "docs/how-to/client-selection.md").read_text()))
    (tmp_path / "battery.py").write_text(files["battery.py"])


def everyone(name, size=3):
    return {"kind": "full", "select": {"how": f"{PLUGINS}:{name}", "size": size}}


@pytest.mark.parametrize("name", ["OneChargeAlways", "OneChargeAhead"])
def test_each_charge_pays_for_one_update(name, run, caplog):
    assert run(QUADRATIC, {"rounds": 3, "participation": everyone(name)}).cohorts == [[0, 1, 2], [], []]
    assert "never asked" not in caplog.text


@pytest.mark.parametrize(
    ("participation", "warnings"),
    [
        (everyone("OneCharge"), 1),
        (everyone("OneCharge", 2), 0),
        (everyone("Fixed", 2), 0),
        ({"kind": "all_of", "processes": [{"kind": "full"}, everyone("Fixed")]}, 1),
        ({"kind": "full", "select": {"how": "oldest", "size": 3}}, 0),
    ],
)
def test_a_run_warns_if_a_custom_selector_was_never_asked(participation, warnings, run, caplog):
    run(QUADRATIC, {"rounds": 2, "participation": participation})
    assert (
        sum(text.startswith("participation.select") and "never asked" in text for text in caplog.messages) == warnings
    )


def test_an_empty_run_names_the_selector(run):
    assert "participation.select" in run(BATTERY, {"participation.select.capacity": 0.5}).summary["empty"]


@pytest.mark.parametrize("name", CASES)
def test_the_battery_equals_a_plain_loop_and_resumes(name, run):
    whole = run(BATTERY, CASES[name])
    process = Bernoulli(probabilities=tuple(BATTERY["participation"]["probabilities"])).process(EnvironmentInfo(0, 10))
    charge, expected = np.full(10, 2.0), []
    for round in range(1, 9):
        expected.append([client for client in process.cohort(round).tolist() if charge[client] >= 1])
        charge = np.where(np.isin(range(10), expected[-1]), charge - 1, np.minimum(charge + 0.5, 2))
    assert whole.cohorts == expected
    assert sum(map(len, expected)) < sum(whole.read("num_available").values())
    listed = run(BATTERY, CASES[name] | {"participation": {"kind": "schedule", "cohorts": expected}})
    assert whole.find_different_arrays(listed) == []

    resumed = SelectedRun(fedsim.resume(run(BATTERY, CASES[name] | {"rounds": 4}).folder, rounds=8))
    assert (whole.find_differences(resumed), resumed.cohorts) == ([], expected)
    assert verify(resumed.folder).differences == ()


@pytest.mark.slow
@pytest.mark.parametrize("keys", [*CASES.values(), WALK], ids=[*CASES, "walk"])
def test_hosts_equal_the_serial_engine(keys, run, two_hosts):
    assert run(BATTERY, keys).find_differences(run(BATTERY, keys | {"engine": two_hosts | {"nodes": 3}})) == []


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_the_flower_engine_equals_the_serial_engine(name, run, tmp_path):
    keys = CASES[name] | {"checkpoint": None}
    (tmp_path / "flower.json").write_text(json.dumps(change(BATTERY, keys | {"engine.kind": "flower"})))
    done = commands.fedsim("run", tmp_path / "flower.json", "--out", tmp_path / "flower")
    assert done.returncode == 0, done.stderr
    assert run(BATTERY, keys).find_different_arrays(SelectedRun(fedsim.resume(tmp_path / "flower"))) == []


def test_gossip_has_no_losses_for_a_selector(run):
    with pytest.raises(ScenarioError, match=r"participation\.select"):
        run(QUADRATIC, {"strategy.name": "gossip", "participation": everyone("ReportsAlways")})
    with pytest.raises(FedsimError, match=r"selectors\.py:\d+.*ask_losses"):
        run(QUADRATIC, {"strategy.name": "gossip", "participation": everyone("AsksAlways")})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selector", "failed"),
    [
        ("./battery.py:Battery:size=3", ()),
        (f"{PLUGINS}:First", ("choice",)),
        (f"{PLUGINS}:HiddenState", ("repeatable", "engine")),
        *(pytest.param(name, (), marks=pytest.mark.full) for name in ("oldest", "oort", "optimal", "power_of_choice")),
    ],
    ids=lambda value: str(value).rpartition("/")[2],
)
def test_check_takes_a_selector(selector, failed, tmp_path):
    report = check(selector, str(tmp_path))
    assert (report.kind, report.failed) == ("selector", failed)
    assert "does not apply" not in [row.outcome for row in report.rows]
