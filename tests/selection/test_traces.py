"""The selectors against traces by hand, and against the scores of Oort's own code (commit 05a3aa1)."""

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo
from fedsim.participation import Feedback, SelectionRound
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.full import Full
from fedsim.participation.selectors import oort, optimal
from fedsim.participation.selectors.oldest import Oldest
from fedsim.participation.selectors.power_of_choice import PowerOfChoice
from tests.selection.conftest import CLASSIFIER, QUADRATIC

GREEDY = {"how": "oort", "exploration": 0, "cutoff": None}
SPEEDS = {"devices": {"steps_per_s": [4, 1, 2], "up_bytes_per_s": 1e15, "down_bytes_per_s": 1e15}}
TRACES = {
    "oldest": ({"how": "oldest"}, {}, [0, 1, 2, 0, 2], 0.288167),
    "full loss": ({"how": "power_of_choice", "candidates": 3}, {}, [1, 2, 1, 2, 2], 0.510474),
    "batch loss": ({"how": "power_of_choice", "candidates": 3, "loss": "batch"}, {}, [1, 2, 1, 2, 2], 0.510474),
    "last loss": ({"how": "power_of_choice", "candidates": 3, "loss": "last"}, {}, [1, 2, 2, 1, 2], 1.097994),
    "oort": (GREEDY, {}, [1, 2, 2, 1, 2], 1.097994),
    "oort with speeds": (GREEDY, SPEEDS, [0, 2, 0, 0, 2], -0.250035),
}
FOUR = {
    "rounds": 1,
    "data": {"dataset": "quadratic", "centers": [[4.0], [8.0], [12.0], [40.0]]},
    "model.init": [0.0],
    "client": {"local_steps": 1, "lr": 1.0},
    "participation": {"kind": "full", "select": {"how": "optimal", "size": 2}},
}


def view(number, count, size, sizes=None, **answers):
    """Return a round in which all clients are available."""
    queries = SimpleNamespace(num_examples=np.ones(count) if sizes is None else np.array(sizes), **answers)
    return SelectionRound(number, np.arange(count), size, 0, queries)


@pytest.fixture
def calls(monkeypatch):
    """Return a function that records the arguments and results of a module's function."""

    def spy(module, name):
        function, seen = getattr(module, name), []
        monkeypatch.setattr(module, name, lambda *args: seen.append((args, function(*args))) or seen[-1][1])
        return seen

    return spy


@pytest.mark.parametrize("name", TRACES)
@pytest.mark.slow
def test_quadratic_traces(name, run):
    select, keys, chosen, x = TRACES[name]
    result = run(QUADRATIC, {"participation.select": {**select, "size": 1}, **keys})
    assert result.cohorts == [[client] for client in (0, 1, 2, *chosen)]
    assert result.x == pytest.approx(x, abs=2e-6)
    assert list(result.read("num_available").values()) == [1, 1, 1, 3, 3, 3, 3, 2]


def test_scores_of_oort_in_round_4(run, calls):
    scores, penalties = calls(oort, "compute_scores"), calls(oort, "compute_penalties")
    run(QUADRATIC, {"participation.select": {**GREEDY, "size": 1}, "rounds": 4, **SPEEDS})
    assert scores[0][1] == pytest.approx([0.372369, 1.263277, 1.033140], abs=2e-6)
    assert scores[0][1] * penalties[0][1] == pytest.approx([0.372369, 0.078955, 0.258285], abs=2e-6)


def test_scores_equal_those_of_the_authors_code():
    scores = oort.compute_scores(np.array([10.0, 8, 2]), np.array([9, 9, 1]), 10)
    penalties = oort.compute_penalties(np.array([20.0, 10, 5]), 50, 3)
    assert scores * penalties == pytest.approx([0.289988, 0.910013, 0.480103], abs=1e-6)


def test_oort_squares_the_loss_of_each_example(run, calls, tmp_path):
    scores = calls(oort, "compute_scores")
    x, y = np.zeros((4, 1), "f4"), np.array([1, 3, 2, 2], "f4")
    np.savez(tmp_path / "line.npz", x=x, y=y, x_test=x, y_test=y, who=[0, 0, 1, 1])
    (tmp_path / "zero.py").write_text(
        "import torch\nclass Zero(torch.nn.Linear):\n"
        "    def __init__(self):\n        super().__init__(1, 1, bias=False)\n"
    )
    keys = {
        "rounds": 3,
        "data": {"dataset": "npz", "path": "line.npz", "partition": {"kind": "natural", "column": "who"}},
        "model": {"name": "./zero.py:Zero"},
        "task": {"loss": "mse"},
        "client": {"local_epochs": 1, "batch_size": 2, "lr": 0.1},
        "participation": {"kind": "schedule", "cohorts": [[0], [1], [0, 1]], "select": {**GREEDY, "size": 1}},
        "engine.nodes": 1,
    }
    run(CLASSIFIER, keys)
    # The output is always 0, so the losses are (1, 9) and (4, 4).
    assert scores[0][0][0] == pytest.approx([2 * 41**0.5, 2 * 4])


