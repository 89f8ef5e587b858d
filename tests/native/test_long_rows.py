"""The path of large models, with lasting rows, deferred sums and reused vectors, gives the bits of the plain one."""

import tracemalloc

import numpy as np
import pytest

import fedsim
from benchmarks import bits
from fedsim.clients import lasting_rows, memory, training
from fedsim.clients.kernels.native import network as network_module
from fedsim.clients.kernels.native import sums
from fedsim.clients.kernels.native.network import Sgd
from fedsim.clients.lasting_rows import mark_lasting
from fedsim.core import reply_sums, vector_pool
from fedsim.core.unfinished_sums import add_sum, finish_sum
from tests.native.networks import draw_network, list_seeds, open_network

CASES = {name: case for name, case in bits.cases() if not name.endswith(("ray", "flower")) and "+loop" not in name}
CASES = {name: case for name, case in CASES.items() if "lane" not in case.get("client", {}) and "+rolora" not in name}
del CASES["quadratic"]
CASES["per-client"] = {"strategy": {"name": "fedstale", "beta": "per_client"}}
CASES["attacked"] = {"strategy": "fedvarp", "attack": {"kind": "alie", "share": 0.3}}
QUICK = ["fedau", "faults", "per-client", "pair+stale+buffered", "pair+stale+clip"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [n if n in QUICK else pytest.param(n, marks=pytest.mark.full) for n in CASES])
def test_a_run_keeps_its_bits_if_its_model_counts_as_large(name, monkeypatch):
    monkeypatch.setattr(training, "_GROUP_BYTES", 0)
    expected = bits.bits(CASES[name], ["client.kernel=native"])
    assert expected["params_sha256"] != "rejected" or (name.startswith("pair") and name not in QUICK)
    monkeypatch.setattr(lasting_rows, "LONG_ROW", 0)
    monkeypatch.setattr(memory, "BLOCK_BYTES", 0)
    monkeypatch.setattr(reply_sums, "MAX_HELD_BYTES", 0)
    monkeypatch.setattr(vector_pool, "MIN_POOLED_SIZE", 0)
    assert bits.bits(CASES[name], ["client.kernel=native"]) == expected


@pytest.mark.slow
def test_steps_that_leave_the_update_equal_a_copy_and_a_subtraction(monkeypatch):
    compared = 0
    for seed in list_seeds(18):
        network, batch = open_network(*draw_network(seed))
        if network.program.dropouts:
            continue
        monkeypatch.setattr(network_module, "_CALL_PRODUCTS", 10**9 * (seed % 2))
        start, statistics = network.arrays["weights"].copy(), network.arrays["statistics"]
        steps, trained, update = 1 + seed % 3, start.copy(), np.full_like(start, np.nan)
        for vector, source in ((trained, None), (update, start)):
            network.load(vector, statistics.copy())
            network.use_optimizer(Sgd(0.9, 0.01, 0.1, 0 * start, start / 7, start) if seed % 5 else Sgd())
            network.train(batch.examples, 0, [batch.size] * steps, [0.01] * steps, source)
        assert update.tobytes() == (trained - start).tobytes(), seed
        compared += 1
    assert compared > 8


@pytest.mark.parametrize("count", [1, 3, 4, 6])
def test_deferred_rows_are_added_in_order_and_then_to_the_total(count):
    rng = np.random.default_rng(count)
    rows, weights, earlier = rng.random((count, 53), np.float32), rng.random(count), rng.random(53)
    total = None
    for weight, row in zip(weights, rows, strict=True):
        total = sums.add_rows(total, weight[None], mark_lasting(row.copy()))
    expected = sum(weights[:, None] * rows.astype(np.float64))
    assert add_sum(earlier.copy(), total).tobytes() == (earlier + expected).tobytes()
    assert finish_sum(total).tobytes() == expected.tobytes()


def test_inner_products_are_summed_in_sixteen_chains():
    x, y = np.random.default_rng(0).standard_normal((2, 3, 1003), np.float32)
    for left, found in zip((x, y), sums.multiply_and_square(x, y), strict=True):
        terms = (left.astype(np.float64) * y).T
        expected = sum([*terms[992:], *sum(terms[:992].reshape(-1, 16, 3))])
        assert found.tobytes() == sums.multiply_rows(left, y).tobytes() == expected.tobytes()


def test_a_repeated_round_does_not_change_a_row_that_the_store_kept(monkeypatch):
    monkeypatch.setattr(memory, "BLOCK_BYTES", 0)
    store, client, row = memory.Memory(3), np.array([5]), mark_lasting(np.ones(3, np.float32))
    store.write(client, row)
    for round in (1, 1, 2):
        store.begin_round(round)
        assert (store.read(client, copy=False)[1] is row) == (round == 1)
        store.read(client)[1].fill(9)
        store.write(client, np.full((1, 3), 2, np.float32))
    assert row.tolist() == [[1, 1, 1]]
    assert store.read(client)[1].tolist() == [[2, 2, 2]]


@pytest.mark.slow
def test_a_large_round_allocates_only_the_model_and_the_rules_vectors(tmp_path):
    peaks = []

    def trace(round, metrics):
        if round == 2:
            tracemalloc.start()
        elif round == 3:
            peaks.append(tracemalloc.get_traced_memory()[1])
            tracemalloc.stop()

    scenario = {
        "name": "large",
        "rounds": 4,
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "mlp", "hidden": [1500, 1500]},
        "client": {"local_steps": 1, "batch_size": 2, "lr": 0.01},
        "participation": {"kind": "full"},
        "strategy": {"name": "fedvarp"},
        "evaluate": {"every": 100},
        "engine": {"kind": "serial"},
    }
    fedsim.run(scenario, out=tmp_path / "run", callbacks=trace)
    # v, H and perhaps a temporary vector in float64. The model follows in float32.
    assert peaks[0] < 25 * 2_364_010
