"""The race behind `tune.budget`, on made-up scores and on recorded lattices."""

from dataclasses import replace
from functools import cache
from math import log2, nan
from statistics import fmean

import numpy as np
import pytest

from benchmarks import noisy_lattices
from benchmarks.lattice import train_lattice
from benchmarks.noisy_lattices import FRESH, KNOWN, LAST, README, load_lattices, replay_all, tabulate
from benchmarks.tuning import COMMON, SCENARIOS, train
from fedsim.metrics.collapse import describe_collapsed_seeds
from fedsim.scenario import from_dict
from fedsim.study.tuning.searches.race import Race
from fedsim.study.tuning.searches.space import Axis, Scale, Space

RATES = Space([Axis((1.0,)), Axis((1.0,))])
ACCURACY = Scale(0.1, 1.0)


def search(score, space=RATES, budget=24, scale=ACCURACY):
    scores = {}
    while points := Race().propose(space, scores, budget, scale):
        for point in points:
            seeds = scores.setdefault(point, [])
            seeds.append(score(point, len(seeds)))
    assert sum(map(len, scores.values())) <= budget
    return Race().conclude(space, scores, scale).choice, scores


def test_a_gain_on_the_first_seed_alone_keeps_the_start():
    choice, _ = search(
        lambda point, seed: 0.8 if point == (1, 1) else [0.95 - 0.01 * abs(log2(point[0])), 0.79, 0.8, 0.78][seed]
    )
    assert choice == (1, 1)


@pytest.mark.parametrize("power", [-8, -6, 6, 8])
@pytest.mark.parametrize("beyond", [0.1, nan])
def test_a_start_at_chance_finds_the_rates_that_train(power, beyond):
    noise = np.random.default_rng(0)

    def score(point, seed):
        distance = log2(point[0] * point[1]) - power
        return (beyond if distance > 2 else max(0.1, 0.9 - 0.3 * abs(distance))) + noise.uniform(-0.03, 0.03)

    assert score(search(score)[0], 0) > 0.85


@pytest.mark.parametrize("power", [-6, 6])
@pytest.mark.parametrize("budget", range(7, 13))
def test_a_small_budget_keeps_no_runs_for_a_race_at_chance(power, budget):
    def score(point, seed):
        return max(0.1 - 0.001 * abs(log2(point[0])), 0.9 - 0.4 * abs(log2(point[0] * point[1]) - power))

    assert search(score, budget=budget)[0] == (2.0**power, 1)


@pytest.mark.parametrize("budget", [7, 12, 24])
def test_the_unit_of_a_loss_changes_no_trial(budget):
    def run(unit):
        def score(point, seed):
            return -unit * (1 + 0.1 * seed + (log2(point[0]) - 3) ** 2 + log2(point[1]) ** 2)

        choice, scores = search(score, budget=budget, scale=Scale(-20 * unit, 0.0))
        return choice, [*scores]

    assert run(1) == run(2**-12) == run(2**12)


@pytest.mark.parametrize(("beyond", "edge_axes"), [({}, [0]), ({(64.0,): [-9.0]}, [])])
def test_a_tie_does_not_hide_scores_that_rise_up_to_the_edge(beyond, edge_axes):
    space = Space([Axis((1.0,))])
    scores = {(1.0,): [-5.03], (4.0,): [-5.02, -5.02], (16.0,): [-5.0, -5.0]} | beyond
    conclusion = Race().conclude(space, scores, Scale())
    assert (conclusion.choice, conclusion.edge_axes) == ((4.0,), edge_axes)


@pytest.mark.parametrize("axes", [RATES.axes, [Axis((0, 1), "choice")], [Axis((0.0, 1.0)), Axis((3,), "integer", 1)]])
@pytest.mark.parametrize("scale", [ACCURACY, Scale()])
def test_any_scores_give_a_finished_choice_within_the_budget(axes, scale):
    rng = np.random.default_rng(0)
    for budget in range(2, 30):
        choice, scores = search(lambda *_: rng.choice([nan, 0.1, rng.random()]), Space(axes), budget, scale)
        assert np.isfinite(scores[choice]).all() or not any(np.isfinite(seeds).all() for seeds in scores.values())


