"""A participation process depends only on (seed, round), and its components draw independently."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedsim.core import EnvironmentInfo
from fedsim.participation import get_catalog, schedule_hash
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.config import Participation
from fedsim.participation.distributions import BetaProbabilities, TwoLevelProbabilities, UniformProbabilities
from fedsim.participation.modulations.sine import Sine
from fedsim.participation.modulations.staircase import Staircase
from fedsim.participation.processes.all_of import AllOf
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.groups import ClientGroup, Groups
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.outage import Outage
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.separation import Separation
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.processes.walk import Walk
from fedsim.scenario import from_dict

pytestmark = pytest.mark.slow

N = 24
chances = st.floats(0.01, 1.0)
probabilities = st.one_of(
    chances,
    st.lists(chances, min_size=N, max_size=N).map(tuple),
    st.builds(TwoLevelProbabilities, share=st.floats(0, 1), high=st.just(1.0), low=chances),
    st.just(BetaProbabilities()),
    st.builds(UniformProbabilities, low=st.floats(0.01, 0.5)),
)
simple: st.SearchStrategy[Participation] = st.one_of(
    st.just(Full()),
    st.builds(Uniform, size=st.integers(1, N)),
    st.builds(Bernoulli, probabilities=probabilities),
    st.builds(Markov, probabilities=probabilities, activation=chances),
    st.builds(
        Cyclic,
        probabilities=probabilities,
        period=st.integers(1, 12),
        phase=st.sampled_from(["uniform", "inactive"]),
    ),
    st.builds(Walk, alpha=st.floats(0, 50), tokens=st.integers(1, 3), gamma=st.floats(0.51, 1.0)),
    st.builds(Cyclic, probabilities=chances, period=st.integers(1, 12), phase=st.just("turns")),
    st.builds(Separation, rounds=st.integers(1, 9), size=st.integers(1, N)),
    st.builds(Separation, rounds=st.integers(1, 9), size=st.integers(1, 9), of=st.just(Bernoulli(probabilities=0.4))),
    st.builds(Outage, rate=st.floats(0.01, 0.9), duration=st.integers(1, 9), share=st.floats(0.1, 0.9)),
    st.builds(
        Schedule,
        cohorts=st.lists(st.sets(st.integers(0, N - 1)).map(tuple), min_size=1, max_size=5).map(tuple),
    ),
)


def groups_of(process: Participation, late: int, stay: int) -> Participation:
    half = Bernoulli(probabilities=0.5)
    return AllOf(
        processes=(
            process,
            Groups(
                groups=(
                    ClientGroup(share=0.5, process=half, joins_at=late, leaves_at=late + stay),
                    ClientGroup(process=half),
                )
            ),
        )
    )


modifiers = st.fixed_dictionaries(
    {
        "modulate": st.sampled_from([None, Sine(period=5), Staircase(period=4)]),
        "select": st.one_of(st.none(), st.builds(ClientSelection, size=st.integers(1, N))),
    }
)
modified = st.builds(lambda config, how: replace(config, **how), simple, modifiers)
processes = st.one_of(simple, modified, st.builds(groups_of, modified, st.integers(1, 9), st.integers(1, 20)))
seeds = st.integers(0, 2**63 - 1)


@given(processes, seeds, st.permutations(list(range(1, 16))))
@settings(max_examples=30, deadline=None)
def test_cohorts_do_not_depend_on_query_order(config: Participation, seed: int, order: list[int]) -> None:
    world = EnvironmentInfo(seed, N)
    whole = config.process(world)
    in_order = [whole.cohort(round).tolist() for round in range(1, 16)]
    shuffled = config.process(world)
    for round in order:
        assert shuffled.cohort(round).tolist() == in_order[round - 1]
        assert config.process(world).cohort(round).tolist() == in_order[round - 1]  # as the first query


@given(processes, seeds, st.integers(1, 5000))
@settings(max_examples=30, deadline=None)
def test_cohorts_are_ascending_distinct_int64_ids(config: Participation, seed: int, round: int) -> None:
    cohort = config.process(EnvironmentInfo(seed, N)).cohort(round)
    assert cohort.dtype == np.int64
    assert (np.diff(cohort) > 0).all()
    assert cohort.size == 0 or (cohort[0] >= 0 and cohort[-1] < N)


@given(processes, seeds)
@settings(max_examples=20, deadline=None)
def test_probabilities_are_none_or_one_number_in_range_for_each_client(config: Participation, seed: int) -> None:
    known = config.process(EnvironmentInfo(seed, N)).probabilities
    assert known is None or (known.shape == (N,) and bool(((known > 0) & (known <= 1)).all()))


@given(processes, seeds)
@settings(max_examples=15, deadline=None)
def test_processes_do_not_use_global_random_state(config: Participation, seed: int) -> None:
    np.random.seed(0)  # noqa: NPY002
    before = np.random.get_state()[1].tolist()  # noqa: NPY002
    first = schedule_hash(config.process(EnvironmentInfo(seed, N)), 5)
    assert np.random.get_state()[1].tolist() == before  # noqa: NPY002
    np.random.seed(1)  # noqa: NPY002
    assert schedule_hash(config.process(EnvironmentInfo(seed, N)), 5) == first


@given(seeds, st.integers(1, 40), st.integers(1, 20), chances, chances, st.integers(1, 300))
@settings(max_examples=30, deadline=None)
def test_new_clients_change_no_other_clients_draw(
    seed: int, clients: int, more: int, p: float, activation: float, round: int
) -> None:
    configs = (
        Bernoulli(probabilities=p),
        Markov(probabilities=p, activation=activation),
        Outage(),
        Bernoulli(probabilities=BetaProbabilities()),
    )
    for config in configs:
        few, many = (config.process(EnvironmentInfo(seed, n)).cohort(round) for n in (clients, clients + more))
        assert few.tolist() == many[many < clients].tolist()


@given(seeds, chances, chances, st.integers(1, 50))
@settings(max_examples=20, deadline=None)
def test_a_larger_probability_only_adds_rounds(seed: int, p: float, q: float, round: int) -> None:
    low, high = (Bernoulli(probabilities=x).process(EnvironmentInfo(seed, N)).cohort(round) for x in sorted((p, q)))
    assert set(low.tolist()) <= set(high.tolist())


@given(simple, simple, seeds)
@settings(max_examples=20, deadline=None)
def test_group_is_independent_of_other_groups(one: Participation, other: Participation, seed: int) -> None:
    def late(process: Participation) -> list[list[int]]:
        groups = Groups(
            groups=(ClientGroup(size=N, process=process), ClientGroup(size=N, process=Bernoulli(probabilities=0.5)))
        )
        whole = groups.process(EnvironmentInfo(seed, 2 * N))
        return [c[c >= N].tolist() for c in map(whole.cohort, range(1, 6))]

    assert late(one) == late(other)


def test_equal_child_processes_draw_independently() -> None:
    half = Bernoulli(probabilities=0.5)
    world = EnvironmentInfo(1, 4000)
    groups = (
        Groups(groups=(ClientGroup(size=2000, process=half), ClientGroup(size=2000, process=half)))
        .process(world)
        .cohort(1)
    )
    first, second = groups[groups < 2000], groups[groups >= 2000] - 2000
    alone = half.process(EnvironmentInfo(1, 2000)).cohort(1)
    for a, b in ((first, second), (first, alone), (second, alone)):
        assert abs(np.intersect1d(a, b).size - 500) < 5 * np.sqrt(2000 * 0.25 * 0.75)
    both = AllOf(processes=(half, half)).process(world).cohort(1)
    assert abs(both.size - 1000) < 5 * np.sqrt(4000 * 0.25 * 0.75)


def test_seeds_give_different_schedules() -> None:
    for config in (Uniform(size=5), Bernoulli(probabilities=0.3), Markov(probabilities=0.3), Cyclic(probabilities=0.3)):
        assert len({schedule_hash(config.process(EnvironmentInfo(seed, N)), 20) for seed in range(20)}) == 20


BASE: dict[str, Any] = {
    "name": "independence",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": [[float(c)] for c in range(N)]},
    "model": {"name": "point", "init": [0.0]},
    "client": {"local_steps": 1},
}


@given(
    st.sampled_from(["bernoulli", "markov", "cyclic"]),
    st.sampled_from([{"name": "fedavg"}, {"name": "fedstale", "beta": 0.2}, {"name": "fedau"}, {"name": "mifa"}]),
    st.sampled_from([{"kind": "serial"}, {"kind": "serial", "nodes": 3}, {"kind": "ray", "nodes": 4, "hosts": 2}]),
    st.integers(1, 9),
    st.integers(1, 9),
)
@settings(max_examples=15, deadline=None)
def test_the_schedule_does_not_depend_on_strategy_engine_evaluation_or_local_work(
    kind: str, strategy: dict[str, Any], engine: dict[str, Any], every: int, steps: int
) -> None:
    def of(extra: dict[str, Any]) -> str:
        scenario = from_dict(BASE | {"seed": 3, "participation": {"kind": kind, "probabilities": 0.3}} | extra)
        return schedule_hash(scenario.participation.process(EnvironmentInfo(scenario.seed, N)), 40)

    varied = {"strategy": strategy, "engine": engine, "evaluate": {"every": every}, "client": {"local_steps": steps}}
    assert of({}) == of(varied)


def test_process_names_match_kinds_and_module_names() -> None:
    for word, cls in get_catalog().items():
        assert cls.__dataclass_fields__["kind"].default == word
        assert cls.__module__ == f"fedsim.participation.processes.{word}"
        assert cls.__doc__
