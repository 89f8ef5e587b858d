"""Held-out clients are no part of the population that trains."""

import pickle

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.core import PeerRule, Population, ScenarioError
from fedsim.core.personalization import get_catalog as list_methods
from fedsim.engine.experiment import build_experiment
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.plugins.errors import PluginError
from fedsim.scenario import from_dict
from fedsim.server.held_out_clients import hide_held_out_clients
from fedsim.strategies import get_catalog as list_strategies
from fedsim.strategies.corrections import get_catalog as list_corrections
from fedsim.strategies.mifa import MIFA
from tests.combinations.held_out import check_held_out_clients_change_nothing
from tests.robust.scenarios import REQUIRED_OPTIONS

pytestmark = pytest.mark.slow

P = [0.9, 0.8, 0.7, 0.6, 0.5, 0.4]
HELD_OUT = draw_held_out_clients(0.34, 6, seed=0)
TRAINING = np.flatnonzero(~HELD_OUT).tolist()
BASE = {
    "name": "held-out",
    "seed": 0,
    "rounds": 4,
    "data": {"dataset": "synthetic", "clients": 6, "dimension": 4, "classes": 3, "examples": 8, "test_examples": 6},
    "model": {"name": "mlp", "hidden": [3]},
    # Full batches make training independent of a client's id.
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": P},
    "evaluate": {"every": 10, "clients": "all", "held_out": 0.34},
}
FULL = {"participation": {"kind": "full"}}
ONE_STEP = {"client": BASE["client"] | {"local_steps": 1}}
OPTIONS = {
    "clustered": {"after": 1, "clusters": 2},
    "ifca": {"clusters": 2},
    "stock": {"flower": "FedMedian"},
    # Which `root_examples` are drawn depends on the number of all examples.
    "fltrust": {"root_client": TRAINING[1]},
    **REQUIRED_OPTIONS,
}
NEEDS = {"scaffnew": FULL | ONE_STEP, "stock": {"engine": {"kind": "serial", "nodes": 6}}}
CASES = {
    **{
        name: {"strategy": {"name": name, **OPTIONS.get(name, {})}, **NEEDS.get(name, {})}
        for name, cls in list_strategies().items()
        # Gossip rejects `evaluate.clients`, `auto` stands for FedStale-recent, and FedBuff needs a buffered server.
        if not issubclass(cls, PeerRule) and name not in ("auto", "fedbuff")
    },
    **{
        f"+{name}": {"strategy": {"name": "fedavg", "correction": {"name": name}}, **NEEDS.get(name, {})}
        for name in list_corrections()
    },
    **{name: {"personal": {"method": name}} for name in list_methods()},
    "fedbn": {"personal": {"method": "fedbn", "private": ["layers.0.bias"]}},
    "every round": {"personal": {"method": "local", "every_round": True}},
    "wait": {"strategy": {"name": "mifa", "init": "wait"}, **FULL},
    "listed probabilities": {"strategy": {"name": "fedstale", "beta": "per_client", "probabilities": P[::-1]}},
    "listed core": {"strategy": {"name": "fedsteer", "core": TRAINING[-2:]}},
    "a cluster each": {"strategy": {"name": "clustered", "after": 1, "clusters": 6, "inner": {"name": "fedar"}}},
    "one cluster": {"strategy": {"name": "ifca", "clusters": 1, "inner": {"name": "fedau"}}},
    "moving state": {"strategy": {"name": "ifca", "clusters": 2, "inner": {"name": "fedvarp"}}},
    "rescaling": {"strategy": {"name": "mifa"}, "client": BASE["client"] | {"lr_decay": 0.5}, "memory": {"audit": 1}},
    "ef21-w": {"uplink": {"codec": "topk", "k": 0.3, "feedback": "ef21", "weights": P}},
}
GATE = ("fedau", "fedvarp", "fedpbc", "+scaffold", "wait", "listed probabilities", "a cluster each", "moving state")


@pytest.fixture(autouse=True)
def _work_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "name", [name if name in GATE else pytest.param(name, marks=pytest.mark.full) for name in CASES]
)
def test_a_run_trains_like_one_without_the_held_out_clients(name, tmp_path):
    assert list(range(4)) != TRAINING
    held, without = check_held_out_clients_change_nothing(BASE | CASES[name], tmp_path, renumber=True)
    assert held.status == "completed"
    found, expected = read_rounds_csv(held.folder), read_rounds_csv(without.folder)
    assert found["update_norm"].sum() > 0 or name in ("local", "every round", "fedproto")
    for column in {"objective_tv", "weight_bias", "num_clusters", "beta", "bytes_down"} & {*expected}:
        np.testing.assert_allclose(found[column], expected[column], 1e-4, 1e-6, err_msg=column)


