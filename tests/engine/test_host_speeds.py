"""Work follows each host's measured speed. Time is simulated here; `benchmarks.hosts unequal` measures it."""

from collections import Counter

import numpy as np
import pytest

from fedsim.backends.host_speeds import RETRY_SHARE, HostSpeeds
from fedsim.backends.placement import Piece, RoundCosts, find_node_move
from fedsim.backends.processes.hosts import WorkerProcessPool
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict
from tests.engine.matrix import full_except
from tests.engine.test_any_host import SCENARIO

EXAMPLE_S = 2e-3


def simulate(costs, speeds, rounds):
    """Return each round's time over the ideal for the summed speed."""
    generator, ratios = np.random.default_rng(0), []
    for _ in range(rounds):
        sizes = generator.lognormal(4.5, 0.6, 32).astype(int)
        pieces = [Piece(k % len(speeds), k, 0, k, 1, size) for k, size in enumerate(sizes.tolist())]
        examples = dict(enumerate(np.bincount(costs.place(pieces, range(len(speeds))), sizes).tolist()))
        seconds = {host: count * EXAMPLE_S / speeds[host] for host, count in examples.items()}
        costs.measure(sum(seconds.values()), seconds, examples)
        ratios.append(max(seconds.values()) * sum(speeds) / (sizes.sum() * EXAMPLE_S))
    return ratios


@pytest.fixture
def costs():
    return RoundCosts(1e-3, 1000, 1e-4, 2e9)


def test_unequal_hosts_finish_together_also_after_a_swap(costs):
    assert max(simulate(costs, [1, 1, 0.5, 0.1], 8)[2:]) < 1.1
    assert max(simulate(costs, [0.1, 1, 0.5, 1], 8)[1:]) < 1.1
    assert costs.may_moving_pay_off([dict.fromkeys(range(4), 800)], 32)


def test_a_very_slow_host_is_tried_rarely_and_used_again_when_it_recovers(costs):
    ratios = simulate(costs, [1, 0.001], 300)[2:]
    assert np.median(ratios) == pytest.approx(1.001)
    assert np.mean(ratios) < 1 + 2 * RETRY_SHARE
    assert simulate(costs, [1, 1], 300)[-1] < 1.05


def test_warming_up_noise_and_a_single_pause_are_not_slowness():
    speeds = HostSpeeds()
    for seconds in (5.0, 0.21, 0.9, 0.19, 0.8):
        speeds.record({0: 0.2, 1: seconds}, {0: 100, 1: 100})
        assert speeds.unusual == {}
    speeds.record({0: 0.2, 1: 0.8}, {0: 100, 1: 100})
    assert speeds[1] == pytest.approx(0.25)


def test_a_node_leaves_a_slow_host_but_not_a_slightly_slower_one():
    held, costs = {0: [0, 1], 2: [2, 3]}, dict.fromkeys(range(4), 1.0)
    assert [find_node_move(held, costs, {2: speed}) for speed in (0.1, 0.7)] == [(2, 0), None]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", full_except(["fedavg", "fedvarp"], 1))
def test_a_host_that_reports_long_times_stops_training_and_no_bit_changes(strategy, quick_hosts, tmp_path, monkeypatch):
    call, wait = WorkerProcessPool.call, WorkerProcessPool.wait_for_result_copy
    trainings = Counter()

    def count(pool, host, method, *arguments):
        trainings[host] += method in ("handle_all", "train_pieces")
        return call(pool, host, method, *arguments)

    def replace_seconds(pool, reference, host, doing, *limit):
        answer = wait(pool, reference, host, doing, *limit)
        return (answer[0], [1.0, 1000.0][host]) if doing.startswith("train") else answer

    def restart_count(phase, round):
        if (phase, round) == ("choose", 4):
            trainings.clear()

    monkeypatch.setattr(WorkerProcessPool, "call", count)
    monkeypatch.setattr(WorkerProcessPool, "wait_for_result_copy", replace_seconds)
    scenario = SCENARIO | {"rounds": 6, "strategy": {"name": strategy}, "checkpoint": None}
    serial = execute_run(from_dict(scenario), out=tmp_path / "serial")
    on_hosts = from_dict(scenario | {"engine": {"kind": "processes", "hosts": 2}})
    run = execute_run(on_hosts, out=tmp_path / "run", on_phase=restart_count)
    assert +trainings == {0: 3}
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
