"""Summing absent clients' stored updates in place gives the bits of summing their copies."""

import numpy as np
import pytest

import fedsim
from fedsim.clients.kernels.native.sums import NATIVE_SUMS, add_vectors
from fedsim.clients.memory import Memory
from fedsim.core.aggregation_requests import add_weighted_rows


def test_the_library_sums_in_place_exactly_where_it_has_the_bits_of_numpy():
    rng = np.random.default_rng(0)
    agrees = []
    for count, size in [(64, 1), (64, 2), (1, 17), (35, 650), (3, 1_200_001)]:
        rows = rng.standard_normal((count, size), np.float32)
        weights = rng.random(count)
        found = expected = None
        for _ in range(2):
            found = add_vectors(found, weights, [*rows])
            expected = add_weighted_rows(expected, weights, rows)
            agrees.append(found.tobytes() == expected.tobytes())
    assert all(agrees) == (NATIVE_SUMS.add_vectors is not None)


@pytest.mark.parametrize("dtype", ["float32", "int8"])
@pytest.mark.parametrize("strategy", ["fedstale_recent", "fedar"])
def test_a_run_has_the_same_bits_with_copies(strategy, dtype, monkeypatch):
    scenario = {
        "name": "stored",
        "rounds": 14,
        "data": {"dataset": "digits", "clients": 80},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "lr": 0.1, "lr_decay": 0.9, "kernel": "native"},
        "participation": {"kind": "bernoulli", "probabilities": 0.1},
        "strategy": strategy,
        "memory": {"dtype": dtype},
        "engine": {"kind": "serial", "nodes": 1},
    }
    in_place = fedsim.run(scenario).summary["params_sha256"]
    views = []
    monkeypatch.setattr(Memory, "view_vectors", lambda self, clients: views.append(clients))
    assert fedsim.run(scenario).summary["params_sha256"] == in_place
    assert bool(views) == (NATIVE_SUMS.add_vectors is not None)
