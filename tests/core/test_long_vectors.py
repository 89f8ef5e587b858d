"""Blocks and pools change no result."""

import pickle

import numpy as np
import pytest

from fedsim.core.column_blocks import BLOCK, add_vectors, compute_dot
from fedsim.core.vector_pool import MIN_POOLED_SIZE, VectorPool


@pytest.mark.parametrize("size", [0, 7, BLOCK, BLOCK + 1, BLOCK + 8192, 3 * BLOCK + 20_003])
def test_blocks_give_the_bits_of_whole_vectors(size):
    for x, y, z in np.random.default_rng(size).normal(size=(3, 3, size)):
        assert compute_dot(x, y) == np.einsum("i,i->", x, y)
        assert compute_dot(x, x, lambda block: block / 3) == np.einsum("i,i->", x / 3, x / 3)
        assert add_vectors([x, y, z], np.empty(size)).tobytes() == (x + y + z).tobytes()
    assert not add_vectors([], np.ones(size)).any()


def test_a_vector_is_reused_only_after_its_last_view():
    pool = VectorPool()
    view = memoryview(pool.take(MIN_POOLED_SIZE)[:4].reshape(2, 2))
    address = view.obj.ctypes.data
    assert pool.take(MIN_POOLED_SIZE).ctypes.data != address
    del view
    assert pool.take(MIN_POOLED_SIZE, np.float32).dtype == np.float32
    assert pool.take(MIN_POOLED_SIZE).ctypes.data == address
    assert len(pickle.dumps(pool)) < 200
