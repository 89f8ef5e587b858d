"""On every base class, and on the objects that a plugin creates, a hook runs once or fedsim says that it will not."""

from collections import Counter

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.client_hooks import HOOK_METHODS
from fedsim.engine.experiment import build_experiment
from fedsim.plugins.unused_methods import CLIENT_METHODS
from fedsim.scenario import from_dict
from fedsim.strategies.fedavg import FedAvg

BASE = {
    "name": "hooks",
    "rounds": 1,
    "data": {"dataset": "synthetic", "clients": 3, "dimension": 4, "classes": 3, "examples": 8, "test_examples": 9},
    "model": {"name": "linear"},
    "client": {"local_steps": 1, "batch_size": 4, "lane": 1},
    "participation": {"kind": "schedule", "cohorts": [[0]]},
    "engine": {"kind": "serial", "nodes": 1},
}
HEADER = """
from dataclasses import dataclass
from torch import nn
from fedsim.core import *
from fedsim.attacks.sign_flip import SignFlip
from fedsim.compression.sign import Sign
from fedsim.optimizers.server.momentum import Momentum
from fedsim.participation.processes.full import Full
from fedsim.participation.selector import Selector
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.robust.median import Median
from fedsim.strategies.robust.preaggregation.bucketing import Bucketing

class Idle(Correction):
    def start(self, params, population): return ()
    def step(self, state, cohort, sums, update): return state, update

class First(Selector):
    def select(self, state, round): return round.available[:1]

class Net(nn.Linear):
    def __init__(self): super().__init__(4, 3)

class Score:
    def evaluate(self, server, test): return {}

class Hooks:
"""
HOOK = "    def {0}(self, {1}):\n        print('{0}')\n        return ClientHooks().{0}({1})\n"
HEADER += "".join(HOOK.format(name, ", ".join(arguments)) for name, arguments in CLIENT_METHODS.items())
HEADER += "class Made(Hooks, ClientHooks): ...\nclass Server(Hooks, FedAvg): ...\nclass Fix(Hooks, Idle): ...\n"
HEADER += """
@dataclass(frozen=True)
class Relay(ClientHooks):
    method: object
    def adjust_loss(self, step, loss): return self.method.adjust_loss(step, loss)
"""
PERSONAL, STRATEGY, LISTED = "personal={method: @}", "strategy={name: @}", "client.hooks=[{name: @}]"
CORRECTION, SELECT = "strategy.correction={name: @}", "participation.select={how: @, size: 1}"
CREATES = "def create_client_hooks(self): return ({},)".format
RULE = "def create_rule(self, setup): return Server()"


@pytest.fixture
def load(tmp_path):
    def load(bases, body, *keys):
        (tmp_path / "own.py").write_text(f"{HEADER}\nclass Mine({bases}):\n    {body}\n")
        return from_dict(BASE, [key.replace("@", f"{tmp_path}/own.py:Mine") for key in keys])

    return load


@pytest.mark.parametrize(
    ("bases", "body", "key"),
    [
        ("Hooks, ClientHooks", "...", LISTED),
        ("Hooks, FedAvg", "...", STRATEGY),
        ("Hooks, Median", "...", STRATEGY),
        ("Hooks, Idle", "...", CORRECTION),
        ("Hooks, First", "...", SELECT),
        ("Hooks, PersonalMethod", "...", PERSONAL),
        ("Hooks, PersonalMethod, ClientHooks", "...", PERSONAL),
        ("Hooks, PersonalMethod, ClientHooks", CREATES("self"), PERSONAL),
        ("Hooks, PersonalMethod", CREATES("self"), PERSONAL),
        ("Hooks, PersonalMethod", CREATES("Relay(self)"), PERSONAL),
        ("Hooks, PersonalMethod", CREATES("Made()"), PERSONAL),
        ("Hooks, FedAvg", CREATES("self"), STRATEGY),
        ("Hooks, FedAvg", CREATES("Relay(self)"), STRATEGY),
        ("Hooks, First", CREATES("Relay(self)"), SELECT),
        ("PersonalMethod", CREATES("Hooks()"), PERSONAL),
        ("PersonalMethod", RULE, PERSONAL),
        ("PersonalMethod", f"{RULE}\n    {CREATES('Server()')}", PERSONAL),
        ("ClientHooks", CREATES("Made()"), LISTED),
        ("Idle", CREATES("Made()"), CORRECTION),
        ("FedAvg", "def get_correction(self): return Fix()", STRATEGY),
    ],
)
@pytest.mark.slow
def test_each_hook_runs_once(load, tmp_path, capsys, caplog, bases, body, key):
    scenario = load(bases, body, key)
    capsys.readouterr()
    fedsim.run(scenario, out=tmp_path / "run")
    calls = Counter(capsys.readouterr().out.split())
    assert {name: calls[name] for name in HOOK_METHODS[1:]} == dict.fromkeys(HOOK_METHODS[1:], 1)
    assert {"mask_parameters", "check_setup", "declare_state", "declare_uploads"} <= calls.keys()
    assert "Mine." not in caplog.text


