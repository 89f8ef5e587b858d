"""The example of a custom strategy: from its file, as an object, and under the conformance checks."""

from __future__ import annotations

from pathlib import Path

import pytest

import fedsim
from fedsim.api import read
from fedsim.core import ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.plugins.reference import load_plugin_from_reference
from fedsim.study.inspection.plugin_checks.conformance import check

FOLDER = Path(__file__).parents[2] / "examples" / "my_strategy"

pytestmark = pytest.mark.slow


@pytest.mark.full
def test_file_reference_and_object_give_identical_results(tmp_path: Path) -> None:
    named = fedsim.run(FOLDER / "scenario.yaml", out=tmp_path / "file")
    rule = load_plugin_from_reference("./rule.py:Fading", str(FOLDER), "fedsim.strategies").target(fade=0.05)
    given = fedsim.run(FOLDER / "scenario.yaml", strategy=rule, out=tmp_path / "object")
    assert named.summary["params_sha256"] == given.summary["params_sha256"]
    assert named.final["test_accuracy"] > 0.7


@pytest.mark.full
def test_example_passes_the_conformance_checks() -> None:
    found = check("./rule.py:Fading:fade=0.05", str(FOLDER))
    assert [row.outcome for row in found.rows].count("holds") > 5
    assert found.failed == ()


def test_a_flower_strategy_is_checked_by_its_name() -> None:
    assert [row.outcome for row in check("FedAdam").rows] == ["holds"] * 5
    with pytest.raises(ScenarioError, match="did you mean 'FedMedian'"):
        check("FedMedia")


def test_custom_flower_strategy_is_pointed_to_flower_app(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("from flwr.serverapp.strategy import FedAvg\n\n\nclass Mine(FedAvg):\n    pass\n")
    with pytest.raises(ScenarioError, match=r"own\.py:4: the class Mine .*`fedsim flower-app"):
        read(FOLDER / "scenario.yaml", {"strategy": f"{tmp_path}/own.py:Mine"})


GROWING = '''
from dataclasses import dataclass

import numpy as np

from fedsim.core import LinearSum, Rule
from fedsim.core.contracts import Dot
from fedsim.optimizers.server import UpdateTransform


@dataclass(frozen=True, kw_only=True)
class Mean(Rule):
    """Average every other time; steps shorten with the visits of who came most, and have momentum in between."""

    linear = False

    def start(self, params, population):
        return {"visits": {}, "momentum": None}

    def ask(self, state, cohort):
        ones = np.ones(len(cohort))
        return {"sum": LinearSum(ones)} if cohort.round % 2 else {"square": Dot(ones)}

    def step(self, state, cohort, sums):
        visits = {**state["visits"], **{c: state["visits"].get(c, 0) + 1 for c in cohort.clients.tolist()}}
        update = sums.get("sum", 0.0) / max(1, len(cohort)) / (1 + max(visits.values(), default=0))
        momentum = update if state["momentum"] is None else 0.5 * state["momentum"] + update
        return {"visits": visits, "momentum": momentum}, momentum


@dataclass(frozen=True, kw_only=True)
class Heavy(UpdateTransform):
    """Momentum that begins with the dtype of the parameters, and goes on with that of the update."""

    def init(self, params):
        return np.zeros_like(params)

    def apply(self, state, update, server):
        state = 0.9 * state + update
        return state, state
'''


def test_a_state_that_changes_its_types_resumes_to_identical_results(project: Path) -> None:
    (project / "growing.py").write_text(GROWING)
    strategy = {"name": "./growing.py:Mean", "server_optimizer": {"kind": "./growing.py:Heavy"}}
    whole = fedsim.run("s.yaml", strategy=strategy, rounds=6, out="whole")
    fedsim.run("s.yaml", strategy=strategy, rounds=4, out="half")
    assert fedsim.resume("half", rounds=6).summary["params_sha256"] == whole.summary["params_sha256"]


FAULTY = (
    GROWING
    + '''

class InPlace(Mean):
    """Counts in the state that it was given."""

    def start(self, params, population):
        return {"rounds": 0}

    def step(self, state, cohort, sums):
        state["rounds"] += 1
        return state, sums["sum"] / state["rounds"]


class OneNumber(Mean):
    """Returns a product, one number, as the update."""

    def ask(self, state, cohort):
        return {"square": Dot(np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        return state, sums["square"]


class Linear(Mean):
    """Has a momentum, and does not say that it is not linear."""

    linear = True

    def start(self, params, population):
        return {"momentum": np.zeros_like(params)}

    def step(self, state, cohort, sums):
        momentum = 0.5 * state["momentum"] + sums["sum"]
        return {"momentum": momentum}, momentum
'''
)


@pytest.mark.parametrize(
    ("rule", "pattern"),
    [
        ("InPlace", "InPlace.*step.*state"),
        ("OneNumber", r"the update must be of shape \(\d+,\) or None, got shape \(1,\)"),
        ("Linear", "linear = False"),
    ],
)
def test_rule_that_violates_the_interface_raises_plugin_error(project: Path, rule: str, pattern: str) -> None:
    (project / "growing.py").write_text(FAULTY)
    with pytest.raises(PluginError, match=pattern):
        fedsim.run("s.yaml", strategy={"name": f"./growing.py:{rule}"}, out="r")
