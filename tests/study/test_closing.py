"""The climb of `tune.until`, `budget: auto` and `tune.momentum`, on made-up scores and on recorded lattices."""

from math import log2, nan

import numpy as np
import pytest

from benchmarks import auto_replay
from benchmarks.auto_replay import AUTO, LOSS, ONLY_HARMS, find_best, load_momentum_lattices, measure
from benchmarks.momentum_lattices import HELD_OUT
from benchmarks.report import RESULTS
from benchmarks.tuning_replay import BETA, THREE_KEYS, load_lattices, run_search
from fedsim.analysis.results.tuning_margin import estimate_margin, split_margin
from fedsim.study.tuning.searches.climb import MAX_SEEDS, Climb
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.space import Axis, Scale, Space
from tests.study.test_climb import ACCURACY, RATES, hill

NO_MOMENTUM = Axis((0.0,), "momentum")
WITH_MOMENTUM = Space([*RATES.axes, NO_MOMENTUM])


def close(score, until="auto", space=RATES, budget=60, scale=ACCURACY):
    """Return the conclusion, its margin, and the runs as (seed, point) in their order."""
    runs = []

    def read(batch):
        assert len(set(batch)) == len(batch)
        runs.extend(batch)
        return [score(point, seed) for seed, point in batch]

    search = Closing(until)
    scores = run_search(search, space, budget, scale, read)
    assert len(runs) <= budget
    assert max(map(len, scores.values())) <= MAX_SEEDS
    conclusion = search.conclude(space, scores, scale)
    return conclusion, search.measure_margin(space, scores, conclusion.choice, scale), runs


@pytest.mark.parametrize("best", [(0, 0), (3, 0), (-3, 3)])
def test_it_ends_once_the_neighbors_are_tried_the_noise_is_measured_and_the_margin_is_small(best):
    conclusion, margin, runs = close(hill(*best, noise=0.002), until=0.5)
    assert (conclusion.choice, conclusion.ending) == ((2.0 ** best[0], 2.0 ** best[1]), "closed")
    assert {(0, point) for point in RATES.list_near(conclusion.choice)} | {(1, conclusion.choice)} <= set(runs)
    assert len(runs) < 22
    assert margin <= 0.5


def test_a_smaller_until_or_a_larger_cap_continues_the_same_runs():
    score = hill(2, -1, noise=0.01)
    whole = close(score, until=None)[2]
    lengths = []
    for until in 0.1, 0.003, 0.002, 0.001:
        conclusion, margin, runs = close(score, until)
        assert runs == whole[: len(runs)]
        assert (margin <= until) == (conclusion.ending == "closed")
        lengths.append(len(runs))
    assert lengths[0] < lengths[-1]
    for budget in range(1, len(whole), 3):
        conclusion, _, runs = close(score, None, budget=budget)
        assert runs == whole[:budget]
        assert conclusion.ending == "cap"


def test_noise_that_no_budget_can_remove_is_named():
    def score(point, seed):
        return 0.6 + 0.001 * point[0] + 0.05 * (-1) ** (seed + log2(point[0])) if 0.5 <= point[0] <= 2 else nan

    conclusion, margin, runs = close(score, 1e-4, Space(RATES.axes[:1]), budget=1000)
    assert (conclusion.ending, margin > 1e-4, len(runs) < 30) == ("noise", True, True)


def test_a_plateau_has_no_margin_unless_it_is_perfect():
    conclusion, margin, _ = close(lambda point, seed: 0.7 + 0.013 * seed)
    assert (conclusion.ending, margin) == ("plateau", None)
    conclusion, margin, _ = close(lambda point, seed: 1.0)
    assert (conclusion.ending, margin) == ("closed", 0)


def test_the_parts_of_a_margin_add_up_to_it():
    scores = {point: [hill(noise=0.02)(point, 0)] for point in [(1, 1), *RATES.list_near((1, 1))[:4]]}
    parts = split_margin(scores, (1, 1), RATES.list_near)
    assert sum(parts.values()) == pytest.approx(estimate_margin(scores, (1, 1), RATES.list_near))
    assert parts[1, 1] == 0 < parts[0.5, 2]


