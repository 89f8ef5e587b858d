"""`ClientRows` and `ClientDots` return one row per client, in ascending order of clients, on every engine."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim import conformance
from fedsim.core import FedsimError

from . import row_rules
from .scripted import population, run_scripted

RULES = Path(row_rules.__file__)
CENTERS = np.random.default_rng(3).normal(size=(7, 4))
COHORTS = [[0, 1, 2, 3, 4, 5, 6], [], [2], [1, 3, 4, 6], [0, 1, 5]]
QUADRATIC = {
    "rounds": len(COHORTS),
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
    "model": {"name": "point", "init": [1.0] * 4},
    "client": {"local_steps": 1, "lr": 0.5},
    "participation": {"kind": "schedule", "cohorts": COHORTS},
    "engine": {"kind": "serial", "nodes": 3},
}
DIGITS = {
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 12},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 16, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "faults": {"crash": 0.2},
    "on_client_error": "drop",
    "uplink": {"codec": "float16"},
    "engine": {"kind": "serial", "nodes": 3},
}


def run(scenario, rule, out, **overrides):
    done = fedsim.run({"name": "rows", "strategy": {"name": f"{RULES}:{rule}"}} | scenario, out=out, **overrides)
    with np.load(done.folder / "params.npz") as params:
        return np.concatenate([params[name].ravel() for name in params])


def test_median_equals_a_direct_computation(tmp_path):
    expected = np.ones(4)
    for cohort in filter(None, COHORTS):
        expected += np.median(0.5 * (CENTERS[cohort] - expected), axis=0)
    np.testing.assert_allclose(run(QUADRATIC, "Median", tmp_path), expected, atol=1e-6)


@pytest.mark.parametrize("nodes", [1, 3])
def test_selected_rows_and_dots_arrive_in_client_order_through_messages(nodes):
    deltas = np.random.default_rng(4).normal(size=(len(COHORTS) + 1, 7, 4)).astype(np.float32)
    found, *_ = run_scripted(
        row_rules.Ranked(), population(7), COHORTS, lambda t, i: deltas[t, i], size=4, nodes=nodes, order=reversed
    )
    expected, stored = np.zeros(4), np.zeros((7, 4))
    for round, cohort in enumerate(COHORTS, 1):
        for i in (i for i in cohort if i % 2):
            expected += (0.05 * i + 0.1 * np.tanh((i + 1) * deltas[round, i] @ stored[i])) * deltas[round, i]
        stored[cohort] = deltas[round, cohort]
    np.testing.assert_allclose(found[-1], expected, atol=1e-6)


def test_hosts_give_the_serial_results_with_crashes_and_compression(tmp_path, two_hosts):
    serial = run(DIGITS, "Ranked", tmp_path / "serial")
    hosts = run(DIGITS, "Ranked", tmp_path / "hosts", engine=two_hosts | {"nodes": 3})
    assert serial.tobytes() == hosts.tobytes()


@pytest.mark.slow
def test_the_probe_measures_the_median(tmp_path):
    scenario = QUADRATIC | {"name": "rows", "rounds": 1, "participation": {"kind": "full"}, "probe": {"every": 1}}
    done = fedsim.run(scenario, out=tmp_path, strategy={"name": f"{RULES}:Median"})
    bias = 0.5 * (np.median(CENTERS, axis=0) - CENTERS.mean(axis=0))
    assert done.rounds.query("metric == 'probe_bias2.this'")["value"].item() == pytest.approx(bias @ bias, rel=1e-5)


@pytest.mark.parametrize("rule", ["ClaimsLinear", "WrongSelection"])
def test_an_invalid_request_names_the_rule(tmp_path, rule):
    with pytest.raises(FedsimError, match=f"{rule}.*'deltas'"):
        run(QUADRATIC, rule, tmp_path)


def test_the_median_passes_the_conformance_checks():
    assert [law for law in conformance.RULE_CHECKS if not law(row_rules.Median()).holds] == []


def test_checks_of_sums_do_not_apply_to_a_rule_without_sums():
    verdicts = {verdict.name: verdict for verdict in (law(row_rules.Median()) for law in conformance.RULE_CHECKS)}
    assert not verdicts["adds up"].applies
    assert not verdicts["who replies"].applies
