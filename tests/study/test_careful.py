"""The default search, on made-up scores and on the recorded lattices that have a cliff."""

from math import inf, log2, nan

import numpy as np
import pytest

from benchmarks import cliff_lattices
from benchmarks.report import RESULTS
from benchmarks.tuning_replay import run_search
from fedsim.metrics.collapse import Ends, describe_collapsed_seeds
from fedsim.study.tuning.searches.careful import Careful
from fedsim.study.tuning.searches.climb import MAX_SEEDS, Climb
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.space import Axis, Scale, Space
from tests.study.test_climb import ACCURACY, RATES, hill

AUTO = Closing("auto", Careful())
ERROR = Scale(-1.0, 0.0)
each_search = pytest.mark.parametrize("search", [Careful(), AUTO], ids=["budget", "auto"])


def tune(search, score, space=RATES, budget=36, scale=ACCURACY):
    """Return the choice, and the runs as (seed, point) in their order."""
    runs = []

    def read(batch):
        assert len(set(batch)) == len(batch)
        runs.extend(batch)
        return [score(point, seed) for seed, point in batch]

    scores = run_search(search, space, budget, scale, read)
    assert len(runs) <= budget
    assert max(map(len, scores.values())) <= MAX_SEEDS
    search.measure_margin(space, scores, choice := search.conclude(space, scores, scale).choice, scale)
    return choice, runs


def beside_cliff(leader, safer=(0.917, 0.908, 0.912, 0.915), beyond=0.682):
    """Return scores in which the server rate 2 leads, and larger rates collapse."""

    def score(point, seed):
        if point[0] * point[1] > 2:
            return beyond
        return {(1, 2): leader, (1, 1): safer}.get(point, [0.88] * 4)[seed]

    return score


@each_search
@pytest.mark.parametrize("beyond", [0.682, nan])
def test_a_safer_neighbor_that_scores_alike_is_chosen(search, beyond):
    score = beside_cliff((0.930, 0.901, 0.921, 0.906), beyond=beyond)
    assert tune(search, score)[0] == (1, 1)
    assert tune(Closing(), score)[0] == (1, 2)


@each_search
def test_a_clear_leader_beside_a_cliff_gets_four_seeds_and_must_survive_them(search):
    choice, runs = tune(search, beside_cliff((0.96, 0.95, 0.955, 0.957)))
    assert choice == (1, 2)
    assert (3, choice) in runs
    assert tune(search, beside_cliff((0.96, 0.95, 0.955, 0.7)))[0] == (1, 1)


def test_the_margin_includes_the_worst_seed_only_beside_a_cliff():
    def measure(beyond):
        score = beside_cliff((0.97, 0.97, 0.97, 0.93), beyond=beyond)
        scores = {point: [score(point, seed) for seed in range(4)] for point in [(1, 2), *RATES.list_near((1, 2))]}
        return [search.measure_margin(RATES, scores, (1, 2), ACCURACY) for search in (Careful(), Climb())]

    careful, climb = measure(0.682)
    assert careful > climb + 0.01
    careful, climb = measure(0.9)
    assert careful == climb


def test_only_a_deep_fall_lowers_the_score_of_a_run():
    for late in ([0.5, 0.6, 0.7, 0.8, 0.9], [0.9, 0.86, 0.9, 0.87, 0.9]):
        assert Careful().score(late, ACCURACY) == np.mean(late)
    assert Careful().score([0.9, 0.9, 0.5, 0.9, 0.9], ACCURACY) == pytest.approx(0.82 - (0.4 - 0.08) / 2)


@each_search
@pytest.mark.parametrize("stable", [1e-3, 3e-7, 1e-11])
def test_after_trials_blow_up_it_lowers_the_client_rate_alone(search, stable):
    def score(point, seed):
        if point[0] > stable:
            return nan if point[0] > 100 * stable else -1 - 1e9 * point[1]
        return -0.05 - 0.95 * abs(1 - min(point[0] * point[1] / stable, 3)) ** 4

    choice, runs = tune(search, score, scale=ERROR)
    assert score(choice, 0) > -0.12
    first = next(k for k, (_, point) in enumerate(runs) if point[0] <= stable)
    assert {point[1] for _, point in runs[: first + 1]} == {1}


@each_search
def test_it_does_not_drift_toward_an_untrained_model_that_is_the_best(search):
    _, runs = tune(search, lambda point, seed: -1 - 0.01 * point[0] * point[1], budget=100, scale=ERROR)
    assert min(rate for _, point in runs for rate in point) >= 1 / 256


@pytest.mark.parametrize("beyond", [0.1, nan])
def test_a_server_rate_at_which_no_client_rate_trains_is_left(beyond):
    def score(point, seed):
        return beyond if point[1] > 1 / 16 else 0.9 - 0.01 * abs(log2(point[0]))

    assert score(tune(AUTO, score)[0], 0) > 0.8