@pytest.mark.parametrize("name", ["ca2fl", "fedstale_async", pytest.param("fedbuff", marks=pytest.mark.full)])
def test_a_buffered_server_trains_like_one_without_the_held_out_clients(name, tmp_path):
    keys = {
        "strategy": {"name": name},
        "client": {"local_steps": 2, "batch_size": 3},
        "server": {"kind": "buffered", "buffer": 2},
        "devices": {"steps_per_s": [10, 7, 5, 4, 3, 1.5]},
        "probe": {"every": 2, "draws": 2},
    }
    held, _ = check_held_out_clients_change_nothing(BASE | keys, tmp_path)
    assert read_rounds_csv(held.folder)["staleness_max"].max() > 0


def test_the_probe_measures_the_clients_that_train(tmp_path):
    keys = {
        "strategy": {"name": "fedau"},
        "participation": {"kind": "bernoulli", "probabilities": 0.5},
        "probe": {"every": 2},
    }
    held, without = check_held_out_clients_change_nothing(BASE | keys, tmp_path, renumber=True)
    found, expected = held.summary["probe"], without.summary["probe"]
    assert {"this", "fedavg"} <= expected.keys()
    for tag in expected.keys() - {"round"}:
        for name in {"bias2_exact", "variance_exact"} & expected[tag].keys():
            assert found[tag][name] == pytest.approx(expected[tag][name], rel=1e-3, abs=1e-9), tag
    assert expected["this"]["variance_exact"] > 0


def test_a_plugin_needs_no_code_for_held_out_clients_and_is_still_checked(tmp_path):
    (tmp_path / "rule.py").write_text("""
import numpy as np
from dataclasses import dataclass
from fedsim.core import LinearSum, Rule

@dataclass(frozen=True, kw_only=True)
class Mean(Rule):
    cut: int = 0
    linear = False
    def start(self, params, population): return population.num_clients
    def ask(self, state, cohort): return {"sum": LinearSum(np.ones(len(cohort)))}
    def step(self, state, cohort, sums): return state, sums["sum"][self.cut :] / state
""")
    keys = BASE | {"strategy": {"name": "./rule.py:Mean"}}
    check_held_out_clients_change_nothing(keys, tmp_path, tmp_path, renumber=True)
    with pytest.raises(PluginError):
        fedsim.run(keys, out="cut", strategy__cut=1)


def test_the_server_context_leaves_out_the_held_out_clients(tmp_path):
    (tmp_path / "rule.py").write_text("""
from fedsim.core import Rule

class OnServer(Rule):
    linear = False
    def start(self, params, population): return population.num_clients
    def ask(self, state, cohort): return {}
    def step(self, state, cohort, sums): return state, cohort.server.train(client=state - 1)
""")
    keys = BASE | {"strategy": {"name": "./rule.py:OnServer"}}
    check_held_out_clients_change_nothing(keys, tmp_path, tmp_path, renumber=True)
    data = build_experiment(from_dict(BASE | {"server": {"examples": 28}})).data
    assert data.num_examples.tolist() == np.where(HELD_OUT, 8, 1).tolist()


def test_a_rule_with_held_out_clients_can_be_sent_to_a_worker():
    population = Population(np.ones(6, np.int64), ~HELD_OUT / 4, held_out=HELD_OUT)
    rule = pickle.loads(pickle.dumps(hide_held_out_clients(MIFA(), population)))
    assert len(rule.start(np.zeros(1, np.float32), population).seen) == 4


def test_held_out_clients_do_not_train_offline():
    keys = BASE | CASES["every round"]
    run = fedsim.run(keys, out="run")
    start = fedsim.run(keys, out="start", client__lr=0).client_params(0)["layers.0.weight"]
    untrained = [np.array_equal(run.client_params(client)["layers.0.weight"], start) for client in range(6)]
    assert untrained == HELD_OUT.tolist()


def test_a_held_out_core_client_is_rejected():
    with pytest.raises(ScenarioError, match=r"strategy\.core"):
        fedsim.run(BASE, out="run", strategy={"name": "fedsteer", "core": [int(HELD_OUT.argmax())]})


@pytest.mark.parametrize("strategy", [{"name": "ifca"}, {"name": "clustered", "after": 1}])
def test_a_held_out_client_is_scored_with_the_model_that_fits_it(strategy):
    client = np.repeat(np.arange(20), 40)
    x = np.random.default_rng(0).normal(size=(800, 2)).astype(np.float32)
    y = (x.argmax(1) + client % 2) % 2
    np.savez("groups.npz", x=x, y=y, client=client)
    keys = {
        "name": "groups",
        "rounds": 15,
        "seed": 0,
        "data": {"dataset": "npz", "path": "groups.npz", "partition": "natural"},
        "model": "linear",
        "client": {"lr": 0.5},
        "strategy": strategy | {"clusters": 2},
        "evaluate": {"every": 100, "clients": "all", "held_out": 0.4},
        "checkpoint": {"every": 5},
    }
    run = fedsim.run(keys, out="run")
    assert run.final["client_accuracy_held_out"] > 0.85
    with np.load(run.folder / "params.npz") as params:
        assert len({*zip(params["cluster"], np.arange(20) % 2, strict=True)}) == 2
    fedsim.run(keys, out="half", rounds=7)
    assert fedsim.resume("half", rounds=15).final == run.final
