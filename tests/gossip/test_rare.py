"""`preset: rare`, its options and the clients' shares, beside a plain NumPy loop."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.graphs.sampled import Sampled
from fedsim.scenario import from_dict
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.peers import planning
from tests.clients.fakes import full_except
from tests.combinations.cases import Result, change
from tests.gossip import functions
from tests.gossip.test_churn import CENTERS, CHURN, FAILURES, STARTS

STEPS = np.repeat([2, 3], [8, 4])
LEAVES_AT = 9
DRAWS = np.random.default_rng(3).random((14, 12)) < np.linspace(0, 0.9, 12)
DRAWS[[0, 5]] = False
RARE = change(
    CHURN,
    {
        "client.momentum": 0,
        "participation.cohorts": [np.flatnonzero(row).tolist() for row in DRAWS],
        "groups": {"stay": {"size": 8}, "tail": {"leaves_at": LEAVES_AT, "client": {"local_steps": 3}}},
        "strategy.preset": "rare",
        "evaluate.every": 1,
    },
)


def ref(name):
    return f"{functions.__file__}:{name}"


def draw_sampled(round, present):
    graph = Sampled().draw_among(EnvironmentInfo(2, 12), round, present)
    return zip(graph.receivers, graph.senders, strict=True)


def run_plain_loop(trained_by_round, cutoff=50, average=None, draw=draw_sampled, metropolis=False, counts_all=False):
    """Return the models, the mean model and the metrics by round. Only the random edges come from fedsim."""
    x, work, age, last, seen = STARTS.copy(), np.zeros((12, 12)), np.zeros(12), [], set()
    intervals, metrics = [[] for _ in range(12)], {}
    for round, trained in enumerate(trained_by_round, 1):
        staying = range(12 if round < LEAVES_AT else 8)
        present = np.intersect1d(np.flatnonzero(DRAWS[round - 1]), staying)
        edges = {frozenset(pair) for pair in draw(round, present)}
        w = np.array([np.mean(lengths or 1) for lengths in intervals])
        sources = np.arange(12)
        for i in set(present) - set(last):
            sources[i] = max([i, *(j for j in present if {i, j} in edges)], key=age.__getitem__)
        x, work, age = x[sources], work[sources], age[sources]
        for i in trained:
            x[i] = CENTERS[i] + 0.9 ** STEPS[i] * (x[i] - CENTERS[i])
            work[i, i] += STEPS[i]
            age[i] += 1
        old_x, old_work, old_age = x.copy(), work.copy(), age.copy()
        heard = {i: [j for j in trained if j == i or {i, j} in edges] for i in trained}
        for i, js in heard.items():
            m, own = w[js] / w[js].sum(), js.index(i)
            if metropolis:
                m = np.array([w[j] / max(w[js].sum(), w[heard[j]].sum()) for j in js])
                m[own] += 1 - m.sum()
            xbar = m @ old_x[js] if average is None else average(old_x[js], m, own)
            x[i] = (xbar - xbar.mean()) * np.sqrt(m @ old_x[js].var(axis=1) / xbar.var()) + xbar.mean()
            work[i], age[i] = m @ old_work[js], old_age[js].max()
        for i, lengths in enumerate(intervals):
            if i in trained or round - sum(lengths) == cutoff:
                lengths.append(round - sum(lengths))
        last, seen = trained, seen | set(trained)
        counted = sorted(seen & set(staying)) if seen and not counts_all else list(range(12))
        mean, shares = x[counted].mean(axis=0), work[counted].sum(axis=0)
        messages = (sources != np.arange(12)).sum() + sum(len(js) - 1 for js in heard.values())
        found = {
            "bytes_up": (4 * 6 + 16 + 8) * messages,
            "distance": np.linalg.norm(mean - CENTERS.mean(axis=0)),
            "node_loss_mean": 0.5 * ((x[counted, None] - CENTERS) ** 2).sum(axis=2).mean(),
            "consensus_distance": ((x[counted] - mean) ** 2).sum(axis=1).mean(),
        }
        if seen and average is None:
            found["objective_tv"] = 0.5 * np.abs(shares / shares.sum() - 1 / 12).sum()
            found["group_weight.tail"] = shares[8:].sum() / shares.sum()
        metrics |= {(round, name): value for name, value in found.items()}
    return x, mean, metrics


CASES = {
    "rare": ({}, {}),
    "cutoff and failures": (FAILURES | {"strategy.cutoff": 2}, {"cutoff": 2}),
    "metropolis, mean of all": (
        {"strategy.mixing": "metropolis", "strategy.mean_of": "all"},
        {"metropolis": True, "counts_all": True},
    ),
    "median": ({"strategy.average": ref("median")}, {"average": lambda x, m, own: np.median(x, axis=0)}),
    "own model and an option": (
        {"strategy.average": {"kind": ref("clipped"), "radius": 0.2}},
        {"average": lambda x, m, own: functions.clipped(x, m, own, 0.2)},
    ),
    "custom graph": (FAILURES | {"strategy.topology": ref("chain")}, {"draw": functions.chain}),
}


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name != "rare")) for name in CASES])
def test_run_equals_a_plain_numpy_loop(name, run, trained_by_round):
    keys, options = CASES[name]
    result = run(RARE, keys)
    models, mean, metrics = run_plain_loop(trained_by_round, **options)
    np.testing.assert_allclose(result.arrays["nodes"], models, atol=2e-6)
    (saved,) = (array for name, array in result.arrays.items() if not name.startswith(("nodes", "clients")))
    np.testing.assert_allclose(saved, mean, atol=2e-6)
    assert {key: result.metrics[key] for key in metrics} == pytest.approx(metrics, rel=1e-5)


RANDOM_PLUGINS = {"strategy.average": ref("pick"), "strategy.topology": ref("shuffled_ring")}
VARIANTS = {"rare": FAILURES | {"strategy.evaluate_nodes": 2}, "plugins": RANDOM_PLUGINS}


@pytest.mark.slow
@pytest.mark.parametrize("name", full_except(VARIANTS, "rare"))
def test_resumed_run_has_the_same_bits(name, run):
    scenario = change(RARE, VARIANTS[name] | {"checkpoint": {"every": 7}})
    half = run(scenario, {"rounds": 7})
    assert run(scenario).find_differences(Result(fedsim.resume(half.run.folder, rounds=14))) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", full_except(VARIANTS, "plugins"))
@pytest.mark.parametrize("kind", ["processes", pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.full])])
def test_hosts_have_the_same_bits(kind, name, run, request):
    scenario = change(RARE, VARIANTS[name] | {"engine.nodes": 3, "evaluate.every": 7})
    engine = {"kind": kind, "nodes": 3, "hosts": 2}
    if kind == "ray":
        engine["address"] = request.getfixturevalue("cluster")
    else:
        request.getfixturevalue("quick_hosts")
    serial, other = run(scenario), run(scenario, {"engine": engine})
    assert serial.find_different_arrays(other) == []
    assert serial.run.final == other.run.final
    assert serial.read("objective_tv") == other.read("objective_tv")


@pytest.mark.slow
def test_score_describes_the_clients_that_stay(run, caplog):
    scenario = {
        "name": "departures",
        "rounds": 40,
        "engine": {"kind": "serial", "nodes": 1},
        "evaluate": {"every": 100},
        "data": {"dataset": "digits", "clients": 30},
        "model": {"name": "mlp", "hidden": [32, 32]},
        "client": {"local_steps": 5, "batch_size": 16, "lr": 0.2},
        "groups": {"stay": {"size": 6}, "tail": {"leaves_at": 3}},
        "strategy": {"name": "gossip", "preset": "churn", "evaluate_nodes": 4},
    }
    active = run(scenario)
    assert "mean model" not in caplog.text
    everyone = run(scenario, {"strategy.mean_of": "all"})
    assert "80% of the mean model" in caplog.text
    np.testing.assert_array_equal(active.arrays["nodes"], everyone.arrays["nodes"])
    final = active.run.final
    assert min(final["test_accuracy"], final["node_accuracy_min"]) > 0.8 > everyone.run.final["test_accuracy"]


def test_end_of_a_trace_counts_as_leaves_at_does(run):
    Path("trace.csv").write_text(
        "client,start_s,end_s\n" + "".join(f"{i},0,{99 if i < 8 else 25}\n" for i in range(12))
    )
    trace = {"kind": "trace", "file": "trace.csv", "round_s": 10, "cycle": False}
    traced = run(RARE, {"rounds": 5, "participation": trace})
    leaving = run(RARE, {"rounds": 5, "participation": {"kind": "full"}, "groups.tail.leaves_at": 4})
    for metric in ("distance", "objective_tv"):
        assert traced.read(metric) == leaving.read(metric)


def test_balance_multiplies_unequal_client_weights():
    rule = Gossip(preset="rare")
    world = EnvironmentInfo(1, 3)
    state = rule.start(world)
    for round, cohort in enumerate(map(np.array, ([0], [0, 1], [0, 2], [0, 1, 2])), 1):
        plan = planning.plan_round(rule, state, world, round, cohort)
        state, exchange = planning.plan_merge(rule, plan, world, cohort, np.array([0.5, 0.3, 0.2]))
    # The mean intervals are 1, 2 and 3.
    np.testing.assert_allclose(exchange.rows.to_dense(3), np.tile([5, 6, 6], (3, 1)) / 17)


@pytest.mark.parametrize(("trained", "warns"), [(7, True), (8, False)])
def test_warning_needs_more_than_a_fifth(trained, warns, run, caplog):
    keys = {"data.centers": [[0.0]] * 10, "model.init": [1.0], "participation.cohorts": [list(range(trained))]}
    run(CHURN, keys | {"rounds": 1, "strategy.mean_of": "all"})
    assert ("strategy.mean_of" in caplog.text) == warns


@pytest.mark.parametrize(
    ("key", "value", "others"),
    [
        ("strategy.balance", "intervals", {"strategy.tracking": True}),
        ("strategy.balance", "intervals", {"strategy.asynchronous": {}}),
        ("strategy.balance", "intervals", {"uplink": {"codec": "topk", "k": 1}}),
        ("strategy.average", ref("median"), {"strategy.tracking": True}),
        ("strategy.average", ref("median"), {"uplink": {"codec": "topk", "k": 1}}),
    ],
)
def test_option_is_rejected_where_it_has_no_meaning(key, value, others):
    with pytest.raises(ScenarioError) as error:
        from_dict(change(RARE, {"strategy.preset": "plain", "strategy.consensus_lr": 0.5, key: value, **others}))
    assert [problem.key for problem in error.value.problems] == [key]