@pytest.mark.parametrize(
    ("number", "num_known", "places"), [(1, 20, 1), (10, 20, 4), (99, 20, 8), (99, 3, 3), (1, 37, 7)]
)
def test_oort_shares_the_places_and_fills_them_all(number, num_known, places):
    selector, is_known = oort.Oort(size=10), np.arange(40) < num_known
    state = replace(selector.start(40), utilities=np.arange(40.0), last_rounds=is_known.astype(int))
    chosen = selector.select(state, view(number, 40, 10, predict_durations=lambda: None))
    assert (len(set(chosen)), is_known[chosen].sum()) == (10, places)


def test_oort_draws_only_above_the_cutoff_and_among_the_largest_untried_clients():
    selector = oort.Oort(size=2, exploration=0.2)
    utilities, last_rounds = np.zeros(12), np.zeros(12, int)
    utilities[:4], last_rounds[:4] = (1, 50, 80, 100), 10**6
    state = replace(selector.start(12), utilities=utilities, last_rounds=last_rounds)
    rounds = (view(number, 12, 2, np.arange(12), predict_durations=lambda: None) for number in range(2, 200))
    assert {client for round in rounds for client in selector.select(state, round)} == {2, 3, 7, 8, 9, 10, 11}


@pytest.mark.parametrize(("later", "percentiles"), [(1.02, [15, 20]), (2, [10, 15]), (7, [5, 10])])
def test_the_pacer_of_oort(later, percentiles):
    selector, one, seen = oort.Oort(size=1), np.array([0]), {}
    state = replace(selector.start(1), last_rounds=np.array([1]))
    for number in range(1, 61):
        seen[number] = state.percentile
        reports = {oort.SQUARED_LOSSES: np.array([later**2 if number >= 20 else 1.0]), oort.EXAMPLES: np.ones(1)}
        state = selector.observe(state, view(number, 1, 1), Feedback(one, one, reports))
    assert [seen[39], seen[40], seen[59], seen[60]] == [10, percentiles[0], *percentiles]


@pytest.mark.parametrize(
    ("sizes", "candidates", "shares"),
    [([1, 1, 1, 1], 2, [0, 1 / 6, 1 / 3, 1 / 2]), ([5, 3, 2, 0], 1, [0.5, 0.3, 0.2, 0])],
)
@pytest.mark.slow
def test_chances_under_power_of_choice(sizes, candidates, shares):
    selector = PowerOfChoice(size=1, candidates=candidates)
    rounds = (view(number, 4, 1, sizes, ask_losses=lambda ids, _: ids + 1.0) for number in range(2000))
    counts = Counter(selector.select(None, round).item() for round in rounds)
    assert [counts[client] / 2000 for client in range(4)] == pytest.approx(shares, abs=0.03)
    assert counts[shares.index(0)] == 0


def test_oldest_is_round_robin_and_moves_places_to_rare_clients():
    turns = Full(select=Oldest(size=2)).process(EnvironmentInfo(0, 6))
    cohorts = [turns.cohort(round).tolist() for round in range(6, 0, -1)]
    assert (sorted(np.ravel(cohorts[:3])), cohorts[:3]) == ([*range(6)], cohorts[3:])
    for select, share in ((Oldest(size=10), 0.31), (ClientSelection(size=10), 0.10)):
        process = Bernoulli(probabilities=(0.9,) * 50 + (0.1,) * 50, select=select).process(EnvironmentInfo(0, 100))
        places = np.concatenate([process.cohort(round) for round in range(1, 501)])
        assert (places >= 50).mean() == pytest.approx(share, abs=0.015)


