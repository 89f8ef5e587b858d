"""Modulation, selection and separation of available clients: closed forms, exact enumeration and errors."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from itertools import combinations
from math import pi, sin
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.graphs.topology import Regular
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.cohort_resampling import (
    freeze_drawn_probabilities_and_graphs,
    get_probabilities_if_clients_independent,
    is_independent_bernoulli,
    make_cohort_sampler,
)
from fedsim.participation.config import Participation
from fedsim.participation.distributions import BetaProbabilities
from fedsim.participation.modulations.config import Modulation
from fedsim.participation.modulations.interleaved import Interleaved
from fedsim.participation.modulations.sine import Sine
from fedsim.participation.modulations.staircase import Staircase
from fedsim.participation.processes.all_of import AllOf
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.groups import ClientGroup, Groups
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.separation import Separation
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.processes.walk import Walk
from fedsim.scenario import from_dict, load, scenario_hash

Matrix = npt.NDArray[np.bool_]


def matrix(process: ParticipationProcess, rounds: int) -> Matrix:
    """Return a boolean matrix (rounds, clients) of the participants."""
    present = np.zeros((rounds, process.num_clients), bool)
    for round in range(1, rounds + 1):
        present[round - 1, process.cohort(round)] = True
    return present


def sine(t: int) -> float:
    return 0.3 * sin(2 * pi * t / 20) + 0.7


def stairs(t: int) -> float:
    return 1.0 if (t - 1) % 10 < 5 else 0.4


def interleaved(t: int) -> float:
    return sine(t) if 0.2 * sine(t) >= 0.1 else 0.0


@pytest.mark.parametrize(
    ("modulation", "law", "mean"),
    [
        (Sine(period=20, amplitude=0.3), sine, 0.7),
        (Staircase(period=10, low=0.4), stairs, 0.7),
        (Interleaved(period=20, amplitude=0.3, cutoff=0.1), interleaved, None),
    ],
    ids=lambda value: getattr(value, "kind", None),
)
@pytest.mark.parametrize(
    "process", [Bernoulli(probabilities=0.2), Markov(probabilities=0.2), Cyclic(probabilities=0.2, period=10)]
)
def test_modulated_probabilities_match_closed_form(
    process: Participation, modulation: Modulation, law: Callable[[int], float], mean: float | None
) -> None:
    n, rounds = 3000, 40
    result = replace(process, modulate=modulation).process(EnvironmentInfo(3, n))
    exact = np.array([0.2 * law(t) for t in range(1, rounds + 1)])
    observed = matrix(result, rounds).mean(axis=1)
    assert np.abs(observed - exact).max() <= 5 * np.sqrt(0.2 * 0.8 / n)
    assert (observed[exact == 0] == 0).all()
    assert result.probabilities is not None
    expected = exact[:20].mean() if mean is None else 0.2 * mean
    if isinstance(process, Cyclic):  # A client's window can fall into high or low rounds.
        here = matrix(process.process(EnvironmentInfo(3, n)), 20) * (exact[:20, None] / 0.2)
        np.testing.assert_allclose(result.probabilities, here.mean(axis=0), rtol=1e-13)
        assert result.probabilities.mean() == pytest.approx(expected, rel=0.05)
    else:
        np.testing.assert_allclose(result.probabilities, expected, rtol=1e-13)


STAIRS = Staircase(period=20, low=0.2)
DAYS = Cyclic(probabilities=0.5, period=20)
SWINGS = Bernoulli(probabilities=0.5, modulate=Sine(amplitude=0.5))
HALVES = Groups(groups=(ClientGroup(share=0.5, process=DAYS), ClientGroup(process=Bernoulli(probabilities=0.5))))


@pytest.mark.parametrize(
    "config",
    [
        replace(DAYS, modulate=Interleaved(cutoff=0.3)),
        AllOf(processes=(DAYS, HALVES)),
        Separation(rounds=4, size=3, modulate=Staircase(period=4, low=0.2)),
        *(
            pytest.param(config, marks=pytest.mark.full)
            for config in (
                replace(DAYS, modulate=STAIRS),
                replace(DAYS, probabilities=0.25, phase="turns", modulate=STAIRS),
                replace(HALVES, modulate=STAIRS),
                AllOf(processes=(Bernoulli(probabilities=0.9), DAYS, Bernoulli(probabilities=0.5, modulate=STAIRS))),
                AllOf(processes=(DAYS, replace(DAYS, select=ClientSelection(size=3)))),
                AllOf(processes=(SWINGS, SWINGS)),
                AllOf(processes=(AllOf(processes=(DAYS, Full())), DAYS)),
                AllOf(processes=(Separation(rounds=4, size=3), DAYS)),
            )
        ),
    ],
    ids=lambda config: config.kind,
)
@pytest.mark.slow
def test_correlated_periodic_processes_report_true_probabilities(config: Participation) -> None:
    process, rounds = config.process(EnvironmentInfo(5, 12)), 3000
    known = process.probabilities
    assert known is not None
    off = np.abs(matrix(process, rounds).mean(axis=0) - known)
    assert (off <= 5 * np.sqrt(known * (1 - known) / rounds) + 1e-9).all()


@pytest.mark.parametrize(
    "config",
    [
        Cyclic(probabilities=0.5, period=10**7, modulate=STAIRS),  # too long to count
        Markov(probabilities=0.5, activation=1, modulate=STAIRS),  # present in every other round
        Separation(rounds=4, size=3, of=DAYS, modulate=STAIRS),
        AllOf(processes=(Separation(rounds=4, size=3, of=DAYS), DAYS)),
    ],
    ids=lambda config: config.kind,
)
@pytest.mark.slow
def test_probabilities_are_unknown_if_overlap_cannot_be_counted(config: Participation) -> None:
    assert config.process(EnvironmentInfo(5, 12)).probabilities is None
    assert (
        replace(config, modulate=None).process(EnvironmentInfo(5, 12)).probabilities is not None
        or config.kind == "all_of"
    )


def test_modulation_factors_are_exact_and_at_most_one() -> None:
    one = Sine(period=20, amplitude=0.3)
    np.testing.assert_allclose(
        [one.compute_probability_multiplier(t) for t in range(1, 61)], [sine(t) for t in range(1, 61)], rtol=1e-14
    )
    assert all(
        0 <= Sine(period=p, amplitude=0.5).compute_probability_multiplier(t) <= 1
        for p in range(3, 40)
        for t in range(1, 80)
    )
    assert [Staircase(period=5, low=0.1).compute_probability_multiplier(t) for t in range(1, 6)] == [1, 1, 1, 0.1, 0.1]


def test_modulation_keeps_clients_independent() -> None:
    config = Bernoulli(probabilities=0.5, modulate=Staircase(period=4, low=0.5))
    present = matrix(config.process(EnvironmentInfo(0, 8000)), 3)[2].reshape(4000, 2)
    assert present.all(axis=1).mean() == pytest.approx(0.25**2, abs=5 * np.sqrt(0.06 / 4000))


def test_interleaved_rejects_unknown_or_too_low_probabilities() -> None:
    cut = Interleaved(cutoff=0.1)
    with pytest.raises(ScenarioError, match=r"modulate.kind: interleaved .*p_i"):
        Schedule(cohorts=((0,),), modulate=cut).process(EnvironmentInfo(1, 2))
    with pytest.raises(ScenarioError, match=r"client 1 \(p = 0.05\) .* 1 of 2 clients"):
        Bernoulli(probabilities=(0.5, 0.05), modulate=cut).process(EnvironmentInfo(1, 2))


@pytest.mark.parametrize(
    "config",
    [
        Bernoulli(probabilities=0.3, select=ClientSelection(size=5)),
        Full(select=ClientSelection(size=5)),
        Markov(probabilities=0.2, select=ClientSelection(size=5)),
        Cyclic(probabilities=0.2, period=10, phase="turns", select=ClientSelection(size=5)),
        Groups(
            groups=(
                ClientGroup(share=0.5, process=Full(select=ClientSelection(size=2))),
                ClientGroup(process=Bernoulli(probabilities=0.2)),
            ),
            select=ClientSelection(size=5),
        ),
        Bernoulli(probabilities=0.3, modulate=Sine(), select=ClientSelection(size=5)),
        Separation(rounds=4, size=9, select=ClientSelection(size=5)),
    ],
    ids=lambda c: f"{c.kind}-{'m' if c.modulate else ''}",
)
def test_select_samples_up_to_size_of_available_clients(config: Participation) -> None:
    process, available = (
        config.process(EnvironmentInfo(7, 40)),
        replace(config, select=None).process(EnvironmentInfo(7, 40)),
    )
    for round in range(1, 101):
        result, there = process.cohort(round), available.cohort(round)
        assert set(result.tolist()) <= set(there.tolist())
        assert len(result) == min(5, len(there))
        assert result.dtype == np.int64
        assert (np.diff(result) > 0).all()


@pytest.mark.slow
def test_select_makes_every_subset_equally_likely() -> None:
    cohort = (0, 2, 3, 5, 6)
    process = Schedule(cohorts=(cohort,), select=ClientSelection(size=2)).process(EnvironmentInfo(1, 8))
    subsets = dict.fromkeys(combinations(cohort, 2), 0)
    rounds = 8000
    for round in range(1, rounds + 1):
        subsets[tuple(process.cohort(round).tolist())] += 1
    expected = rounds / len(subsets)
    chi_square = sum((n - expected) ** 2 / expected for n in subsets.values())
    assert chi_square < 27.9  # the 0.999 quantile with 9 degrees of freedom


def test_larger_selection_contains_smaller_selection() -> None:
    small, large = (
        Bernoulli(probabilities=0.5, select=ClientSelection(size=n)).process(EnvironmentInfo(1, 60)) for n in (5, 9)
    )
    for round in range(1, 50):
        assert set(small.cohort(round).tolist()) <= set(large.cohort(round).tolist())


def test_select_reports_probabilities_if_availability_is_deterministic() -> None:
    world = EnvironmentInfo(1, 250)
    in_turn = Cyclic(probabilities=0.2, period=20, phase="turns", select=ClientSelection(size=10)).process(world)
    np.testing.assert_allclose(in_turn.probabilities, 10 / 250, rtol=1e-12)
    np.testing.assert_allclose(Full(select=ClientSelection(size=10)).process(world).probabilities, 0.04)
    np.testing.assert_allclose(Uniform(size=50, select=ClientSelection(size=10)).process(world).probabilities, 0.04)
    uneven = Cyclic(probabilities=0.3, period=7, select=ClientSelection(size=20)).process(EnvironmentInfo(1, 100))
    observed = matrix(uneven, 7 * 119).mean(axis=0)
    assert uneven.probabilities is not None
    assert np.abs(observed - uneven.probabilities).max() < 5 * np.sqrt(0.25 / (7 * 119))
    assert uneven.probabilities.sum() == pytest.approx(observed.sum())
    assert Bernoulli(probabilities=0.3, select=ClientSelection(size=10)).process(world).probabilities is None


@pytest.mark.parametrize(
    ("n", "rounds", "size"),
    [
        (60, 6, 5),
        (10, 6, 5),
        *(pytest.param(*case, marks=pytest.mark.full) for case in ((10, 4, 3), (30, 6, 5), (7, 1, 3))),
    ],
)
@pytest.mark.slow
def test_separation_enforces_minimum_gap_and_reports_rates(n: int, rounds: int, size: int) -> None:
    process = Separation(rounds=rounds, size=size).process(EnvironmentInfo(2, n))
    present = matrix(process, 6000)
    for client in range(n):
        visits = np.flatnonzero(present[:, client])
        assert np.diff(visits).min() >= rounds
    assert present.sum(axis=1).max() <= size
    assert process.probabilities is not None
    observed = present.mean(axis=0)
    assert observed.mean() == pytest.approx(process.probabilities[0], rel=1e-3)
    # The minimum gap makes the counts vary less than independent Bernoulli draws would.
    assert np.abs(observed - process.probabilities).max() <= 5 * np.sqrt(0.25 * process.probabilities[0] * 4 / 6000)


@pytest.mark.slow
def test_separation_estimates_rates_for_random_availability() -> None:
    config = Separation(rounds=4, size=5, of=Bernoulli(probabilities=(0.1,) * 10 + (0.6,) * 20))
    process = config.process(EnvironmentInfo(2, 30))
    observed = matrix(process, 12_000).mean(axis=0)
    assert process.probabilities is not None
    assert np.abs(observed - process.probabilities).max() < 0.025
    assert observed[:10].mean() < observed[10:].mean()
    assert process.cohort(3).tolist() == config.process(EnvironmentInfo(2, 30)).cohort(3).tolist()


def test_resampling_preserves_modulation_and_selection() -> None:
    world = EnvironmentInfo(1, 200)
    config = Markov(probabilities=0.5, modulate=Staircase(period=4, low=0.1), select=ClientSelection(size=30))
    assert not is_independent_bernoulli(config)
    assert get_probabilities_if_clients_independent(config, world) is None
    assert is_independent_bernoulli(Bernoulli(probabilities=0.5))
    assert not is_independent_bernoulli(
        Groups(groups=(ClientGroup(process=Bernoulli(probabilities=0.5, modulate=Sine())),))
    )
    drawn = make_cohort_sampler(config, world)
    assert max(len(drawn(1, k)) for k in range(20)) == 30
    assert np.mean([len(drawn(3, k)) for k in range(200)]) == pytest.approx(10, abs=1)


RANDOM_RATES = Bernoulli(probabilities=BetaProbabilities(a=0.3, b=0.3))


@pytest.mark.parametrize(
    "config",
    [
        RANDOM_RATES,
        AllOf(processes=(RANDOM_RATES, Full())),
        Separation(rounds=1, size=12, of=RANDOM_RATES),
        Groups(
            groups=(
                ClientGroup(process=Separation(rounds=1, size=12, of=AllOf(processes=(RANDOM_RATES, RANDOM_RATES)))),
            )
        ),
    ],
    ids=lambda config: config.kind,
)
@pytest.mark.slow
def test_resampled_cohorts_keep_participation_probabilities(config: Participation) -> None:
    world, draws = EnvironmentInfo(1, 12), 300
    drawn, known = make_cohort_sampler(config, world), config.process(world).probabilities
    observed = np.bincount(np.concatenate([drawn(2, k) for k in range(draws)]), minlength=12) / draws
    assert known is not None
    assert np.abs(observed - known).max() < 0.15  # five standard errors of the draws


def test_resampling_keeps_markov_chains_inside_separation() -> None:
    chain = Markov(probabilities=(0.3,) * 12)
    groups = Groups(groups=(ClientGroup(process=AllOf(processes=(chain, Full()))),))
    config = Separation(rounds=5, size=4, of=groups)
    assert freeze_drawn_probabilities_and_graphs(config, EnvironmentInfo(1, 12)) == config
    assert freeze_drawn_probabilities_and_graphs(groups, EnvironmentInfo(1, 12)) != groups


def test_resampling_redraws_phase_of_cyclic_turns() -> None:
    drawn = make_cohort_sampler(Cyclic(probabilities=0.25, period=20, phase="turns"), EnvironmentInfo(1, 12))
    assert {tuple(drawn(5, k)) for k in range(40)} == {(0, 1, 2), (3, 4, 5)}


def test_resampling_keeps_random_walk_graph() -> None:
    walk, world = Walk(topology=Regular(degree=3)), EnvironmentInfo(1, 12)
    again = freeze_drawn_probabilities_and_graphs(walk, world)
    assert isinstance(again, Walk)
    result, graph = again.topology.get_graph(EnvironmentInfo(2, 12), 0), walk.topology.get_graph(world, 0)
    assert (result.receivers.tolist(), result.senders.tolist()) == (graph.receivers.tolist(), graph.senders.tolist())


SCENARIO = {
    "name": "m",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "linear"},
    "client": {"local_steps": 1, "batch_size": 8, "lr": 0.1},
    "strategy": {"name": "fedavg"},
}


@pytest.mark.parametrize(
    ("participation", "expected_text"),
    [
        ({"kind": "full", "select": {"size": 11}}, "participation.select.size: must not exceed the number of clients"),
        ({"kind": "full", "select": {"size": 0}}, "participation.select.size"),
        ({"kind": "full", "select": {"size": 3, "how": "luck"}}, "participation.select.how"),
        ({"kind": "full", "select": {"sise": 3}}, "did you mean '?size"),
        ({"kind": "full", "modulate": {"kind": "sin"}}, "did you mean 'sine'"),
        ({"kind": "full", "modulate": {"kind": "sine", "amplitude": 0.6}}, "participation.modulate.amplitude"),
        ({"kind": "full", "modulate": {"kind": "sine", "period": 2}}, "participation.modulate.period"),
        ({"kind": "full", "modulate": {"kind": "staircase", "low": 0}}, "participation.modulate.low"),
        (
            {"kind": "schedule", "cohorts": [[1]], "modulate": {"kind": "interleaved"}},
            "participation.modulate.kind: interleaved ",
        ),
        (
            {"kind": "bernoulli", "probabilities": 0.05, "modulate": {"kind": "interleaved"}},
            "participation.modulate.cutoff: client 0 .* 10 of 10 clients",
        ),
        ({"kind": "separation", "rounds": 6, "size": 11}, "participation.size: must not exceed"),
        (
            {"kind": "separation", "rounds": 6, "size": 5, "of": {"kind": "uniform", "size": 11}},
            "participation.of.size",
        ),
        (
            {
                "kind": "groups",
                "groups": [
                    {"size": 4, "process": {"kind": "full", "select": {"size": 5}}},
                    {"process": {"kind": "full"}},
                ],
            },
            r"participation.groups.0.process.select.size: must not exceed the number of clients \(4\)",
        ),
        ({"kind": "all_of", "processes": [{"kind": "full", "select": {"size": 11}}]}, "processes.0.select.size"),
    ],
)
def test_invalid_modifiers_are_reported_with_key(
    participation: dict[str, object], expected_text: str, tmp_path: Path
) -> None:
    (tmp_path / "m.yaml").write_text(json.dumps(SCENARIO | {"participation": participation}))
    with pytest.raises(ScenarioError, match=expected_text):
        load(str(tmp_path / "m.yaml"))


def test_modifiers_change_scenario_hash_only_if_set() -> None:
    plain = from_dict(SCENARIO | {"participation": {"kind": "bernoulli", "probabilities": 0.5}})
    none = {"kind": "bernoulli", "probabilities": 0.5, "select": None, "modulate": None}
    assert scenario_hash(from_dict(SCENARIO | {"participation": none})) == scenario_hash(plain)
    some = {"kind": "bernoulli", "probabilities": 0.5, "select": {"size": 2}}
    assert scenario_hash(from_dict(SCENARIO | {"participation": some})) != scenario_hash(plain)
