"""The defaults that follow from other keys: gossip's preset, the cutoff, the learning rates and `memory.of`."""

from dataclasses import dataclass

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.optimizers.server import Adam
from fedsim.scenario import dump, from_dict, override, scenario_hash
from fedsim.strategies import get_catalog
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.gossip import Gossip
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label, replace_strategy

BASE = {
    "name": "s",
    "rounds": 3,
    "data": {"dataset": "quadratic", "centers": [[0.0]] * 9 + [[1.0]]},
    "model": {"name": "point", "init": [0.5]},
    "engine": {"kind": "serial", "nodes": 1},
}
TOPK = {"uplink": {"codec": "topk", "k": 0.5}}
ESTIMATED = {"probabilities": "estimated"}
UNBIASED = {"normalise": "inverse_probability"}


def read(strategy, **sections):
    scenario = from_dict(BASE | sections | {"strategy": strategy})
    if isinstance(strategy, dict | str):
        assert from_dict(yaml.safe_load(dump(scenario))) == scenario
    return scenario


def train(folder, scenario, **keys):
    return next(fedsim.run(scenario, out=folder, **keys).load_model().parameters()).item()


@pytest.mark.parametrize(
    ("options", "sections", "expected"),
    [
        ({}, {}, ("variance", "sampled", "pull")),
        ({"correction": "none"}, {}, ("none", "sampled", "pull")),
        ({"topology": "complete"}, {}, ("variance", "complete", "keep")),
        ({"asynchronous": {}}, {}, ("variance", "ring", "keep")),
        ({"tracking": True}, {}, ("variance", "ring", "keep")),
        ({"consensus_lr": 0.2}, TOPK, ("variance", "ring", "keep")),
        ({"preset": "plain"}, {}, ("none", "ring", "keep")),
    ],
)
def test_gossip_gets_the_nearest_preset_that_works(options, sections, expected):
    gossip = {"name": "gossip", **options}
    for rule in (read(gossip, **sections).strategy, read("fedavg", compare=[gossip], **sections).compare[0]):
        assert (rule.correction, rule.topology.kind, rule.rejoin, rule.mean_of) == (*expected, "active")


def test_compressed_gossip_needs_its_graph_if_clients_are_absent():
    absent = TOPK | {"participation": {"kind": "bernoulli", "probabilities": 0.3}}
    gossip = {"name": "gossip", "consensus_lr": 0.2}
    with pytest.raises(ScenarioError, match=r"strategy\.topology"):
        read(gossip, **absent)
    with pytest.raises(ScenarioError, match=r"strategy\.rejoin.*churn"):
        read(gossip | {"preset": "churn"}, **absent)
    assert read(gossip | {"topology": "sampled"}, **absent).strategy.topology.kind == "sampled"


def test_gossip_is_the_same_experiment_as_churn():
    assert scenario_hash(read("gossip")) == scenario_hash(read({"name": "gossip", "preset": "churn"}))


@pytest.mark.slow
def test_gossip_keeps_up_with_fedavg_on_a_deep_network(tmp_path):
    scenario = BASE | {
        "rounds": 60,
        "data": {"dataset": "digits", "clients": 30},
        "model": {"name": "mlp", "hidden": [32, 32]},
        "client": {"local_steps": 5, "batch_size": 16},
        "participation": {"kind": "bernoulli", "probabilities": 0.3},
        "evaluate": {"every": 60},
    }
    fedavg, gossip = (fedsim.run(scenario, strategy=name, out=tmp_path / name) for name in ("fedavg", "gossip"))
    assert gossip.final["test_accuracy"] > fedavg.final["test_accuracy"] - 0.1


def test_a_subclass_of_gossip_keeps_its_own_graph_and_defaults():
    class OwnGraph(Gossip):
        def get_graph(self, world, round):
            return super().get_graph(world, round)

    @dataclass(frozen=True, kw_only=True)
    class Uncorrected(Gossip):
        correction: str = "none"

    assert (OwnGraph().topology.kind, Uncorrected().correction) == ("ring", "none")


@pytest.mark.parametrize(
    "rule",
    [{"name": "fedavg", **UNBIASED}, {"name": "fedvarp", **UNBIASED}, {"name": "fedstale"}, {"name": "fedsteer"}],
)
def test_an_estimated_weight_has_a_cutoff_unless_it_is_null(rule):
    cutoffs = [read(rule | keys).strategy.cutoff for keys in (ESTIMATED, ESTIMATED | {"cutoff": None}, {})]
    assert cutoffs == [50, None, None]


