"""The climb, on made-up scores and on recorded lattices."""

from math import log2, nan
from pathlib import Path

import numpy as np
import pytest

from benchmarks import tuning_replay
from benchmarks.report import RESULTS
from benchmarks.tuning_replay import HELD_OUT, THREE_KEYS, measure, measure_power, run_search
from fedsim.analysis.results.tuning_margin import fit_scores
from fedsim.scenario.tuning import SEARCHES
from fedsim.study.tuning import searches
from fedsim.study.tuning.searches.climb import MAX_SEEDS, Climb
from fedsim.study.tuning.searches.search import load_search
from fedsim.study.tuning.searches.space import Axis, Scale, Space

RATES = Space([Axis((1.0,)), Axis((1.0,))])
ACCURACY = Scale(0.1, 1.0)


def climb(score, space=RATES, budget=24, scale=ACCURACY):
    """Return the choice, and the runs as (seed, point) in their order."""
    runs = []

    def read(batch):
        assert len(set(batch)) == len(batch)
        runs.extend(batch)
        return [score(point, seed) for seed, point in batch]

    scores = run_search(Climb(), space, budget, scale, read)
    assert len(runs) <= budget
    return Climb().conclude(space, scores, scale).choice, runs


def hill(client=0, server=0, noise=0.0):
    def score(point, seed):
        x, y = log2(point[0]) - client, log2(point[1]) - server
        luck = np.random.default_rng([seed, *(int(100 + log2(value)) for value in point[:2])]).normal()
        return max(0.1, 0.9 - 0.03 * (x + y) ** 2 - 0.004 * x**2) + 0.02 * seed + noise * luck

    return score


def test_every_name_is_a_file_with_a_search():
    files = {path.stem for path in Path(searches.__file__).parent.glob("*.py")}
    names = files - {"__init__", "search", "space", "marks", "closing"}
    assert {load_search(name).name for name in names} == {"grid", *SEARCHES}


@pytest.mark.parametrize("best", [(0, 0), (0, 1), (3, 0), (-3, 0), (-3, 3), (2, -2), (0, -3)])
def test_it_finds_the_top_of_a_ridge(best):
    assert climb(hill(*best))[0] == (2.0 ** best[0], 2.0 ** best[1])


@pytest.mark.parametrize("best", [(0, 0), (0, 1), (-3, 3)])
def test_all_neighbors_of_the_leader_come_before_a_second_seed(best):
    score = hill(*best, noise=0.003)
    _, runs = climb(score, budget=36)
    tried = [point for _, point in runs[: [seed for seed, _ in runs].index(1)]]
    leader = max(tried, key=lambda point: score(point, 0))
    assert len(RATES.list_near(leader)) == 6
    assert set(RATES.list_near(leader)) <= set(tried)


def test_only_noise_earns_more_seeds_and_spare_runs_go_along_the_ridge():
    _, quiet = climb(hill())
    _, noisy = climb(hill(noise=0.02))
    assert sum(seed > 0 for seed, _ in quiet) == 3 < sum(seed > 0 for seed, _ in noisy)
    assert {(0, (0.25, 4.0)), (0, (4.0, 0.25))} <= set(quiet)


def test_it_ends_instead_of_trying_rates_far_beyond_those_that_learn():
    choice, runs = climb(lambda point, seed: hill()((*point, 1), seed), Space(RATES.axes[:1]), budget=100)
    assert choice == (1,)
    assert max(abs(log2(rate)) for _, (rate,) in runs) == 4


def test_a_small_gain_on_every_seed_beats_the_start():
    gains = {(1, 1): 0.0, (1, 2): 0.001}
    assert climb(lambda point, seed: 0.8 + 0.05 * seed + gains.get(point, -0.1))[0] == (1, 2)


def test_a_lucky_first_seed_is_found_out():
    def score(point, seed):
        return {(1, 1): 0.8, (2, 1): [0.82, 0.7, 0.7, 0.7][seed]}.get(point, 0.6)

    assert climb(score)[0] == (1, 1)


@pytest.mark.parametrize("power", [-8, -6, 6, 8])
@pytest.mark.parametrize("beyond", [0.1, nan])
def test_a_start_at_chance_finds_the_rates_that_train(power, beyond):
    noise = np.random.default_rng(0)

    def score(point, seed):
        distance = log2(point[0] * point[1]) - power
        return (beyond if distance > 2 else max(0.1, 0.9 - 0.3 * abs(distance))) + noise.uniform(-0.03, 0.03)

    assert score(climb(score)[0], 0) > 0.85


