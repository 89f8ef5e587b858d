"""A branch applies a changed option or refuses it, and no epsilon falls."""

import pytest

from fedsim.core import ScenarioError
from fedsim.optimizers import server
from fedsim.scenario.config_types import get_config_keys
from fedsim.strategies import corrections, get_catalog
from tests.research.test_branch import branch

ESTIMATED = {"probabilities": "estimated"}
LISTED = [0.5] * 10
BUFFERED = ("ace", "ca2fl", "fedasync", "fedbuff", "fedstale_async")
REQUIRED = {
    "clustered": {"after": 1, "clusters": 2},
    "ifca": {"clusters": 2},
    "fltrust": {"root_examples": 10},
    "fedsteer": {"core_size": 2, "selection_rounds": 1},
    "amplify": {"period": 2, "factor": 2},
    "amplified_scaffold": {"period": 2, "factor": 2},
    **{name: {"f": 1} for name in ("bulyan", "krum", "multi_krum", "trimmed_mean")},
}
ACTIVATING = {
    **{(name, "cutoff"): ESTIMATED for name in ("fedstale", "fedsteer")},
    **{
        (name, "f"): {"f": 1, "preaggregate": [{"kind": "nnm"}]}
        for name in ("centered_clipping", "fltrust", "geometric_median", "median", "norm_bounding")
    },
    **{(name, "cutoff"): ESTIMATED | {"normalise": "inverse_probability"} for name in ("fedavg", "fedvarp")},
    **{(name, "probabilities"): {"normalise": "inverse_probability"} for name in ("fedavg", "fedvarp")},
    ("fedstale", "beta_max"): {"beta": "auto"},
    ("fltrust", "root_client"): {"root_examples": 100, "root_client": 0},
    ("gossip", "cutoff"): {"balance": "intervals"},
}
"""The settings without which an option does nothing in any run."""
NEW_VALUES = {
    **dict.fromkeys(("cutoff", "iterations", "root_client"), 1),
    **dict.fromkeys(("after", "clusters", "core_size", "factor", "keep", "period", "root_examples"), 3),
    **dict.fromkeys(("evaluate_nodes", "selection_rounds", "spectral_window", "smoothing"), 5),
    **dict.fromkeys(("beta_max", "clip", "radius"), 0.001),
    "bound": 1.01,
    "core": [0, 1],
    "f": 0,
    "probabilities": LISTED,
}


def holds_numbers(annotation):
    return annotation in (int, float) or any(map(holds_numbers, getattr(annotation, "__args__", ())))


def list_rules():
    catalogs = {
        "strategy.name": get_catalog(),
        "strategy.server_optimizer.kind": server.get_catalog(),
        "strategy.correction.name": corrections.get_catalog(),
    }
    for key, catalog in catalogs.items():
        for name, cls in catalog.items():
            options = [option for option, spec in get_config_keys(cls).items() if holds_numbers(spec.annotation)]
            marks = () if name in ("clustered", "fedsteer", "fedvarp") else pytest.mark.full
            # A stored run never has the strategy `auto`.
            if options and name not in ("auto", "stock"):
                yield pytest.param(key, name, options, id=f"{key}={name}", marks=marks)


def outcome(run):
    return run.summary["params_sha256"], run.final.get("node_loss_mean")


@pytest.mark.slow
@pytest.mark.parametrize(("key", "name", "options"), list(list_rules()))
def test_each_numeric_option_is_applied_or_refused(key, name, options, train):
    section = key.rpartition(".")[0]
    keys = {"rounds": 2, "strategy.name": "fedavg", "data.partition.alpha": 0.5, key: name}
    if name in BUFFERED:
        keys["server"] = {"kind": "buffered", "buffer": 1 if name in ("ace", "fedasync") else 2}
    if name in ("bulyan", "scaffnew"):
        keys |= {"participation": {"kind": "full"}, "client.local_steps": 1}
    parents, ignored = {}, []
    for option in options:
        settings = REQUIRED.get(name, {}) | ACTIVATING.get((name, option), {})
        if str(settings) not in parents:
            parent = train(keys | {f"{section}.{one}": value for one, value in settings.items()})
            parents[str(settings)] = parent, outcome(branch(parent, {"rounds": 6}))
        parent, unchanged = parents[str(settings)]
        try:
            child = branch(parent, {"rounds": 6, f"{section}.{option}": NEW_VALUES.get(option, 0.37)})
            is_followed = outcome(child) != unchanged
        except ScenarioError as error:
            is_followed = option in str(error) and "<dict>" not in str(error)
        if not is_followed:
            ignored.append(option)
    assert not ignored


def test_clusters_can_change_until_they_are_formed(train):
    parent = train({"strategy": {"name": "clustered", "after": 4, "clusters": 2}})
    assert branch(parent, {"rounds": 5, "strategy.clusters": 4}).clients.cluster.nunique() == 4
    with pytest.raises(ScenarioError, match=r"strategy\.after"):
        branch(parent, {"rounds": 5, "strategy.after": 3})


