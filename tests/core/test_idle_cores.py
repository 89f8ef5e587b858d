"""The driver's threads change no result."""

import threading

import numpy as np
import pytest

from fedsim.core.column_blocks import BLOCK, add_vectors, compute_dot, map_blocks
from fedsim.core.idle_cores import using_idle_cores

SIZE = 25 * BLOCK + 7


def count_threads(size):
    return len(set(map_blocks(lambda _: threading.get_ident(), size)))


def call_on_two_threads(function):
    both = threading.Barrier(2, timeout=100)

    def call(columns):
        if columns.start < 2 * BLOCK:
            both.wait()
        return function()

    return map_blocks(call, SIZE)


def test_threads_keep_the_bits():
    terms = list(np.random.default_rng(0).random((3, SIZE)))
    with using_idle_cores(3):
        total, product = add_vectors(terms, np.empty(SIZE)), compute_dot(*terms[:2])
    assert np.array_equal(total, terms[0] + terms[1] + terms[2])
    assert product == compute_dot(*terms[:2])


def test_only_long_vectors_use_threads_and_none_remains():
    before = set(threading.enumerate())
    with using_idle_cores(2):
        assert len(set(call_on_two_threads(threading.get_ident))) == 2
        assert count_threads(3 * BLOCK) == 1
    assert count_threads(SIZE) == 1
    assert set(threading.enumerate()) <= before


def test_threads_follow_the_callers_handling_of_overflow():
    caller = threading.get_ident()
    with using_idle_cores(2), np.errstate(over="raise"), pytest.raises(FloatingPointError):
        call_on_two_threads(lambda: threading.get_ident() == caller or np.full(1, 1e308) * 10)