@pytest.mark.parametrize("rule", [{"name": "fedavg", **UNBIASED}, {"name": "fedstale"}])
def test_a_client_that_returns_late_does_not_throw_the_model_beyond_all_optima(rule, tmp_path):
    cohorts = [list(range(9))] * 298 + [list(range(10))] * 2
    keys = {"participation": {"kind": "schedule", "cohorts": cohorts}, "client": {"local_steps": 2, "lr": 0.1}}
    scenario = BASE | keys | {"rounds": 300, "evaluate": {"every": 300}}
    bounded = train(tmp_path / "a", scenario, strategy=rule | ESTIMATED)
    unbounded = train(tmp_path / "b", scenario, strategy=rule | ESTIMATED | {"cutoff": None})
    assert 0 <= bounded <= 1.2
    assert not 0 <= unbounded <= 1.2


@pytest.mark.parametrize(("kind", "rate"), [("momentum", 1), ("adam", 0.01), ("yogi", 0.01), ("adagrad", 0.1)])
def test_a_server_optimizer_brings_its_rate_unless_one_is_written(kind, rate):
    rule = {"name": "fedau", "server_optimizer": kind}
    assert read(rule).strategy.server_lr == rate
    assert read(rule | {"server_lr": 1}).strategy.server_lr == 1
    assert override(read("fedau"), [f"strategy.server_optimizer={kind}"]).strategy.server_lr == rate


@pytest.mark.parametrize(("name", "rate"), [("sgd", 0.1), ("adam", 0.001), ("adamw", 0.001), ("adagrad", 0.01)])
def test_a_client_optimizer_brings_its_rate_unless_one_is_written(name, rate):
    assert read("fedavg", client={"optimizer": name}).client.lr == LocalTrainingConfig(optimizer=name).lr == rate
    assert read("fedavg", client={"optimizer": name, "lr": 0.1}).client.lr == 0.1


@dataclass(frozen=True, kw_only=True)
class Checking(FedAvg):
    def __post_init__(self):
        assert self.server_lr >= 0


@dataclass(frozen=True, kw_only=True)
class WithRate(FedAvg):
    server_lr: float = 1.0


@pytest.mark.parametrize(("rule", "rate"), [(Checking, 0.01), (WithRate, 1)])
def test_a_plugin_gets_the_optimizers_rate_unless_it_declares_one(rule, rate):
    assert from_dict(BASE | {"strategy": {"name": rule, "server_optimizer": "adam"}}).strategy.server_lr == rate


def test_labels_name_only_what_was_written():
    entries = [Gossip(), FedStale(**ESTIMATED), FedStale(cutoff=None, **ESTIMATED), FedAvg(server_optimizer=Adam())]
    assert [*get_compared_methods_by_label(read("fedavg", compare=entries))] == [
        "gossip",
        "fedstale:probabilities=estimated",
        "fedstale:probabilities=estimated:cutoff=null",
        "fedavg:server_optimizer=adam",
    ]


def test_the_defaults_of_an_entry_follow_what_tuning_changes():
    entry = replace_strategy(read("fedavg"), FedStale(), "entry")
    tuned = override(entry, ["strategy.probabilities=estimated", "strategy.server_optimizer=adam"]).strategy
    assert (tuned.cutoff, tuned.server_lr) == (50, 0.01)


REUSING = [name for name, rule in get_catalog().items() if rule.stores_updates is True or name == "fedsteer"]


@pytest.mark.parametrize("name", REUSING)
def test_old_updates_do_not_move_the_model_after_the_rate_has_fallen(name, tmp_path):
    cohorts = [list(range(10))] * 2 + [[0], [1], [0], [2]]
    keys = {"client": {"local_steps": 1, "lr": 0.1, "schedule": {"kind": "step", "every": 2, "factor": 1e-4}}}
    keys["participation"] = {"kind": "schedule", "cohorts": cohorts}
    if get_catalog()[name].asynchronous:
        arrivals = [[[client, version] for client in cohort] for version, cohort in enumerate(cohorts)]
        keys |= {"server": {"kind": "buffered", "arrivals": arrivals}, "participation": {"kind": "full"}}
    keys["strategy"] = {"name": name} | (ESTIMATED if get_catalog()[name]().needs_probabilities() else {})
    before, after = (train(tmp_path / str(rounds), BASE | keys, rounds=rounds) for rounds in (2, 6))
    assert before != 0.5
    np.testing.assert_allclose(after, before, atol=2e-4)
