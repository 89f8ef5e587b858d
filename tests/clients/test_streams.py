"""A client's result does not depend on which other clients train in the same batch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lanes.batching import Lane, MultiLaneTrainer
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids
from fedsim.data import QuadraticData
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.point import Point
from tests.clients.fakes import collect, ragged

CLIENTS = 40


def lanes_of(trainer: Trainer, draw: np.random.Generator, capacity: int, rounds: int = 2) -> list[Lane]:
    """Return lanes of 1 to 8 clients of one run, from its own parameters, in one of the first rounds."""
    params = trainer.create_initial_model() + np.float32(0.01) * draw.standard_normal(trainer.layout.size).astype(
        np.float32
    )
    found = []
    for _ in range(4):
        clients = np.sort(draw.choice(CLIENTS, draw.integers(1, 9), replace=False))
        assert trainer.lane_splitter is not None, "the model has no buffers"
        (lane,) = trainer.lane_splitter.split_into_lanes(params, clients, int(draw.integers(1, rounds + 1)))
        found.append(Lane(lane.kernel, lane.params, lane.clients, lane.round, capacity))
    return found


def assert_same(got: LaneResult, wanted: LaneResult) -> None:
    for name in ("clients", "deltas", "losses", "steps", "examples"):
        np.testing.assert_array_equal(getattr(got, name), getattr(wanted, name), strict=True)


def assert_as_alone(lanes: list[Lane]) -> None:
    """Assert that each joined lane gets bitwise the same result as when it trains separately."""
    results = MultiLaneTrainer().train(lanes)
    for number, lane in enumerate(lanes):
        wanted = lane.train_separately(lane.adjustments).select_clients(np.arange(len(lane.clients)))
        (got,) = results.iterate_lanes(range(number, number + 1))
        assert_same(got, wanted)


@pytest.mark.parametrize("capacity", [10, 200])
@pytest.mark.parametrize("amount", [{"local_steps": 3}, {"local_epochs": 2, "momentum": 0.5, "proximal_mu": 0.1}])
def test_joined_lanes_equal_separate_lanes(amount: dict[str, Any], capacity: int) -> None:
    draw = np.random.default_rng(capacity)
    work = LocalTrainingConfig(batch_size=4, lr=0.1, kernel="native", **amount)
    trainer = Trainer(Mlp(hidden=(33, 7)), work, ragged((13,), draw.integers(0, 31, CLIENTS)), 1)
    assert_as_alone([lane for _ in range(3) for lane in lanes_of(trainer, draw, capacity)])


def test_joined_lanes_keep_their_own_adjustments() -> None:
    draw = np.random.default_rng(4)
    trainer = Trainer(
        Mlp(hidden=(33, 7)),
        LocalTrainingConfig(local_steps=3, batch_size=6, kernel="native"),
        ragged((13,), np.full(CLIENTS, 9)),
        1,
    )
    rows = draw.standard_normal((CLIENTS, trainer.layout.size)).astype(np.float32)
    kinds: list[Callable[[Ids], TrainingAdjustments] | None] = [
        None,
        lambda clients: TrainingAdjustments(shift=rows[clients]),
        lambda clients: TrainingAdjustments(shift=rows[clients], proximal_mu=0.3),
        lambda clients: TrainingAdjustments(start=0.1 * rows[clients], lr_factor=0.5),
    ]
    lanes = [lane for _ in range(3) for lane in lanes_of(trainer, draw, 200, rounds=1)]
    assert_as_alone([replace(lane, build_adjustments=kinds[number % 4]) for number, lane in enumerate(lanes)])


@pytest.mark.parametrize("lane", [2, 5])
def test_lane_size_does_not_matter_if_batches_fill_simd_vectors(lane: int) -> None:
    data = ragged((13,), np.arange(16, 29))
    some, all_of_them = (
        Trainer(Mlp(hidden=(9,)), LocalTrainingConfig(local_steps=3, batch_size=16, lane=length), data, 1)
        for length in (lane, 13)
    )
    got, wanted = (collect(trainer, np.arange(13)) for trainer in (some, all_of_them))
    assert_same(got, wanted)


def test_an_error_is_raised_only_for_the_affected_lane() -> None:
    trainer = Trainer(
        Linear(), LocalTrainingConfig(local_steps=1, kernel="native"), ragged((6,), np.full(CLIENTS, 20)), 1
    )
    first, second, *others = lanes_of(trainer, np.random.default_rng(2), 100, rounds=1)
    wanted = [lane.train_separately(lane.adjustments).select_clients(np.arange(len(lane.clients))) for lane in others]

    def fail(clients: Ids) -> TrainingAdjustments:
        raise OSError("the disk is gone")

    results = MultiLaneTrainer().train([first, replace(second, build_adjustments=fail), *others])
    next(results.iterate_lanes(range(1)))
    with pytest.raises(OSError, match="the disk is gone"):
        next(results.iterate_lanes(range(1, 2)))
    for got, before in zip(results.iterate_lanes(range(2, 4)), wanted, strict=True):
        assert_same(got, before)


def assert_independent_of_grouping(
    kernel: Any, params: npt.NDArray[np.float32], clients: npt.NDArray[np.int64]
) -> None:
    """Assert that clients get bitwise the same results in small groups as when all of them train together."""
    together = kernel.train(params, clients, 2).select_clients(np.arange(len(clients)))
    for size in (1, 2, 3, 5):
        for first in range(0, len(clients), size):
            here = np.arange(first, min(first + size, len(clients)))
            assert_same(kernel.train(params, clients[here], 2), together.select_clients(here))


def test_the_sequential_kernel_does_not_depend_on_grouping() -> None:
    trainer = Trainer(Mlp(hidden=(8, 5)), LocalTrainingConfig(lane=1, local_epochs=2, batch_size=4), ragged((2, 3)), 7)
    assert_independent_of_grouping(trainer._kernel, trainer.create_initial_model(), np.arange(7))


def test_the_quadratic_kernel_does_not_depend_on_grouping() -> None:
    draw = np.random.default_rng(0)
    data = QuadraticData(draw.standard_normal((11, 5)), draw.random(11) + 0.5, 0.3)
    trainer = Trainer(Point(init=(0.5,) * 5), LocalTrainingConfig(local_steps=4, momentum=0.5), data, 7)
    assert_independent_of_grouping(trainer._kernel, trainer.create_initial_model(), np.arange(11))
