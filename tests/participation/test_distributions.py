"""Distributions of participation probabilities: exact forms, ranges and configuration."""

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.rng import create_generator
from fedsim.participation.distributions import (
    BetaProbabilities,
    LabelDirichlet,
    ProbabilityDistribution,
    TwoLevelProbabilities,
    UniformProbabilities,
    get_probability_distributions,
    resolve_probabilities,
)
from fedsim.participation.processes.bernoulli import Bernoulli

COUNTS = np.array([[8, 2, 0], [0, 0, 5], [0, 0, 0], [3, 3, 3]])


def test_label_dirichlet_matches_its_formula() -> None:
    world = EnvironmentInfo(7, 4, lambda: COUNTS)
    class_weights = create_generator(7, "participation.law").dirichlet(np.full(3, 0.5))
    kappa = np.array([[0.8, 0.2, 0.0], [0.0, 0.0, 1.0], [0.0, 0.0, 0.0], [1 / 3, 1 / 3, 1 / 3]])
    expected = np.clip(0.1 * 3 * (kappa @ class_weights), 0.02, 1.0)
    np.testing.assert_array_equal(LabelDirichlet(alpha=0.5, mean=0.1, min=0.02).draw(world), expected)


def test_label_dirichlet_gives_mean_to_clients_with_balanced_labels() -> None:
    world = EnvironmentInfo(7, 4, lambda: COUNTS)
    assert LabelDirichlet(mean=0.1).draw(world)[3] == pytest.approx(0.1)


def test_label_dirichlet_correlates_participation_with_labels() -> None:
    labels = np.eye(10, dtype=np.int64)[np.arange(1000) % 10] * 20
    drawn = LabelDirichlet(alpha=0.1, mean=0.1, min=0.02).draw(EnvironmentInfo(1, 1000, lambda: labels))
    by_label = drawn.reshape(100, 10)
    assert (by_label == by_label[0]).all()
    assert by_label[0].max() > 0.3
    assert by_label[0].min() == 0.02


@pytest.mark.parametrize("counts", [None, np.zeros((4, 0), np.int64)])
def test_label_dirichlet_without_labels_is_rejected(counts: np.ndarray | None) -> None:
    world = EnvironmentInfo(7, 4, None if counts is None else lambda: counts)
    with pytest.raises(ScenarioError, match="dataset with labels"):
        Bernoulli(probabilities=LabelDirichlet()).process(world)


def test_two_level_gives_high_to_the_first_share() -> None:
    assert (
        TwoLevelProbabilities(share=0.3, high=0.9, low=0.1).draw(EnvironmentInfo(1, 10)).tolist()
        == [0.9] * 3 + [0.1] * 7
    )


def test_beta_has_its_mean_and_respects_the_minimum() -> None:
    drawn = BetaProbabilities(a=2, b=6, min=0.05).draw(EnvironmentInfo(1, 100_000))
    assert drawn.min() == 0.05
    assert np.maximum(drawn, 0.05).mean() == pytest.approx(0.25, abs=0.005)


def test_uniform_distribution_covers_its_range() -> None:
    drawn = UniformProbabilities(low=0.2, high=0.4).draw(EnvironmentInfo(1, 100_000))
    assert 0.2 <= drawn.min() < 0.2001
    assert 0.3999 < drawn.max() <= 0.4
    assert drawn.mean() == pytest.approx(0.3, abs=0.001)


@pytest.mark.parametrize(
    "distribution",
    [BetaProbabilities(), UniformProbabilities(), TwoLevelProbabilities()],
    ids=lambda distribution: distribution.law,
)
def test_distributions_give_valid_probabilities(distribution: ProbabilityDistribution) -> None:
    drawn = distribution.draw(EnvironmentInfo(3, 5000))
    assert ((drawn > 0) & (drawn <= 1)).all()


@pytest.mark.parametrize(
    "distribution", [BetaProbabilities(), UniformProbabilities()], ids=lambda distribution: distribution.law
)
def test_adding_a_client_keeps_other_probabilities(distribution: ProbabilityDistribution) -> None:
    np.testing.assert_array_equal(
        distribution.draw(EnvironmentInfo(3, 501))[:500], distribution.draw(EnvironmentInfo(3, 500))
    )


def test_distributions_are_listed_by_scenario_name() -> None:
    assert all(cls.__dataclass_fields__["law"].default == word for word, cls in get_probability_distributions().items())


def test_number_and_list_resolve_to_their_values() -> None:
    assert resolve_probabilities(0.25, EnvironmentInfo(1, 3)).tolist() == [0.25] * 3
    assert resolve_probabilities((0.1, 0.2, 0.3), EnvironmentInfo(1, 3)).tolist() == [0.1, 0.2, 0.3]


def test_distribution_with_empty_range_is_rejected() -> None:
    with pytest.raises(ScenarioError, match=r"participation\.probabilities\.low: .*high"):
        Bernoulli(probabilities=UniformProbabilities(low=0.5, high=0.4)).process(EnvironmentInfo(1, 3))