@pytest.mark.slow
@pytest.mark.parametrize(("name", "key"), [("fedstale", "strategy.cutoff"), ("geometric_median", "strategy.f")])
def test_an_option_that_no_run_would_use_only_warns(name, key, train, caplog):
    child = branch(train({"rounds": 2, "strategy": {"name": name}}), {"rounds": 3, key: 1})
    assert sum(key in message for message in caplog.messages) == 1
    assert outcome(child) == outcome(train({"rounds": 3, "strategy": {"name": name}, key: 1}))


def test_no_epsilon_falls(train):
    strategy = {"name": "fedavg", "normalise": "inverse_probability", "probabilities": LISTED}
    parent = train({"strategy": strategy, "privacy": {"kind": "central", "clip": 1.0, "noise": 1.0, "delta": 1e-5}})
    with pytest.raises(ScenarioError, match=r"strategy\.probabilities"):
        branch(parent, {"rounds": 5, "strategy.probabilities": "known"})
    child = branch(parent, {"rounds": 5, "strategy.server_lr": 0.5})
    assert (child.clients.dp_epsilon >= parent.clients.dp_epsilon).all()


def list_nested_options():
    """Yield a strategy, the key of one of its parts, and new values for that part's options."""
    schedules = [
        ({"kind": "cosine", "rounds": 8}, {"rounds": 9, "min": 0.3}),
        ({"kind": "linear", "rounds": 8}, {"rounds": 9, "min": 0.3}),
        ({"kind": "inverse_sqrt"}, {"offset": 2}),
        ({"kind": "power"}, {"exponent": 0.3}),
        ({"kind": "step", "every": 2}, {"every": 3, "factor": 0.3}),
    ]
    weights = [
        ({"kind": "constant"}, {"value": 0.3}),
        ({"kind": "hinge", "b": 0}, {"a": 2, "b": 1}),
        ({"kind": "polynomial"}, {"exponent": 2}),
    ]
    graphs = [
        ({"kind": "torus", "rows": 3}, {"rows": 4}),
        ({"kind": "erdos_renyi", "probability": 0.6}, {"probability": 0.9}),
        ({"kind": "watts_strogatz"}, {"neighbours": 4, "rewire": 0.9}),
        ({"kind": "barabasi_albert"}, {"edges": 2}),
        ({"kind": "stochastic_block", "between": 0.5, "inside": 0.9}, {"blocks": 3, "inside": 0.5, "between": 0.9}),
        ({"kind": "edges", "pairs": [[0, k] for k in range(1, 12)]}, {"pairs": [[k, 11] for k in range(11)]}),
        *(({"kind": kind}, {"degree": 6}) for kind in ("regular", "fresh_regular", "sampled")),
    ]
    messages = [
        ({}, {"interval": [2, 3], "buffer": 3, "loss": 0.5, "delay.ticks": 1}),
        ({"buffer": 2}, {"max_waiting": 2}),
        ({"delay": {"kind": "uniform", "high": 2}}, {"delay.low": 2, "delay.high": 1}),
    ]
    rules = [
        ({"name": "fedstale"} | ESTIMATED, {"beta": 0.1, "cutoff": 1, "server_lr": 0.3}),
        ({"name": "fedau"}, {"cutoff": 1}),
        ({"name": "fedadam"}, {"server_optimizer.beta1": 0.3}),
        ({"name": "fedavg", "server_schedule": {"kind": "power"}}, {"server_schedule.exponent": 0.3}),
    ]
    parts = {
        ("fedavg", "server_schedule"): schedules,
        ("clustered", "step_schedule"): schedules,
        **{(name, "staleness"): weights for name in ("fedasync", "fedbuff", "fedstale_async")},
        ("fedstale_async", "memory_staleness"): weights,
        ("gossip", "topology"): graphs,
        ("gossip", "asynchronous"): messages,
        ("clustered", "inner"): rules,
        ("ifca", "inner"): rules,
        ("geometric_median", "preaggregate"): [([{"kind": "bucketing"}], {"0.size": 3})],
    }
    for (name, part), cases in parts.items():
        for number, (before, changes) in enumerate(cases):
            strategy = {"name": name, part: before} | REQUIRED.get(name, {})
            yield pytest.param(strategy, part, changes, id=f"{name}.{part}-{number}")


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(("strategy", "part", "changes"), list(list_nested_options()))
def test_each_nested_option_is_applied_or_refused(strategy, part, changes, train):
    keys = {"rounds": 2, "strategy": strategy, "data.clients": 12}
    keys["participation"] = {"kind": "bernoulli", "probabilities": 0.6}
    if strategy["name"] in BUFFERED:
        keys["server"] = {"kind": "buffered", "buffer": 1 if strategy["name"] == "fedasync" else 2}
    parent = train(keys)
    unchanged = outcome(branch(parent, {"rounds": 6}))
    for option, value in changes.items():
        try:
            is_followed = outcome(branch(parent, {"rounds": 6, f"strategy.{part}.{option}": value})) != unchanged
        except ScenarioError as error:
            is_followed = f"strategy.{part}" in str(error) and "cannot change" in str(error)
        assert is_followed, option
