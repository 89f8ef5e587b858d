"""Bernoulli draws are exact to 32 bits, and adding a client changes no other client's draws."""

import numpy as np
import pytest

from fedsim.core.rng import BernoulliThresholds, PerClientUniformDraws, draw_uniform_per_client


def test_thresholds_represent_probability_exactly() -> None:
    p = np.array([0.0, 1e-12, 0.1, 0.5, 1 - 2**-40, 1.0])
    chances = BernoulliThresholds.from_probabilities(p)
    np.testing.assert_array_equal((chances.whole + chances.rest) / 2**32, p)
    assert chances.rest.min() >= 0
    assert chances.rest.max() <= 1


def test_probabilities_zero_and_one_are_exact() -> None:
    extremes = PerClientUniformDraws((1, "test", 1), np.array([0, 1, 2**31, 2**32 - 1], dtype=np.uint32))
    assert extremes.is_below_probability(BernoulliThresholds.from_probabilities(1.0)).all()
    assert not extremes.is_below_probability(BernoulliThresholds.from_probabilities(0.0)).any()


def test_ties_at_threshold_use_additional_random_bits() -> None:
    tied = PerClientUniformDraws((1, "test", 1), np.full(10_000, 7, dtype=np.uint32))
    successes = tied.is_below_probability(BernoulliThresholds.from_probabilities((7 + 0.3) / 2**32))
    assert abs(successes.sum() - 3000) < 5 * np.sqrt(10_000 * 0.21)
    assert (
        tied.is_below_probability(BernoulliThresholds.from_probabilities(np.full(10_000, (7 + 0.3) / 2**32))).tolist()
        == successes.tolist()
    )


def test_probability_below_32_bit_resolution_is_preserved() -> None:
    smallest = PerClientUniformDraws((1, "test", 1), np.zeros(10_000, dtype=np.uint32))
    assert (
        abs(smallest.is_below_probability(BernoulliThresholds.from_probabilities(0.5 * 2.0**-32)).sum() - 5000) < 5 * 50
    )


@pytest.mark.parametrize("size", [1, 2, 7, 100])
def test_adding_clients_keeps_existing_draws(size: int) -> None:
    assert (
        draw_uniform_per_client(3, "test", 9, size).bits.tolist()
        == draw_uniform_per_client(3, "test", 9, 101).bits[:size].tolist()
    )


def test_draws_differ_by_purpose_round_and_seed() -> None:
    draws = [
        draw_uniform_per_client(1, "a", 1, 4),
        draw_uniform_per_client(1, "b", 1, 4),
        draw_uniform_per_client(1, "a", 2, 4),
        draw_uniform_per_client(2, "a", 1, 4),
    ]
    assert len({tuple(draw.bits.tolist()) for draw in draws}) == 4
