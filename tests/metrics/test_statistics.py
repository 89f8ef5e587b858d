"""Adding statistics is associative and commutative, and the update variance computed from them is correct."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedsim.core.aggregation_requests import add_training_statistics, sum_statistics_exactly
from fedsim.server.update_variance import compute_update_variance

pytestmark = pytest.mark.slow

# Integers of this size add without rounding, so the properties hold exactly.
exact = st.dictionaries(st.sampled_from("abc"), st.integers(-(2**40), 2**40).map(float))
any_floats = st.dictionaries(st.sampled_from("abc"), st.floats(allow_nan=False, allow_infinity=False, width=32))


@given(exact, exact, exact)
def test_addition_is_associative(a: dict[str, float], b: dict[str, float], c: dict[str, float]) -> None:
    assert add_training_statistics(add_training_statistics(a, b), c) == add_training_statistics(
        a, add_training_statistics(b, c)
    )


@given(any_floats, any_floats)
def test_addition_is_commutative(a: dict[str, float], b: dict[str, float]) -> None:
    assert add_training_statistics(a, b) == add_training_statistics(b, a)


@given(any_floats)
def test_empty_statistics_are_the_identity(a: dict[str, float]) -> None:
    assert add_training_statistics(a, {}) == a == add_training_statistics({}, a)


@given(any_floats, any_floats)
def test_addition_changes_no_operand(a: dict[str, float], b: dict[str, float]) -> None:
    before = dict(a), dict(b)
    add_training_statistics(a, b)
    assert (a, b) == before


@given(st.lists(any_floats), st.randoms(use_true_random=False))
def test_exact_sum_does_not_depend_on_the_order(parts: list[dict[str, float]], random: object) -> None:
    shuffled = list(parts)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    assert sum_statistics_exactly(shuffled) == sum_statistics_exactly(parts)


@given(st.integers(1, 8), st.integers(1, 6), st.integers(0, 2**32 - 1))
def test_the_variance_is_the_mean_squared_distance_to_the_mean(n: int, d: int, seed: int) -> None:
    deltas = np.random.default_rng(seed).normal(size=(n, d))
    expected = ((deltas - deltas.mean(0)) ** 2).sum() / n
    found = compute_update_variance(n, float((deltas**2).sum()), float((deltas.mean(0) ** 2).sum()), deltas.shape[1])
    np.testing.assert_allclose(found, expected, rtol=1e-12, atol=1e-14 * (deltas**2).sum())


@given(st.integers(1, 50), st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=5))
def test_equal_updates_have_no_variance_and_never_a_negative_one(n: int, delta: list[float]) -> None:
    deltas = np.tile(np.array(delta), (n, 1))
    mean = deltas.sum(0) / n
    assert compute_update_variance(n, float((deltas**2).sum()), float(mean @ mean), len(mean)) == 0.0


def test_an_empty_cohort_has_no_variance() -> None:
    assert compute_update_variance(0, 0.0, 0.0, 3) == 0.0


def test_diverged_cohort_has_nan_variance() -> None:
    assert np.isnan(compute_update_variance(2, np.inf, np.inf, 1))
