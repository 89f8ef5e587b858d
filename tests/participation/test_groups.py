"""Client groups: membership, joining and leaving, nesting and errors."""

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.distributions import LabelDirichlet
from fedsim.participation.processes.all_of import AllOf
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.groups import ClientGroup, Groups
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.uniform import Uniform


def test_groups_report_their_own_probabilities() -> None:
    seldom = Bernoulli(probabilities=0.1)
    process = Groups(groups=(ClientGroup(share=0.5, process=Full()), ClientGroup(share=0.5, process=seldom))).process(
        EnvironmentInfo(1, 10)
    )
    assert process.probabilities is not None
    assert process.probabilities.tolist() == [1.0] * 5 + [0.1] * 5
    assert all(set(range(5)) <= set(process.cohort(r).tolist()) for r in range(1, 20))


def test_group_is_active_from_joins_at_until_leaves_at() -> None:
    config = Groups(
        groups=(ClientGroup(size=1, process=Full()), ClientGroup(size=2, process=Full(), joins_at=3, leaves_at=5))
    )
    process = config.process(EnvironmentInfo(1, 3))
    assert [process.cohort(r).tolist() for r in range(1, 7)] == [[0], [0], [0, 1, 2], [0, 1, 2], [0], [0]]
    assert process.probabilities is None


def test_group_process_numbers_its_clients_from_zero() -> None:
    inner = Schedule(cohorts=((0,), (1,)))
    process = Groups(groups=(ClientGroup(size=3, process=inner), ClientGroup(process=inner))).process(
        EnvironmentInfo(1, 5)
    )
    assert [process.cohort(r).tolist() for r in (1, 2)] == [[0, 3], [1, 4]]


def test_late_group_uses_global_round_numbers() -> None:
    inner = Schedule(cohorts=((0,), (1,), ()))
    process = Groups(groups=(ClientGroup(process=inner, joins_at=2),)).process(EnvironmentInfo(1, 2))
    assert [process.cohort(r).tolist() for r in (1, 2, 3, 4)] == [[], [1], [], [0]]


def test_group_without_share_or_size_gets_remaining_clients() -> None:
    groups = (
        ClientGroup(share=0.25, process=Full()),
        ClientGroup(process=Full()),
        ClientGroup(share=0.1, process=Full()),
    )
    assert Groups(groups=groups).compute_client_id_boundaries(20) == (0, 5, 18, 20)


def test_group_process_sees_labels_of_its_own_clients() -> None:
    labels = np.array([[9, 0], [9, 0], [0, 9], [0, 9]])
    distribution = Bernoulli(probabilities=LabelDirichlet(alpha=1.0, mean=0.4, min=0.01))
    process = Groups(groups=(ClientGroup(size=2, process=distribution), ClientGroup(size=2, process=Full()))).process(
        EnvironmentInfo(1, 4, lambda: labels)
    )
    assert process.probabilities is not None
    assert process.probabilities[0] == process.probabilities[1]


def test_groups_can_be_nested() -> None:
    inner = Groups(groups=(ClientGroup(size=1, process=Schedule(cohorts=((),))), ClientGroup(process=Full())))
    process = Groups(groups=(ClientGroup(size=3, process=inner), ClientGroup(process=Full()))).process(
        EnvironmentInfo(1, 4)
    )
    assert process.cohort(1).tolist() == [1, 2, 3]


F = Full()


@pytest.mark.parametrize(
    ("config", "expected_text"),
    [
        (Groups(groups=()), "groups: needs at least one group"),
        (
            Groups(groups=(ClientGroup(share=0.5, process=F), ClientGroup(share=0.4, process=F))),
            "add up to 0.9 instead of 1",
        ),
        (
            Groups(groups=(ClientGroup(share=0.8, process=F), ClientGroup(share=0.4, process=F))),
            "add up to 1.2 instead of 1",
        ),
        (
            Groups(groups=(ClientGroup(share=0.5, process=F), ClientGroup(size=4, process=F))),
            "shares or sizes, not both",
        ),
        (
            Groups(groups=(ClientGroup(size=4, process=F), ClientGroup(size=4, process=F))),
            "add up to 8, but there are 10 clients",
        ),
        (
            Groups(groups=(ClientGroup(size=14, process=F), ClientGroup(process=F))),
            "add up to 14, but there are 10 clients",
        ),
        (
            Groups(groups=(ClientGroup(size=10, process=F), ClientGroup(process=F))),
            "groups.1: this group gets none of the 10 clients",
        ),
        (Groups(groups=(ClientGroup(process=F), ClientGroup(process=F))), "groups.1: only one group may omit"),
        (
            Groups(groups=(ClientGroup(process=F, joins_at=5, leaves_at=5),)),
            "groups.0.leaves_at: must come after joins_at",
        ),
        (Groups(groups=(ClientGroup(process=Uniform(size=11)),)), "groups.0.process.size: must not exceed"),
        (AllOf(processes=(F, Bernoulli(probabilities=2.0))), "processes.1.probabilities: must lie in (0, 1]"),
        (AllOf(processes=(F, Uniform(size=11))), "processes.1.size: must not exceed"),
        (AllOf(processes=()), "processes: needs at least one process"),
    ],
)
def test_invalid_groups_are_reported_with_key(config: Groups | AllOf, expected_text: str) -> None:
    with pytest.raises(ScenarioError) as error:
        config.process(EnvironmentInfo(1, 10))
    assert "participation." in str(error.value)
    assert expected_text in str(error.value)