@pytest.mark.parametrize("beyond", [0.1, nan])
def test_a_server_rate_at_which_no_client_rate_trains_is_left(beyond):
    def score(point, seed):
        return beyond if point[1] > 1 / 16 else 0.9 - 0.01 * abs(log2(point[0]))

    assert score(climb(score)[0], 0) > 0.8


def test_further_keys_stay_in_their_ranges_and_every_choice_is_tried():
    axes = [*RATES.axes, Axis((0.5,), "number", high=1), Axis((0, 1, 2), "choice"), Axis((4,), "integer", low=1)]

    def score(point, seed):
        return hill()(point, seed) + 0.02 * (point[2] + (point[3] == 2) - log2(point[4]))

    choice, runs = climb(score, Space(axes, lambda point: point[1] < 2), budget=60)
    assert choice == (1, 1, 1, 2, 1)
    assert all(point[1] < 2 and 0 < point[2] <= 1 and point[4] in (1, 2, 4, 8) for _, point in runs)


def test_a_larger_budget_continues_the_same_runs():
    _, whole = climb(hill(2, -1, noise=0.02), budget=40)
    for budget in range(1, 40):
        assert climb(hill(2, -1, noise=0.02), budget=budget)[1] == whole[:budget]


def test_the_unit_of_a_loss_changes_no_trial():
    def run(unit):
        return climb(lambda point, seed: unit * (hill(3, noise=0.02)(point, seed) - 1), scale=Scale(-0.9 * unit, 0.0))

    assert run(1) == run(2**-12) == run(2**12)


@pytest.mark.parametrize("axes", [RATES.axes, [Axis((0, 1), "choice")], [Axis((0.0, 1.0)), Axis((3,), "integer", 1)]])
@pytest.mark.parametrize("scale", [ACCURACY, Scale()])
def test_any_scores_give_a_finished_choice_within_the_budget(axes, scale):
    rng = np.random.default_rng(0)
    for budget in range(2, 30):
        space = Space(axes)
        scores = run_search(
            Climb(), space, budget, scale, lambda runs: [rng.choice([nan, 0.1, rng.random()]) for _ in runs]
        )
        assert sum(map(len, scores.values())) <= budget
        assert max(map(len, scores.values())) <= MAX_SEEDS
        choice = Climb().conclude(space, scores, scale).choice
        assert np.isfinite(scores[choice]).all() or not any(np.isfinite(seeds).all() for seeds in scores.values())


def test_the_fit_is_that_of_least_squares():
    rng = np.random.default_rng(0)
    scores = {point: rng.normal(size=count).tolist() for point, count in enumerate([4, 4, 3, 2, 2, 1, 1])}
    rows = [(point, seed, score) for point, seeds in scores.items() for seed, score in enumerate(seeds)]
    design = np.array([[*np.eye(7)[point], *np.eye(4)[seed, 1:]] for point, seed, _ in rows])
    solution, (squares,), *_ = np.linalg.lstsq(design, [score for *_, score in rows], rcond=None)
    fit = fit_scores(scores)
    assert [*fit.means.values()] == pytest.approx(solution[:7])
    assert fit.noise == pytest.approx(np.sqrt(squares / (len(rows) - 10)))


@pytest.mark.slow
@pytest.mark.parametrize("part", [HELD_OUT, pytest.param(THREE_KEYS, marks=pytest.mark.full)])
def test_on_recorded_runs_it_loses_less_than_the_pattern_search_and_seldom_beats_itself(part):
    climbed, pattern = measure(part, "climb", 24), measure(part, "pattern", 24)
    assert climbed.loss <= 0.9 * pattern.loss
    for budget, most in {8: 0.12, 12: 0.08, 24: 0.08, 36: 0.08}.items():
        assert measure(part, "climb", budget).false_verdicts <= most


@pytest.mark.slow
def test_the_margin_leaves_real_leads_decided():
    assert measure_power("fedvarp", "climb") >= 0.9
    assert measure_power("fedau", "climb") >= 0.4


@pytest.mark.slow
@pytest.mark.full
def test_the_published_table_is_that_of_the_replay():
    assert tuning_replay.tabulate() in RESULTS.read_text()
