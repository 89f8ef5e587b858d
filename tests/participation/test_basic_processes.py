"""The full, uniform, bernoulli and schedule processes give the expected cohorts and reject invalid options."""

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation import get_catalog
from fedsim.participation.config import Participation
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.uniform import Uniform


def test_full_participation_includes_all_clients() -> None:
    process = Full().process(EnvironmentInfo(seed=1, num_clients=4))
    assert process.cohort(7).tolist() == [0, 1, 2, 3]
    assert process.probabilities.tolist() == [1.0] * 4


def test_a_uniform_cohort_has_exactly_its_size_without_repeats() -> None:
    process = Uniform(size=7).process(EnvironmentInfo(seed=1, num_clients=40))
    for round in range(1, 200):
        assert len(set(process.cohort(round).tolist())) == 7
    assert process.probabilities.tolist() == [7 / 40] * 40


def test_uniform_with_full_size_includes_all_clients() -> None:
    assert Uniform(size=5).process(EnvironmentInfo(seed=1, num_clients=5)).cohort(3).tolist() == [0, 1, 2, 3, 4]


def test_larger_uniform_cohort_contains_smaller_one() -> None:
    world = EnvironmentInfo(seed=3, num_clients=1000)
    for round in range(1, 30):
        small, large = (set(Uniform(size=m).process(world).cohort(round).tolist()) for m in (50, 65))
        assert small < large


def test_client_with_probability_one_always_participates() -> None:
    process = Bernoulli(probabilities=(1.0, 0.5, 1.0)).process(EnvironmentInfo(seed=1, num_clients=3))
    assert all({0, 2} <= set(process.cohort(r).tolist()) for r in range(1, 500))


def test_listed_schedule_gives_exactly_its_cohorts() -> None:
    matrix = np.array([[1, 1, 0], [1, 0, 1], [0, 0, 0], [0, 1, 0]])
    cohorts = tuple(tuple(np.flatnonzero(row).tolist()) for row in matrix)
    process = Schedule(cohorts=cohorts).process(EnvironmentInfo(seed=1, num_clients=3))
    for round in range(1, 13):
        assert process.cohort(round).tolist() == np.flatnonzero(matrix[(round - 1) % 4]).tolist()


def test_listed_cohorts_are_returned_sorted() -> None:
    assert Schedule(cohorts=((2, 0),)).process(EnvironmentInfo(seed=1, num_clients=3)).cohort(1).tolist() == [0, 2]


@pytest.mark.parametrize("kind", get_catalog().values(), ids=get_catalog())
def test_built_in_processes_inherit_modulation_and_selection(kind: type[Participation]) -> None:
    assert kind.process is Participation.process
    assert kind.build_unmodified_process is not Participation.build_unmodified_process


@pytest.mark.parametrize(
    ("config", "key", "expected_text"),
    [
        (Uniform(size=4), "size", "number of clients (3), got 4"),
        (Bernoulli(probabilities=(0.5, 0.5)), "probabilities", "2 entries, but there are 3 clients"),
        (Bernoulli(probabilities=(0.5, 0.0, 0.5)), "probabilities", "entry 1 is 0"),
        (Bernoulli(probabilities=1.5), "probabilities", "got 1.5"),
        (Schedule(cohorts=((0, 3),)), "cohorts.0", "client 3 does not exist (clients are numbered 0 to 2)"),
        (Schedule(cohorts=((0,), (1, 1))), "cohorts.1", "twice"),
        (Schedule(cohorts=()), "cohorts", "at least one cohort"),
    ],
)
def test_invalid_process_options_are_reported_with_key(config: Bernoulli, key: str, expected_text: str) -> None:
    with pytest.raises(ScenarioError) as error:
        config.process(EnvironmentInfo(seed=1, num_clients=3))
    assert f"participation.{key}: " in str(error.value)
    assert expected_text in str(error.value)