def test_a_key_is_halved_only_while_that_matters():
    space = Space([*RATES.axes, BETA])

    def score(point, seed):
        return hill()(point, seed) - 0.06 * point[2]

    assert close(score, space=space)[0].choice == (1, 1, 0.125)
    assert min(point[2] for _, point in close(score, None, space)[2]) == 0.125
    plain = run_search(Climb(), space, 60, ACCURACY, lambda runs: [score(point, seed) for seed, point in runs])
    assert min(point[2] for point in plain) < 0.02


def test_the_unit_of_a_loss_changes_no_trial():
    def run(unit):
        return close(lambda point, seed: unit * (hill(3, noise=0.02)(point, seed) - 1), scale=Scale(-0.9 * unit, 0.0))[
            2
        ]

    assert run(1) == run(2**-12) == run(2**12)


@pytest.mark.parametrize(("start", "best"), [(0.0, 0.875), (0.0, 0.0), (0.9, 0.0), (0.9, 0.95)])
def test_it_finds_the_momentum_along_steps_of_one_length(start, best):
    def score(point, seed):
        horizon = 1 / (1 - point[2])
        return hill()((point[0], point[1] * horizon), seed) - 0.02 * abs(log2(horizon * (1 - best)))

    conclusion, _, runs = close(score, space=Space([*RATES.axes, Axis((start,), "momentum")]), budget=90)
    assert conclusion.choice[2] == best
    assert 2 not in conclusion.open_axes
    ladder = {0, 0.5, 0.75, 0.875, 0.9375} if start == 0 else {0, 0.6, 0.8, 0.9, 0.95, 0.975}
    assert {point[2] for _, point in runs} <= ladder


def test_a_start_with_momentum_tries_none_beyond_a_valley():
    def score(point, seed):
        step = point[1] / (1 - point[2])
        return hill()((point[0], step), seed) - {0: 0, 0.9: 0.1}.get(point[2], 0.3)

    assert close(score, space=Space([*RATES.axes, Axis((0.9,), "momentum")]))[0].choice[2] == 0


@pytest.mark.parametrize("axes", [WITH_MOMENTUM.axes, [NO_MOMENTUM], [Axis((0, 1), "choice"), Axis((0.0,), "number")]])
@pytest.mark.parametrize("scale", [ACCURACY, Scale(), Scale(-2.0)])
def test_any_scores_give_a_choice_within_the_budget(axes, scale):
    rng = np.random.default_rng(0)
    for budget in range(2, 40, 4):
        conclusion, _, runs = close(lambda *_: rng.choice([nan, 0.1, rng.random()]), 0.01, Space(axes), budget, scale)
        assert (0, conclusion.choice) in runs


@pytest.mark.slow
def test_the_default_loses_as_little_as_the_climb_with_a_fifth_more_runs_at_most():
    lattices = [one for one in load_lattices() if one.part == HELD_OUT]
    careful, climb = (measure(lattices, search) for search in (AUTO, Closing()))
    assert careful.runs <= 1.2 * climb.runs <= 1.2 * 22
    assert round(careful.loss, 2) <= round(climb.loss, 2)
    assert careful.false_verdicts <= 0.08


@pytest.mark.slow
def test_it_keeps_the_gain_of_momentum_and_avoids_its_harm():
    helps, harms = ([load_momentum_lattices()[task]] for task in ("helps", ONLY_HARMS))
    gain = 100 * (find_best(*helps) - find_best(*helps, with_third_key=False))
    tuned = measure(helps, AUTO, NO_MOMENTUM)
    assert measure(helps, Closing()).loss - tuned.loss >= 0.75 * gain
    assert tuned.runs <= 52
    assert tuned.false_verdicts <= 0.08
    assert measure(harms, AUTO, NO_MOMENTUM).loss <= measure(harms, Closing()).loss + 0.3


@pytest.mark.slow
@pytest.mark.full
def test_margins_close_with_three_keys_and_by_a_loss():
    lattices = [one for one in load_lattices() if one.part == THREE_KEYS]
    assert measure(lattices, Closing(), BETA).wide <= 0.1 < 0.3 <= measure(lattices, Climb(), BETA).wide
    for lattice in load_momentum_lattices().values():
        assert measure([lattice], AUTO, NO_MOMENTUM, LOSS).false_verdicts <= 0.08


@pytest.mark.slow
@pytest.mark.full
def test_the_published_table_is_that_of_the_replay():
    assert auto_replay.tabulate() in RESULTS.read_text()
