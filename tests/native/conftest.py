import itertools
from collections import Counter

import numpy as np
import pytest

import fedsim
from fedsim.clients.kernels.native.network import Network
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from tests.native.user_code import SHAPE


@pytest.fixture(autouse=True, scope="module")
def _one_thread():
    set_reproducible_numerics()


@pytest.fixture(scope="session")
def scenario(tmp_path_factory):
    """Four unequal clients, whose last batches are short, with images that are not square."""
    rng, path = np.random.default_rng(0), tmp_path_factory.mktemp("native") / "data.npz"
    x, y = rng.integers(256, size=(60, *SHAPE), dtype=np.uint8), np.arange(60) % 4
    np.savez(path, x=x[:48], y=y[:48], client=np.repeat(range(4), [17, 13, 12, 6]), x_test=x[48:], y_test=y[48:])
    normalise = {"mean": [0.4, 0.5, 0.6], "std": [0.2, 0.3, 0.4]}
    return {
        "name": "native",
        "rounds": 2,
        "data": {
            "dataset": "npz",
            "path": str(path),
            "partition": {"kind": "natural"},
            "divide_by": 255,
            "normalise": normalise,
        },
        "model": {"name": "tests.native.user_code:Chain"},
        "client": {"batch_size": 8, "lr": 0.05},
        "participation": {"kind": "full"},
        "strategy": {"name": "fedavg"},
        "engine": {"kind": "serial", "nodes": 2},
    }


@pytest.fixture
def calls(monkeypatch):
    """How often each function of the library is called. `train` counts clients, even if they share a call."""
    counts, call = Counter(), Network._run

    def count(network, name):
        counts[name] += 1
        if name == "train_clients":
            counts["train"] += network.call.clients.count
        if not network._for_training:
            counts["evaluate"] += 1
        call(network, name)

    monkeypatch.setattr(Network, "_run", count)
    return counts


@pytest.fixture
def run(scenario, tmp_path):
    numbers = itertools.count()

    def start(kernel="native", *, client=(), **sections):
        settings = scenario | sections | {"client": scenario["client"] | dict(client) | {"kernel": kernel}}
        return fedsim.run(settings, out=tmp_path / str(next(numbers)))

    return start