@pytest.mark.parametrize(
    ("metric", "before", "after", "named"),
    [
        ("test_accuracy", 0.1, [0.9, 0.1, 0.2], "seeds 1, 2 "),
        ("test_loss", 2.3, [2.2, 0.3, nan], "seed 0 "),
        ("test_accuracy", 0.1, [0.9, 0.8, 0.7], ""),
        ("test_accuracy", 0.9, [0.9, 0.92, 0.93], ""),
        ("test_accuracy", 0.1, [0.09, 0.12, 0.13], ""),
        ("test_accuracy", 0.1, [0.13, 0.18], ""),
        ("test_accuracy", 0.1, [0.1, 0.1, 0.1, 0.1, 0.1, 0.25], "seeds 0, 1, 2, 3, 4 "),
        ("test_accuracy", 0.5, [0.65, 0.5, 0.67], "seed 1 "),
        ("test_accuracy", 0.9, [0.9, 0.89, 0.3], "seed 2 "),
        ("test_loss", 0.69, [0.5, 0.52, 0.69], "seed 2 "),
        ("test_accuracy", [0.64, 0.19, 0.51, 0.3, 0.44], [0.79, 0.48, 0.7, 0.53, 0.61], ""),
        ("test_accuracy", [0.64, 0.19], [0.65, 0.19], ""),
        ("test_accuracy", [0.1, 0.1, 0.7], [0.9, 0.9, 0.75], ""),
        ("test_accuracy", 0.1, [0.05], ""),
        ("distance", 0.0, [0.050, 0.051, 0.052], ""),
        ("distance", 0.0, [0.050, 0.051, 3.0], "seed 2 "),
    ],
)
def test_collapsed_seeds_are_named(metric, before, after, named):
    text = describe_collapsed_seeds(metric, dict(enumerate(np.broadcast(before, after))))
    assert named in text if named else not text


@pytest.mark.slow
def test_on_the_recorded_mlp_no_method_ends_below_its_start_on_average_or_at_chance():
    for lattice in (lattice for lattice in load_lattices() if lattice.name == README):
        raced = [one for one in replay_all(lattice) if one.search == "race"]
        assert fmean(one.gain for one in raced if one.offset == 0) > 0
        assert not any(one.is_at_chance for one in raced)


@cache
def replay_part(part):
    return [one for lattice in load_lattices() if lattice.part == part for one in replay_all(lattice)]


@pytest.mark.slow
def test_on_the_first_held_out_seeds_the_race_seldom_spoils_a_good_start_and_leads_over_all_starts():
    outcomes = replay_part(KNOWN)
    raced, pattern = ([one for one in outcomes if one.search == name] for name in ("race", "pattern"))
    assert fmean(one.gain < -3 for one in raced if one.offset == 0) <= 0.02
    assert fmean(one.gain for one in raced) >= fmean(one.gain for one in pattern)
    assert not any(one.is_at_chance for one in raced)


@pytest.mark.slow
@pytest.mark.full
def test_the_published_shares_are_those_of_the_replay():
    rows = [line.split(" | ") for line in tabulate(replay_part(FRESH)).splitlines() if "%" in line]
    good, less, more = (row[4].split(" / ") for row in rows)
    text = " ".join(noisy_lattices.__doc__.split())
    assert f"in {good[0]} of its searches, and the pattern search in {good[1]}" in text
    assert f"{less[0]} and {more[0]} for the race, and {less[1]} and {more[1]}" in text


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "method"), [(name, one) for name, (_, methods) in SCENARIOS.items() for one in methods]
)
def test_a_lattice_scores_as_a_run_does(name, method):
    scenario = from_dict(COMMON | SCENARIOS[name][0] | {"strategy": method})
    rates = 0.125, 2 * scenario.strategy.server_lr
    trial = replace(scenario, client=replace(scenario.client, lr=rates[0]), validation=0.2)
    trial = replace(trial, strategy=replace(scenario.strategy, server_lr=rates[1]))
    found = train_lattice(scenario, [(1e30, 1.0), rates])[1, LAST]
    # Rounding may change one of about 280 predictions.
    assert found == pytest.approx(train(trial, trial.load_data()), abs=0.004)
