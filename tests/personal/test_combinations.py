"""Personalization with every strategy, codec and shipped model, with privacy, and in `fedsim plan`."""

import numpy as np
import pytest

from fedsim import compression, strategies
from fedsim.api import read
from fedsim.clients.personal.private_tensor_selection import assign_shared_private_or_frozen
from fedsim.core.personalization import get_catalog
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.memory_capacity import estimate_client_state_size
from fedsim.models import get_catalog as list_models
from fedsim.models.modules.building import build_model as build_module
from fedsim.models.modules.building import build_parameter_layout
from tests.personal.scenarios import METHODS, digits, read_client_models, read_metric, run_file
from tests.robust.scenarios import REQUIRED_OPTIONS

BERNOULLI = {"kind": "bernoulli", "probabilities": 0.7}
BUFFERED = {"server": {"kind": "buffered", "buffer": 2, "concurrency": 4}}
OPTIONS = {"ifca": {"clusters": 2}, "clustered": {"clusters": 2, "after": 1}, "stock": {"flower": "FedAdam"}}
OPTIONS |= REQUIRED_OPTIONS
CODECS = {"topk": {"k": 0.5}, "randk": {"k": 0.5}}
SECTIONS = {
    **{
        name: {"strategy": {"name": name, **OPTIONS.get(name, {})}}
        for name in strategies.get_catalog()
        if name != "gossip"
    },
    **{name: {"uplink": {"codec": name, **CODECS.get(name, {})}} for name in compression.get_catalog()},
    **{
        name: {"strategy": {"name": "fedavg", "correction": {"name": name}}}
        for name in ("fedadmm", "fedhyper", "mime-lite")
    },
    "error feedback": {"uplink": {"codec": "topk", "k": 0.5, "feedback": "ef21"}},
    "privacy": {
        "strategy": {"name": "fedavg", "normalise": "population", "server_noise": 0.1},
        "client": {"clip_update": 0.1},
    },
    "probe": {"probe": {"every": 1, "draws": 4}},
    "random walk": {"participation": {"kind": "walk", "topology": {"kind": "ring"}}},
    "devices": {"devices": {}},
}
for name in ("fedbuff", "fedasync", "ca2fl", "ace", "fedstale_async"):
    SECTIONS[name] |= BUFFERED
SECTIONS["stock"] |= {"engine": {"kind": "serial", "nodes": 6}}
SECTIONS["scaffnew"] |= {"participation": {"kind": "full"}, "client": {"local_steps": 1}}
USUAL = {("ifca", "apfl"), ("privacy", "fedbn"), ("error feedback", "fedrep"), ("fedbuff", "ditto"), ("qsgd", "local")}
"""The pairs in the default gate."""


def list_pairs():
    """Pair each case with the empty server model of `local`, and with one of the other methods in turn."""
    pairs = {(name, method) for k, name in enumerate(SECTIONS) for method in ("local", METHODS[1 + k % 8])}
    pairs -= {("focus", "apfl"), ("focus", "pfedme")}  # They take no plain steps.
    return [pytest.param(*pair, marks=() if pair in USUAL else pytest.mark.full) for pair in sorted(pairs | USUAL)]


@pytest.mark.parametrize(("name", "method"), list_pairs())
@pytest.mark.slow
def test_personalization_trains_with_each_other_feature(name, method, tmp_path):
    run = run_file(tmp_path, digits(method, **{"participation": BERNOULLI} | SECTIONS[name]))
    models = read_client_models(run)
    assert run.status == "completed"
    assert np.isfinite(models).all()
    assert method == "fedbabu" or np.ptp(models, axis=0).max() > 0
    assert (sum(read_metric(run, "bytes_up")) == 0) == (method == "local" and name != "qfedavg")  # It sends a number.


def test_the_catalog_lists_all_methods():
    assert sorted(get_catalog()) == sorted([*METHODS, "fedproto", "per_fedavg"])  # These two have their own tests.


@pytest.mark.parametrize(
    ("name", "shape", "head", "normalization"),
    [
        ("linear", (4,), ("layers.0.bias",), 0),
        ("mlp", (4,), ("layers.1.weight", "layers.1.bias"), 0),
        ("cnn", (1, 8, 8), ("dense.2.weight", "dense.2.bias"), 0),
        ("lenet", (1, 28, 28), ("output.weight", "output.bias"), 0),
        ("resnet18-gn", (3, 32, 32), ("output.weight", "output.bias"), 2 * 20),
        ("embedding-gru", (5,), ("output.weight", "output.bias"), 0),
        ("transformer-tiny", (5,), ("output.weight", "output.bias"), 2 * 5),
    ],
)
def test_default_private_layers_of_built_in_models(name, shape, head, normalization):
    module = build_module(list_models()[name](), shape, 3)
    whole = build_parameter_layout(module)
    fedper, lg = (
        assign_shared_private_or_frozen(module, whole, get_catalog()[method]()) for method in ("fedper", "lg")
    )
    assert fedper.private.names == lg.shared.names == head
    if normalization:
        assert (
            len(assign_shared_private_or_frozen(module, whole, get_catalog()["fedbn"]()).private.names) == normalization
        )


@pytest.mark.parametrize(("method", "entries"), [("fedper", 70), ("ditto", 460), ("apfl", 461)])
def test_plan_counts_the_state_of_the_clients_that_are_seen(method, entries, tmp_path):
    scenario = digits(method, participation={"kind": "bernoulli", "probabilities": 0.1}, strategy={"name": "mifa"})
    experiment = build_experiment(read(scenario, {}))
    need = estimate_client_state_size(experiment, tmp_path)
    assert need.bytes_per_client == 4 * (entries + experiment.trainer.layout.size)
    assert need.num_clients == np.ceil(6 * (1 - 0.9**3))


def test_only_clients_that_took_part_are_stored(tmp_path):
    records = np.load(run_file(tmp_path, digits("fedper")).folder / "clients.npy")
    assert records["client id"].tolist() == [0, 1, 2, 3, 4, -1]
    assert records.dtype.names == ("client id", "layers.1.weight", "layers.1.bias")


@pytest.mark.parametrize(
    ("personal", "gradients"),
    [("fedper", 2), ({"method": "fedrep", "head_steps": 5}, 7), ("ditto", 4), ("apfl", 4), ("pfedme", 10)],
)
def test_the_virtual_clock_counts_the_extra_gradients(personal, gradients):
    assert (
        build_experiment(read(digits(personal), {})).create_participation_simulator().local_steps.tolist()
        == [gradients] * 6
    )
