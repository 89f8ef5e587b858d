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
    **{(name, "cutoff"): ESTIMATED for name in ("fedstale", "fedsteer", "fedvarp")},
    **{
        (name, "f"): {"f": 1, "preaggregate": [{"kind": "nnm"}]}
        for name in ("centered_clipping", "fltrust", "geometric_median", "norm_bounding")
    },
    ("fedavg", "cutoff"): ESTIMATED | {"normalise": "inverse_probability"},
    ("fedavg", "probabilities"): {"normalise": "inverse_probability"},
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
            if options and name != "stock":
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


def test_no_epsilon_falls(train):
    strategy = {"name": "fedavg", "normalise": "inverse_probability", "probabilities": LISTED}
    parent = train({"strategy": strategy, "privacy": {"kind": "central", "clip": 1.0, "noise": 1.0, "delta": 1e-5}})
    with pytest.raises(ScenarioError, match=r"strategy\.probabilities"):
        branch(parent, {"rounds": 5, "strategy.probabilities": "known"})
    child = branch(parent, {"rounds": 5, "strategy.server_lr": 0.5})
    assert (child.clients.dp_epsilon >= parent.clients.dp_epsilon).all()
