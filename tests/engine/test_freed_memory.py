"""A finished run frees its data, without waiting for Python's garbage collector."""

import gc
import weakref

import numpy as np
import pytest

import fedsim
from fedsim.clients.training import Trainer
from fedsim.core import NonFiniteError
from fedsim.system import garbage_collection

pytestmark = pytest.mark.slow


@pytest.fixture
def scenario(tmp_path, monkeypatch):
    """A run whose data of 2 MB count as much."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(garbage_collection, "MAX_UNCOLLECTED_BYTES", 1 << 20)
    np.savez("d.npz", x=np.random.default_rng(0).random((2500, 200), np.float32), y=np.arange(2500) % 2)
    data = {"dataset": "npz", "path": "d.npz", "clients": 4}
    return {"name": "t", "rounds": 1, "data": data, "model": "linear", "checkpoint": {"every": 1}}


@pytest.fixture
def count_living(monkeypatch):
    arrays, create = [], Trainer.create_module

    def watch(trainer, *numbers):
        arrays.append(weakref.ref(trainer._data.x))
        return create(trainer, *numbers)

    def count():
        assert arrays
        return sum(array() is not None for array in arrays)

    monkeypatch.setattr(Trainer, "create_module", watch)
    gc.disable()
    yield count
    gc.enable()


def test_a_run_a_resume_and_a_branch_free_their_data(scenario, count_living):
    run = fedsim.run(scenario)
    assert count_living() == 0
    run = fedsim.resume(run.folder, rounds=2)
    assert count_living() == 0
    run = fedsim.branch(run.folder, rounds=3)
    assert count_living() == 0


def test_the_next_run_frees_a_failed_one(scenario, count_living):
    with pytest.raises(NonFiniteError):
        fedsim.run(scenario, client__lr=1e38)
    fedsim.run(scenario)
    assert count_living() == 0
