"""The pattern search, on surfaces whose best point is known."""

from itertools import product
from math import log2, nan

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedsim.analysis.tuning import rank_scores
from fedsim.study.tuning.searches.marks import find_edge_axes, find_open_axes, find_untried_steps
from fedsim.study.tuning.searches.pattern import Pattern
from fedsim.study.tuning.searches.space import Axis, Scale, Space

RATES = [Axis((1.0,)), Axis((1.0,))]


def search(space, score, budget=24):
    """Return the best point, its edge axes and all scores. `score` takes a point and the number of its seed."""
    scores = {}
    while batch := Pattern().propose(space, scores, budget, Scale()):
        assert len(set(batch)) == len(batch)
        for point in batch:
            seeds = scores.setdefault(point, [])
            seeds.append(score(point, len(seeds)))
    best = max(scores, key=lambda point: rank_scores(scores[point]))
    return best, find_edge_axes(space, scores, best), scores


def ridge(client, server, failed=nan):
    """A surface on which the product of the rates matters most, and which fails at a large client rate."""

    def score(point, _):
        x, y = log2(point[0] / client), log2(point[1] / server)
        return failed if x > 3 else max(0.1, 0.9 - 0.03 * (x + y) ** 2 - 0.002 * x**2)

    return score


@pytest.mark.parametrize("best", [(1, 1), (16, 1), (1 / 8, 1), (1 / 16, 16), (4, 1 / 4)])
def test_search_follows_the_ridge_to_the_best_rates(best):
    assert search(Space(RATES), ridge(*best))[:2] == (best, [])


@pytest.mark.parametrize("failed", [nan, 0.1])
def test_search_leaves_a_start_where_all_neighbors_diverge_or_stay_at_chance(failed):
    assert search(Space(RATES), ridge(1 / 128, 1, failed))[0] == (1 / 128, 1)


def test_search_leaves_a_start_that_is_too_small_to_learn():
    score = ridge(16, 16)
    assert score(search(Space(RATES), score)[0], 0) > 0.89


def test_grid_that_wins_at_its_edge_is_extended_to_the_end_of_the_range():
    best, open_axes, scores = search(Space([Axis((0.1, 0.3), "number", high=1)]), lambda point, _: point[0])
    assert (best, open_axes, max(scores)) == ((1,), [], (1,))


def test_invalid_combination_ends_the_range():
    space = Space([Axis((1.0,))], lambda point: point[0] <= 4)
    assert search(space, lambda point, _: point[0])[:2] == ((4,), [])


def test_choice_is_tried_again_at_better_rates():
    space = Space([Axis((1.0,)), Axis((0, 1), "choice")])
    best, _, _ = search(space, lambda p, _: -abs(log2(p[0] / 16)) + p[1] * (0.5 if p[0] > 4 else -0.5))
    assert best == (16, 1)


@pytest.mark.parametrize("later", [nan, 0.0])
def test_further_seeds_unseat_a_lucky_point(later):
    score = ridge(1, 1)
    assert search(Space(RATES), lambda point, seed: later if seed and point == (1, 1) else score(point, 0))[0] != (1, 1)


@pytest.mark.parametrize("score", [lambda point, _: log2(point[0]), lambda *_: 0.1])
def test_endless_slope_and_flat_surface_are_not_bracketed(score):
    assert 0 in search(Space(RATES), score)[1]


@settings(max_examples=60, derandomize=True)
@given(st.integers(4, 60), st.randoms(use_true_random=False))
@pytest.mark.slow
def test_any_scores_keep_the_search_within_its_budget_and_ranges(budget, random):
    share = Axis((0, 0.5), "number", high=1, includes_high=False)
    space = Space([*RATES, share, Axis((2,), "integer", low=1), Axis((0, 1), "choice")])
    scores = search(space, lambda *_: random.choice([nan, 0.1, random.random()]), budget)[2]
    assert sum(map(len, scores.values())) <= budget
    assert all(0 <= share < 1 and count >= 1 and type(count) is int for _, _, share, count, _ in scores)


@pytest.mark.parametrize("factor", [0.5, 2])
def test_trials_along_the_ridge_do_not_bracket_the_length_of_the_step(factor):
    space, best = Space(RATES), (0.1, 3)
    scores = {best: [0.6], (0.3, 1): [0.5], (0.03, 10): [0.5], (0.1 * factor, 3): [0.4]}
    assert find_edge_axes(space, scores, best) == [0, 1]
    assert find_edge_axes(space, scores | {(0.1 / factor, 3): [0.4]}, best) == []


@pytest.mark.parametrize("missing", [None, *product((0, 1), (0.5, 2))])
def test_only_neighbors_that_differ_in_one_key_bracket_it(missing):
    space, best = Space(RATES), (1, 1)
    scores = {point: [0.5] for point in product((0.5, 1, 2), repeat=2)} | {best: [0.6]}
    if missing:
        del scores[space.move(best, dict([missing]))]
    assert find_edge_axes(space, scores, best) == []
    assert find_open_axes(space, scores, best) == ([missing[0]] if missing else [])


@pytest.mark.parametrize(
    ("tried", "steps"),
    [
        ([(1, 0.5), (1, 2)], []),
        ([(1, 0.7), (1, 1.5)], []),
        ([(1, 0.5), (1, 4)], [(1, 2)]),
        ([(1, 0.25), (1, 4), (2, 2), (2, 0.5)], [(1, 0.5), (1, 2)]),
    ],
)
def test_a_fine_step_is_untried_without_a_trial_that_differs_in_that_key_alone(tried, steps):
    scores = {point: [0.5] for point in [(0.5, 1), (2, 1), *tried]} | {(1, 1): [0.6]}
    assert find_open_axes(Space(RATES), scores, (1, 1)) == []
    assert find_untried_steps(Space(RATES), scores, (1, 1)) == steps


def test_limits_invalid_values_and_choices_leave_no_untried_step():
    axes = [Axis((1.0,), "number", high=1), Axis((0, 1, 2, 3), "choice")]
    scores = {(1, 1): [0.6], (0.25, 1): [0.5]}
    assert find_untried_steps(Space(axes), scores, (1, 1)) == [(0, 0.5)]
    assert find_untried_steps(Space(axes, lambda point: point[0] != 0.5), scores, (1, 1)) == []


def test_a_choice_is_open_until_its_other_values_are_tried_at_the_chosen_rate():
    space = Space([Axis((1.0,)), Axis((0, 1), "choice")])
    scores = {(1, 0): [0.5], (1, 1): [0.4], (4, 0): [0.6], (8, 0): [0.5]}
    assert find_open_axes(space, scores, (4, 0)) == [1]
    assert find_open_axes(space, scores | {(4, 1): [0.5]}, (4, 0)) == []
