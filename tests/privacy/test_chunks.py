"""The memory of a DP-SGD step does not grow with the batch."""

import numpy as np
import pytest
import torch

from benchmarks.dp_sgd import measure_peak_bytes, prepare_fedsim
from fedsim.clients.kernels.native.memory import Memory
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.combinations.cases import change
from tests.privacy.conftest import DIGITS, NETS, private

pytestmark = pytest.mark.slow

WIDE = {"model": {"name": f"{NETS}:wide"}}
CNN = {"model": {"name": "cnn", "channels": [16, 32], "dense": [16]}}
NATIVE = {"client.kernel": "native"}
CASES = [
    WIDE,
    CNN | {"client.kernel": "torch"},
    CNN | NATIVE,
    pytest.param(WIDE | {"client.objective": {"name": "fedntd"}}, marks=pytest.mark.full),
]


def measure(keys, batch_size):
    client = {"client": {"local_steps": 1, "batch_size": batch_size}, "data.clients": 1, "participation": "full"}
    experiment = build_experiment(from_dict(change(DIGITS, client | keys | private("dp_sgd"))))
    prepare_fedsim(experiment)()
    return measure_peak_bytes(lambda: prepare_fedsim(experiment))


@pytest.mark.parametrize("keys", CASES, ids=["custom", "cnn", "native cnn", "loss hook"])
def test_a_large_batch_adds_little_more_than_its_inputs(keys):
    assert measure(keys, 1000) < 1.3 * measure(keys, 100) + 2e6


@pytest.mark.parametrize("library", [np, torch], ids=["numpy", "torch"])
def test_the_peak_counts_kept_and_temporary_memory(library):
    kept = []

    def train():
        if not kept:
            kept.append(library.empty(3_000_000, dtype=library.uint8))
        library.empty(2_000_000, dtype=library.uint8)

    assert measure_peak_bytes(lambda: train) == pytest.approx(5e6, rel=0.05)


def test_the_peak_counts_the_native_kernels_blocks(monkeypatch):
    allocate = Memory._allocate

    def enlarge_first_block(memory, size):
        return allocate(memory, size if memory.blocks else size + 5_000_000)[:size]

    usual = measure(CNN | NATIVE, 200)
    monkeypatch.setattr(Memory, "_allocate", enlarge_first_block)
    assert measure(CNN | NATIVE, 200) - usual == pytest.approx(20e6, rel=0.05)
