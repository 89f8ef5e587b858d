"""Masks, integers, float64 arrays and buffers in a deployment."""

import numpy as np
import pytest
from flwr.app import ArrayRecord

import fedsim.flower
from fedsim.core import ScenarioError
from tests.flower.superlink import SuperLink, build_record

NODES = {500: 0, 600: 1, 700: 2}
CONSTANTS = {
    "mask": np.triu(np.full((3, 3), -np.inf, "f"), 1),
    "n.running_var": np.float32([np.inf, np.nan, 1]),
    "half": np.float16([-np.inf, 2]),
    "lowest": np.full(2, np.finfo("f").min),
    "seeds": np.int64([2**24 + 1, 2**63 - 1, -(2**63), -3]),
    "hashes": np.uint64([2**64 - 1]),
    "flags": np.array([True, False]),
    "step": np.array(2**40 + 1),
}


def train(step, arrays, rule="fedavg", rounds=3, **options):
    grid = SuperLink(NODES, step=step)
    strategy = fedsim.flower.strategy(rule, num_clients=3, fraction_evaluate=0.0, **options)
    result = strategy.start(grid, arrays, rounds).arrays
    return {name: array.numpy() for name, array in result.items()}, grid


@pytest.mark.parametrize("more", [{}, {"double": np.array([0.1, 1e300, -np.inf])}])
@pytest.mark.parametrize("rule", ["fedavg", "fedvarp", "fedadam", "median", "geometric_median", "fedexp"])
@pytest.mark.slow
def test_constant_arrays_arrive_unchanged_also_after_resuming(rule, more, tmp_path, logged):
    def step(values, client):
        return values + 1 if values.shape == (5,) else values

    constants = CONSTANTS | more
    train(step, build_record(x=np.zeros(5, "f"), **constants), rule, 2, out=tmp_path / "run")
    zeros = {name: np.zeros_like(values) for name, values in constants.items()}
    model, grid = train(step, build_record(x=np.zeros(5, "f"), **zeros), rule, 4, out=tmp_path / "run")
    assert model["x"].min() > 0
    assert not logged()
    with np.load(tmp_path / "run" / "params.npz") as saved:
        for name, values in constants.items():
            for found in (model[name], saved[name], grid.received[-1].content["arrays"][name].numpy()):
                np.testing.assert_array_equal(found, values, strict=True)


def test_finite_entries_beside_infinite_ones_train():
    model, _ = train(lambda values, client: values + client, build_record(x=np.float32([0, -np.inf])))
    assert model["x"].tolist() == [3, -np.inf]


def test_reply_that_changes_an_infinite_entry_is_rejected(logged):
    train(lambda values, client: values if client else np.zeros(1, "f"), build_record(x=np.float32([np.inf])), rounds=1)
    assert len(logged("client 0")) == len(logged()) == 1


@pytest.mark.parametrize("rule", ["fedavg", "fedvarp"])
@pytest.mark.parametrize("step", [1e-12, 0.1])
def test_float64_keeps_its_precision(rule, step):
    model, _ = train(lambda values, client: values + client * step, build_record(x=np.array([1 / 3])), rule)
    assert model["x"] == pytest.approx([1 / 3 + 3 * step], rel=1e-15, abs=0)


@pytest.mark.parametrize("start", [0, -7, 10**9 + 7, 2**62 + 1])
def test_counters_are_averaged_exactly(start):
    def step(values, client):
        return values + (2**30 + 1) * client

    model, _ = train(step, build_record(x=np.zeros(1, "f"), count=np.array(start)))
    assert model["count"] == start + 3 * (2**30 + 1)


def test_float16_model_adds_up_updates_below_its_precision():
    model, _ = train(lambda values, client: values + 1, build_record(x=np.float16([1])), rounds=20, server_lr=1e-4)
    assert model["x"][0] > 1


@pytest.mark.parametrize(("buffers", "is_positive"), [(None, False), ([], False), ([1], True), (["1"], True)])
def test_positional_arrays_get_a_warning_until_the_buffers_are_named(buffers, is_positive, logged):
    arrays = ArrayRecord([np.zeros(2, "f"), np.ones(2, "f")])
    _, grid = train(lambda x, client: x / 5, arrays, "fedstale", 6, probabilities=0.3, beta=1.0, buffers=buffers)
    assert all(message.content["arrays"]["1"].numpy().min() > 0 for message in grid.received) == is_positive
    assert len(logged("buffers=")) == (buffers is None)


def test_buffers_are_found_by_the_end_of_their_name_and_are_part_of_a_saved_deployment(tmp_path):
    arrays = build_record(**{"x": np.zeros(1, "f"), "norm.moving_mean": np.zeros(1, "f")})
    options = {"server_lr": 2.0, "out": tmp_path / "run"}
    model, _ = train(lambda x, client: x + 1, arrays, buffers=["moving_mean"], **options)
    assert (model["x"], model["norm.moving_mean"]) == (6, 3)
    with pytest.raises(ScenarioError, match=r"^out: "):
        train(lambda x, client: x + 1, arrays, **options)


@pytest.mark.parametrize("buffers", [["y"], [1], "x"])
def test_unknown_buffer_is_rejected(buffers):
    with pytest.raises(ScenarioError, match=r"^buffers: "):
        train(None, build_record(x=np.zeros(1, "f")), buffers=buffers)


def count_up(values, client):
    if values.dtype == bool:
        return ~values
    return values + 5 if values.size == 1 else values


@pytest.mark.parametrize("rule", ["fedavg", "fedvarp"])
def test_folder_holds_the_returned_integers_and_a_restart_continues_from_them(rule, tmp_path):
    arrays = build_record(x=np.zeros(1, "f"), count=np.array(0), step=np.array(2**40), flag=np.array([False]))
    for rounds in (3, 4):
        model, _ = train(count_up, arrays, rule, rounds, out=tmp_path / "run")
        assert (model["count"], model["step"], model["flag"]) == (5 * rounds, 2**40 + 5 * rounds, rounds % 2)
        with np.load(tmp_path / "run" / "params.npz") as saved:
            np.testing.assert_equal(dict(saved), model)


def test_initial_integers_in_a_state_of_release_0_6_are_recovered(tmp_path):
    arrays = build_record(x=np.zeros(1, "f"), count=np.array(0), seeds=CONSTANTS["seeds"])
    train(count_up, arrays, out=tmp_path / "run")
    file = tmp_path / "run" / "checkpoints" / "state.npz"
    with np.load(file) as saved:
        state = {name: saved[name] for name in saved if name != "#current_integers"}
    np.savez(file, **state | {"#kept.count": np.array([0])})
    model, _ = train(count_up, arrays, rounds=4, out=tmp_path / "run")
    assert (model["count"], model["seeds"].tolist()) == (20, CONSTANTS["seeds"].tolist())
