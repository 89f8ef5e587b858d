"""Declared needs reject unsupported combinations, for built-in components and plugins alike."""

import pytest

from fedsim.core import ScenarioError
from fedsim.core.needs import NEEDS
from fedsim.scenario import from_dict
from fedsim.scenario.checks.features import FEATURES
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.scenario import Scenario

BASE = {"name": "s", "rounds": 2, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
PLUGINS = """
from dataclasses import dataclass
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.gossip import Gossip

@dataclass(frozen=True, kw_only=True)
class MyGossip(Gossip):
    lacks = {}  # A subclass cannot take back what its base class declares.

@dataclass(frozen=True, kw_only=True)
class Synchronous(FedAvg):
    needs = ("rounds",)

@dataclass(frozen=True, kw_only=True)
class Misspelled(FedAvg):
    needs = ("round",)

@dataclass(frozen=True, kw_only=True)
class OwnOption(FedAvg):
    needs: tuple[str, ...] = ("anything",)

class Loop:
    def train(self, module, batches, start, round, rng, state):
        raise AssertionError

class SynchronousLoop(Loop):
    needs = ("rounds",)
"""
BUFFERED = {"server": {"kind": "buffered"}}


@pytest.fixture(scope="module")
def find_keys(tmp_path_factory):
    folder = tmp_path_factory.mktemp("needs")
    (folder / "mine.py").write_text(PLUGINS)

    def find(settings):
        try:
            from_dict(BASE | settings, folder=str(folder))
        except ScenarioError as error:
            return [problem.key for problem in error.problems]
        return []

    return find


@pytest.mark.parametrize("strategy", ["gossip", "./mine.py:MyGossip"])
@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"client": {"work": "zeroth_order"}}, "client.work"),
        ({"personal": {"method": "ditto"}}, "personal.method"),
        ({"uplink": {"codec": "float16", "feedback": "ef14"}}, "uplink.feedback"),
        ({"evaluate": {"clients": "all", "held_out": 0.5}}, "evaluate.held_out"),
        ({"probe": {"every": 1}}, "probe"),
        (BUFFERED, "strategy.name"),
    ],
)
def test_subclass_of_gossip_gets_the_same_checks(find_keys, strategy, settings, key):
    assert find_keys(settings) == []
    assert find_keys(settings | {"strategy": {"name": strategy}}) == [key]


def test_subclass_of_gossip_can_stop_on_a_metric_of_its_nodes(find_keys):
    stop = {"stop": {"metric": "node_accuracy_mean", "target": 0.5}}
    assert find_keys(stop | {"strategy": {"name": "./mine.py:MyGossip"}}) == []
    assert find_keys(stop) == ["stop.metric"]


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"strategy": {"name": "./mine.py:Synchronous"}}, "strategy.name"),
        ({"compare": ["fedavg", {"name": "./mine.py:Synchronous"}]}, "compare.1.name"),
        ({"client": {"work": "./mine.py:SynchronousLoop"}}, "client.work.name"),
    ],
)
def test_plugin_declares_a_need(find_keys, settings, key):
    assert find_keys(settings) == []
    assert find_keys(settings | BUFFERED) == [key]


def test_unknown_need_is_rejected(find_keys):
    assert find_keys({"strategy": {"name": "./mine.py:Misspelled"}}) == ["strategy.name"]


def test_option_called_needs_stays_an_option(find_keys):
    assert find_keys({"strategy": {"name": "./mine.py:OwnOption"}}) == []


def test_features_name_only_known_needs_and_sections():
    for feature in FEATURES:
        assert {*feature.needs, *feature.lacks} <= NEEDS.keys()
        assert feature.keys.keys() <= {*feature.needs}
        assert {*feature.sections} <= {*get_config_keys(Scenario)}
        assert feature.key or not feature.needs