@pytest.mark.parametrize("limit", [inf, 1e-3])
def test_an_adaptive_method_walks_along_the_server_rate_once_its_clients_are_stable(limit):
    def score(point, seed):
        return nan if point[0] > limit else max(0.1, 0.9 - 0.02 * (log2(point[1]) - 6) ** 2)

    choice, runs = tune(AUTO, score, Space(RATES.axes, is_adaptive=True))
    assert choice[1] == 64
    assert {point[0] for _, point in runs[:3]} == {1}


def train_adam(point, seed):
    """Return minus the error after 30 rounds of FedAdam on a quadratic, whose clients bear a rate of 0.01."""
    client, server, tau = point
    curvature = np.array([200, 0.5, 2])
    weights = np.array([10, 0.5, 1])
    x = np.array([0.6, 4.0, 1.0])
    first = second = 0
    for _ in range(30):
        update = ((1 - client * curvature) ** 2 - 1) * x
        first = 0.9 * first + 0.1 * update
        second = 0.99 * second + 0.01 * update**2
        x = x + server * first / (np.sqrt(second) + tau)
    return -float(np.linalg.norm(weights * x)) / 6.4 + 0.001 * np.sin(1e3 * server * seed)


ADAM = Space([Axis((0.1,)), Axis((0.01,)), Axis((0.001,), "number", includes_low=False, step=10)], is_adaptive=True)


def test_an_adaptive_method_whose_steps_do_harm_lowers_the_client_rate():
    choice, runs = tune(AUTO, train_adam, ADAM, 60, ERROR)
    assert train_adam(choice, 0) > -0.1
    assert max(point[0] for _, point in runs) == 0.1
    assert min(point[0] for _, point in runs[:8]) < 0.01


def test_tau_is_not_lowered_for_ever_smaller_gains():
    _, runs = tune(AUTO, lambda point, seed: hill(-3, -6)(point[:2], seed) - point[2], ADAM, 60)
    assert min(point[2] for _, point in runs) == 1e-4


def test_more_momentum_is_tried_with_a_longer_step():
    def score(point, seed):
        """Take 100 steps of the heavy ball on a badly scaled quadratic, whose clients bear no larger rate."""
        client, server, momentum = point
        x, velocity = np.ones(2), np.zeros(2)
        for _ in range(100):
            velocity = momentum * velocity - client * np.array([1.9, 0.002]) * x
            x = x + server * velocity
        # With noisy updates, momentum alone costs a little.
        return -float(np.abs(x).mean()) - 0.01 * momentum if client <= 1 else nan

    space = Space([*RATES.axes, Axis((0.0,), "momentum")])
    careful, climb = (tune(search, score, space, 60, ERROR)[0] for search in (AUTO, Closing()))
    assert careful[2] >= 0.875
    assert score(careful, 0) > score(climb, 0) / 4


@each_search
def test_a_larger_budget_and_another_unit_continue_the_same_runs(search):
    score = hill(2, -1, noise=0.02)
    _, whole = tune(search, score, budget=40)
    for budget in range(1, len(whole), 4):
        assert tune(search, score, budget=budget)[1] == whole[:budget]
    small, large = (
        tune(search, lambda *run, unit=unit: unit * (score(*run) - 1), scale=Scale(-0.9 * unit, 0.0))
        for unit in (2**-12, 2**12)
    )
    assert small == large


@each_search
@pytest.mark.parametrize("scale", [ACCURACY, Scale(), Scale(-2.0, 0.0)])
@pytest.mark.parametrize(
    "axes", [RATES.axes, [Axis((1.0, 3.0)), Axis((0.0,), "momentum")], [Axis((0, 1), "choice")], [Axis((0.0, 1.0))]]
)
def test_any_scores_give_a_tried_choice_within_the_budget(search, scale, axes):
    rng = np.random.default_rng(0)
    for budget in range(2, 40, 6):
        space = Space(axes, is_adaptive=budget % 4 == 0)
        choice, runs = tune(search, lambda *_: rng.choice([nan, -1e9, -0.1, -rng.random()]), space, budget, scale)
        assert (0, choice) in runs


@pytest.mark.parametrize(("best", "is_named"), [(0.92, True), (0.7, False)])
def test_a_seed_that_falls_back_has_collapsed_but_not_one_that_is_only_slow(best, is_named):
    ends = {0: Ends(0.1, 0.93, 0.94), 1: Ends(0.1, 0.68, best), 2: Ends(0.1, 0.91, 0.93)}
    assert ("seed 1 " in describe_collapsed_seeds("test_accuracy", ends)) == is_named


@pytest.mark.slow
def test_on_recorded_runs_it_seldom_chooses_a_setting_that_fails():
    lattices = cliff_lattices.load_lattices().values()
    assert np.mean([cliff_lattices.measure(lattice, Careful()).failed for lattice in lattices]) <= 0.03


@pytest.mark.slow
@pytest.mark.full
def test_the_published_table_is_that_of_the_replay():
    assert cliff_lattices.tabulate() in RESULTS.read_text()