@pytest.mark.parametrize(
    ("probabilities", "norms", "chances", "outcomes", "moments"),
    [
        ([1, 1, 1, 1], [1, 2, 3, 10], [1 / 6, 1 / 3, 1 / 2, 1], [10, 16, 22, 28], (16, 22)),
        ([0.25, 1, 1, 0.5], [4, 2, 3, 20], [4 / 9, 2 / 9, 1 / 3, 1], [20, 29, 38, 47], (29, 52)),
    ],
)
@pytest.mark.slow
def test_optimal_sampling(probabilities, norms, chances, outcomes, moments, run, calls):
    seen = calls(optimal, "compute_chances")
    strategy = {"name": "fedavg", "normalise": "inverse_probability", "probabilities": probabilities}
    for seed in range(3):
        result = run(QUADRATIC, {**FOUR, "strategy": strategy, "seed": seed})
        assert result.x == pytest.approx(outcomes[len(result.cohorts[0]) - 1])
    assert (seen[0][0][0].tolist(), seen[0][1]) == (norms, pytest.approx(chances))
    u = np.array(norms, float)
    rounds = (view(number, 4, 2, ask_norms=lambda _: u) for number in range(3000))
    draws = [optimal.Optimal(size=2).select(None, round) for round in rounds]
    updates = [(u[draw.clients] / draw.chances).sum() for draw in draws]
    assert (np.mean(updates), np.var(updates)) == pytest.approx(moments, rel=0.06)


def test_optimal_gives_no_chance_to_a_zero_term():
    assert optimal.compute_chances(np.array([0.0, 5, 0, 1]), 3).tolist() == [0, 1, 0, 1]
    assert optimal.compute_chances(np.zeros(3), 1).tolist() == [0, 0, 0]


@pytest.mark.parametrize(
    ("strategy", "beta"),
    [
        ({"name": "fedstale", "beta": 0.5}, 0.5),
        ({"name": "fedstale", "beta": "per_client"}, None),
        ({"name": "fedvarp", "normalise": "inverse_probability"}, 1.0),
    ],
)
@pytest.mark.slow
def test_optimal_sampling_with_stored_updates(strategy, beta, run, calls):
    """Follow the equations by hand. Only senders renew their stored update."""
    seen, p = calls(optimal, "compute_chances"), np.array([0.25, 1, 1, 0.5])
    keys = {"strategy": {**strategy, "probabilities": p.tolist()}, "rounds": 6, "client.lr": 0.1, "engine.nodes": 4}
    result = run(QUADRATIC, FOUR | keys)
    x, stored, betas = 0.0, np.zeros(4), np.full(4, beta or 0.5)
    for ((norms, _), chances), senders in zip(seen, result.cohorts, strict=True):
        deltas = 0.1 * (np.array([4, 8, 12, 40]) - x)
        terms = (deltas - betas * stored) / (4 * p)
        assert norms == pytest.approx(abs(terms), abs=1e-5)
        x += (terms[senders] / chances[senders]).sum() + (betas * stored).mean()
        for client in (client for client in senders if beta is None and stored[client]):
            betas[client] = np.clip(deltas[client] / stored[client], 0, 1)
        stored[senders] = deltas[senders]
    assert result.x == pytest.approx(x, rel=1e-5)


def test_optimal_estimates_the_availability_and_not_the_chance_of_sending(run):
    known, estimated = (
        run(
            QUADRATIC, FOUR | {"rounds": 6, "client.lr": 0.1, "strategy": {"name": "fedstale", "probabilities": source}}
        )
        for source in ("known", "estimated")
    )
    assert known.x == estimated.x


@pytest.mark.parametrize(
    ("select", "seconds"),
    [
        # The slowest answer takes 1 s for the download and 1 s for a pass. Client 1 then trains for 2 s and uploads.
        ({"how": "power_of_choice", "candidates": 3}, 2 + 2 + 0.5),
        # The slowest client downloads and trains for 3 s. The senders then only upload.
        ({"how": "optimal"}, 3 + 0.5),
    ],
)
def test_clients_that_are_only_asked_cost_downloads_and_time(select, seconds, run):
    keys = {
        "rounds": 1,
        "seed": 2,
        "participation": {"kind": "full", "select": {**select, "size": 1}},
        "strategy": {"name": "fedavg", "normalise": "inverse_probability", "probabilities": [1, 1, 1]},
        "devices": {"steps_per_s": [4, 1, 2], "up_bytes_per_s": 8, "down_bytes_per_s": 4},
    }
    result = run(QUADRATIC, keys)
    costs = [result.read(name)[1] for name in ("bytes_down", "bytes_up", "virtual_s")]
    assert costs == [12, 4 * len(result.cohorts[0]), seconds]
