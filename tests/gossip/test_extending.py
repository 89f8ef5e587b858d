"""Faulty functions for `average` and `topology`, `fedsim check` on both, and overrides that no round calls."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.scenario import from_dict
from fedsim.scenario.checks.warnings import find_warnings
from fedsim.study.inspection.plugin_checks.conformance import check
from tests.combinations.cases import Result, change
from tests.gossip import functions
from tests.gossip.test_bias import CORNERS
from tests.gossip.test_rare import ref

OVERRIDES = """
from dataclasses import dataclass
from fedsim.core import PeerRule
from fedsim.graphs.topology import Star
from fedsim.strategies.gossip import Gossip

class Merging(Gossip):
    def merge(self, *arguments): ...

class Guessing(Gossip):
    def average(self, models, weights): ...
    def topology(self, round, present): ...

class OneWay(Gossip):
    def get_graph(self, world, round):
        graph = super().get_graph(world, round)
        return graph.select_edges(graph.senders < graph.receivers)

class Helping(Merging):
    def start(self, world):
        return self.merge() or super().start(world)

class Starred(Gossip):
    def get_graph(self, world, round):
        return Star().get_graph(world, round)

@dataclass(frozen=True, kw_only=True)
class Bare(PeerRule): ...
"""


@pytest.fixture
def load(tmp_path):
    (tmp_path / "mine.py").write_text(OVERRIDES)
    return lambda **strategy: from_dict(CORNERS | {"strategy": strategy}, folder=str(tmp_path))


@pytest.mark.parametrize(
    ("name", "preset", "uncalled"),
    [
        ("Merging", None, ["merge"]),
        ("Helping", None, []),
        ("Starred", "churn", ["get_graph"]),
        ("Starred", None, []),
        ("Guessing", "rare", ["average", "topology"]),
    ],
)
def test_override_that_is_not_called_gets_a_warning(name, preset, uncalled, load):
    text = " ".join(map(str, find_warnings(load(name=f"./mine.py:{name}", preset=preset))))
    methods = "merge", "get_graph", "average", "topology"
    assert [method for method in methods if f"no round calls {name}.{method}" in text] == uncalled


@pytest.mark.parametrize(("name", "warns"), [("OneWay", True), ("Starred", False)])
@pytest.mark.usefixtures("load")
def test_directed_graph_of_a_subclass_gets_a_warning(name, warns, run, caplog):
    run(CORNERS, {"strategy.name": f"./mine.py:{name}", "strategy.mixing": "uniform"})
    assert ("directed edges" in caplog.text) == warns


def test_unknown_average_points_to_plugins(load):
    with pytest.raises(ScenarioError, match=r"\.py:"):
        load(name="gossip", average="median")


def test_cutoff_without_balance_gets_a_warning(load):
    assert [one.key for one in find_warnings(load(name="gossip", cutoff=3))] == ["strategy.cutoff"]
    assert not list(find_warnings(load(name="gossip", preset="rare", cutoff=3)))


def test_subclass_of_peer_rule_is_sent_to_gossip(load):
    with pytest.raises(ScenarioError, match=r"gossip\.Gossip"):
        load(name="./mine.py:Bare")


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("average", ref("swapped")),
        ("average", ref("broadcast")),
        ("topology", ref("median")),
        ("topology", "./mine.py:Starred"),
    ],
)
def test_wrong_kind_of_plugin_is_rejected_before_training(key, name, load):
    with pytest.raises(ScenarioError) as error:
        load(name="gossip", **{key: name})
    assert [problem.key for problem in error.value.problems] == [f"strategy.{key}.kind"]


@pytest.mark.parametrize(
    ("key", "name"),
    [("average", "one_number"), ("average", "not_finite"), ("topology", "stranger"), ("topology", "neighbors")],
)
def test_wrong_result_names_the_function_and_the_round(key, name, run):
    with pytest.raises(PluginError, match=rf"{name}: .*functions\.py:\d+: .*round 1"):
        run(CORNERS, {f"strategy.{key}": ref(name)})


def test_models_follow_the_arrows_of_a_directed_graph(run):
    result = run(CORNERS, {"strategy.topology": ref("broadcast"), "model.init": [0] * 6})
    assert [np.flatnonzero(model).tolist() for model in result.arrays["nodes"][:2]] == [[0], [0, 1]]
    with pytest.raises(ScenarioError, match=r"strategy\.topology"):
        run(CORNERS, {"strategy.topology": ref("broadcast"), "strategy.tracking": True})


@pytest.mark.slow
def test_functions_can_be_python_objects_and_serve_asynchronous_gossip(run):
    scenario = change(CORNERS, {"strategy.asynchronous": {"interval": [1, 2], "delay": {"ticks": 1}}, "rounds": 6})
    named = run(scenario, {"strategy.average": ref("clipped"), "strategy.topology": ref("chain")})
    strategy = scenario["strategy"] | {"average": functions.clipped, "topology": functions.chain}
    assert named.find_differences(Result(fedsim.run(scenario, strategy=strategy, out=Path("objects")))) == []
    # No entry is clipped, so this is the weighted mean.
    plain = run(scenario, {"strategy.topology": ref("chain")})
    np.testing.assert_allclose(named.arrays["nodes"], plain.arrays["nodes"], atol=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind", "failed"),
    [
        ("clipped:radius=2", "average", ()),
        ("total", "average", ("consensus",)),
        ("take_turns", "average", ("repeatable",)),
        ("shuffled_ring", "topology", ()),
        ("positions", "topology", ("neighbors",)),
        ("halves", "topology", ("connected",)),
        ("remembering", "topology", ("repeatable",)),
    ],
)
def test_check_finds_each_fault(name, kind, failed):
    report = check(ref(name))
    assert (report.kind, report.failed[:1]) == (kind, failed)
    assert "does not apply" not in [row.outcome for row in report.rows]