@pytest.mark.parametrize("name", HOOK_METHODS)
@pytest.mark.slow
def test_a_hook_on_gossip_runs_unless_it_needs_a_server(load, tmp_path, capsys, name):
    scenario = load("Gossip", f"{name} = Hooks.{name}", STRATEGY)
    if name == "mask_parameters":
        with pytest.raises(ScenarioError, match=name):
            fedsim.run(scenario, out=tmp_path / "run")
    else:
        fedsim.run(scenario, out=tmp_path / "run")
        assert capsys.readouterr().out.split().count(name) == 1


@pytest.mark.parametrize(
    ("base", "key"),
    [
        ("SignFlip", "attack={kind: @, clients: [0]}"),
        ("Sign", "uplink={codec: @}"),
        ("Momentum", "strategy.server_optimizer={kind: @}"),
        ("Full", "participation={kind: @}"),
        ("Bucketing", "strategy={name: median, preaggregate: [{kind: @}]}"),
        ("Net", "model={name: @}"),
        ("Score", "evaluate.hooks=[{name: @}]"),
    ],
)
def test_each_hook_on_another_plugin_is_named(load, caplog, base, key):
    load(f"Hooks, {base}", "...", key)
    assert [caplog.text.count(f"Mine.{name};") for name in CLIENT_METHODS] == [1] * len(CLIENT_METHODS)


@pytest.mark.parametrize(
    ("base", "method", "key"),
    [
        ("PersonalMethod", "adjust_los(self, step, loss)", PERSONAL),
        ("PersonalMethod", "build_instructions(self, state, cohort)", PERSONAL),
        ("FedAvg", "select_private(self, model)", STRATEGY),
        ("FedAvg", "declare_state(self, setup)", STRATEGY),
        ("Made", "ask(self, state, cohort)", LISTED),
    ],
)
@pytest.mark.slow
def test_a_method_that_does_not_run_is_named(load, tmp_path, caplog, base, method, key):
    fedsim.run(load(base, f"def {method}: raise AssertionError", key), out=tmp_path / "run")
    assert f"Mine.{method.partition('(')[0]};" in caplog.text


@pytest.mark.parametrize(
    ("base", "method", "key"),
    [
        ("PersonalMethod", "adjust_loss(self, value)", PERSONAL),
        ("First", "check_setup(self)", SELECT),
        ("FedAvg", "create_client_hooks(self, count)", STRATEGY),
        ("Idle", "adjust_gradient(self, last)", CORRECTION),
        ("Made", "adjust_gradient(self, last)", LISTED),
        ("Gossip", "adjust_gradient(self, last)", STRATEGY),
    ],
)
def test_a_hook_that_cannot_take_its_arguments_is_refused(load, base, method, key):
    with pytest.raises(ScenarioError, match=rf"Mine defines {method.partition('(')[0]}"):
        build_experiment(load(base, f"def {method}: raise AssertionError", key))


@pytest.mark.parametrize(("base", "key"), [("PersonalMethod", PERSONAL), ("FedAvg", STRATEGY)])
def test_a_method_is_a_hook_whatever_its_parameters_and_callers(load, tmp_path, capsys, base, key):
    body = "def adjust_loss(self, a, b): return print('hook') or b\n    def other(self): self.adjust_loss(0, 0)"
    fedsim.run(load(base, body, key), out=tmp_path / "run")
    assert capsys.readouterr().out.split().count("hook") == 1


def test_a_rule_without_other_hooks_checks_the_setup(load, tmp_path):
    with pytest.raises(ScenarioError, match="too small"):
        fedsim.run(
            load("FedAvg", "def check_setup(self, setup): raise ScenarioError('too small')", STRATEGY),
            out=tmp_path / "run",
        )


def test_the_hooks_of_a_created_rule_must_declare_their_privacy(load, tmp_path):
    privacy = "privacy={kind: local, clip: 1, noise: 1, delta: 1.0e-5}"
    with pytest.raises(ScenarioError, match="privacy_kinds"):
        fedsim.run(
            load("PersonalMethod", f"{RULE}\n    privacy_kinds = ('local',)", PERSONAL, privacy), out=tmp_path / "run"
        )


def test_an_option_without_annotation_is_explained(load):
    with pytest.raises(ScenarioError, match=r"strategy\.beta.*beta: float"):
        load("FedAvg", "beta = 0.5", "strategy={name: @, beta: 0.9}")


class Doubling:
    def adjust_loss(self, step, loss):
        return 2 * loss


@pytest.mark.parametrize("bases", [(Doubling, FedAvg), (FedAvg, Doubling)])
def test_a_mixin_that_its_base_class_hides_is_named(tmp_path, caplog, bases):
    fedsim.run(from_dict(BASE), out=tmp_path, strategy={"name": type("Mixed", bases, {"__module__": __name__})})
    assert ("Doubling.adjust_loss" in caplog.text) == (bases[0] is FedAvg)
