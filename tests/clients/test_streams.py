"""A client's result does not depend on which other clients train in the same batch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch

from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lanes import joined_loss as softmaxes
from fedsim.clients.kernels.lanes.batching import Lane, LazyLaneTrainingResults, MultiLaneTrainer
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids
from fedsim.data import QuadraticData
from fedsim.models import Model
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.point import Point
from tests.clients.fakes import collect, full_except, ragged

MODELS: dict[str, tuple[Model, tuple[int, ...]]] = {
    "linear": (Linear(), (6,)),
    "odd": (Mlp(hidden=(33, 7)), (13,)),
    "small": (Mlp(hidden=(8, 5)), (2, 3)),
    "even": (Mlp(hidden=(64,)), (64,)),
}
"""Models whose matrix products have many sizes, with aligned and unaligned operands."""
AMOUNTS: dict[str, dict[str, Any]] = {"steps": {"local_steps": 3}, "epochs": {"local_epochs": 2}}
REGULARIZED = {"proximal_mu": 0.1, "weight_decay": 0.01, "momentum": 0.5}
CLIENTS = 40


def lanes_of(trainer: Trainer, draw: np.random.Generator, capacity: int, rounds: int = 2) -> list[Lane]:
    """Return lanes of 1 to 8 clients of one run, from its own parameters, in one of the first rounds."""
    params = trainer.create_initial_model() + np.float32(0.01) * draw.standard_normal(trainer.layout.size).astype(
        np.float32
    )
    found = []
    for _ in range(4):
        clients = np.sort(draw.choice(CLIENTS, draw.integers(1, 9), replace=False))
        assert trainer.lane_splitter is not None, "a stack has no buffers"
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


@pytest.mark.slow
@pytest.mark.parametrize("capacity", [pytest.param(10, marks=pytest.mark.full), 200])
@pytest.mark.parametrize("options", [{}, REGULARIZED], ids=["plain", "regularized"])
@pytest.mark.parametrize("amount", AMOUNTS)
@pytest.mark.parametrize("name", full_except(MODELS, "odd"))
def test_joined_lanes_of_several_runs_equal_separate_lanes(
    name: str, amount: str, options: dict[str, Any], capacity: int
) -> None:
    draw = np.random.default_rng(len(name) + capacity)
    model, shape = MODELS[name]
    lanes: list[Lane] = []
    for batch_size in (4, 16):
        sets = [ragged(shape, draw.integers(low, 31, CLIENTS)) for low in (0, 30)]
        work = LocalTrainingConfig(batch_size=batch_size, lr=0.1, **AMOUNTS[amount], **options)
        trainers = [Trainer(model, work, data, seed) for data in sets for seed in (1, 2)]
        lanes += [lane for trainer in trainers for lane in lanes_of(trainer, draw, capacity)]
    assert_as_alone(lanes)


def test_lanes_of_clients_without_examples_join_those_of_other_runs() -> None:
    data, lanes = ragged((6,), np.array([0, 9, 0, 5])), []
    for seed, cohorts in ((1, [[0]]), (2, [[2], [1, 3]])):
        trainer = Trainer(Linear(), LocalTrainingConfig(local_steps=2), data, seed)
        assert trainer.lane_splitter is not None
        lanes += [
            lane
            for ids in cohorts
            for lane in trainer.lane_splitter.split_into_lanes(trainer.create_initial_model(), np.array(ids), 1)
        ]
    assert_as_alone(lanes)


def test_joined_runs_keep_their_own_learning_rates() -> None:
    draw = np.random.default_rng(5)
    data = ragged((6,), np.full(CLIENTS, 20))
    trainers = [Trainer(Linear(), LocalTrainingConfig(lr=lr, local_steps=2), data, 1) for lr in (0.1, 0.01, 0.1)]
    assert_as_alone([lane for trainer in trainers for lane in lanes_of(trainer, draw, 100)])


def test_joined_lanes_keep_their_own_adjustments() -> None:
    draw = np.random.default_rng(4)
    trainer = Trainer(
        Mlp(hidden=(33, 7)), LocalTrainingConfig(local_steps=3, batch_size=6), ragged((13,), np.full(CLIENTS, 9)), 1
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


def test_a_small_limit_on_pending_updates_changes_no_result(monkeypatch: pytest.MonkeyPatch) -> None:
    data = ragged((6,), np.full(CLIENTS, 20))
    trainer = Trainer(Linear(), LocalTrainingConfig(local_steps=1), data, 1)
    monkeypatch.setattr("fedsim.clients.kernels.lanes.batching.MAX_PENDING_UPDATE_BYTES", 4 * trainer.layout.size * 10)
    draw = np.random.default_rng(1)
    assert_as_alone([lane for _ in range(4) for lane in lanes_of(trainer, draw, 100)])


def test_an_error_is_raised_only_for_the_affected_lanes(monkeypatch: pytest.MonkeyPatch) -> None:
    sets = [ragged((6,), np.full(CLIENTS, count)) for count in (20, 3)]
    trainers = [Trainer(Linear(), LocalTrainingConfig(local_steps=1), data, 1) for data in sets]
    draw = np.random.default_rng(2)
    lanes = [lane for trainer in trainers for lane in lanes_of(trainer, draw, 100)]
    bad: Any = lanes[0].kernel
    wanted = [lane.kernel.train(lane.params, lane.clients, lane.round).select_clients(np.arange(len(lane.clients)))
              for lane in lanes[4:]]  # fmt: skip

    def broken(clients: Any, positions: Any) -> Any:
        raise OSError("the disk is gone")

    monkeypatch.setattr(bad.source, "gather_examples", broken)
    results: LazyLaneTrainingResults = MultiLaneTrainer().train(lanes)
    for number in range(4):
        with pytest.raises(OSError, match="the disk is gone"):
            list(results.iterate_lanes(range(number, number + 1)))
    for number, before in enumerate(wanted, start=4):
        assert_same(next(results.iterate_lanes(range(number, number + 1))), before)


@pytest.mark.parametrize(("broad", "sizes"), [(1, (5, 33, 1, 16)), (7, (3, 9, 2)), (16, (1, 2, 4))])
def test_the_joined_softmax_equals_separate_softmaxes(broad: int, sizes: tuple[int, ...]) -> None:
    vector = softmaxes.detect_simd_width()
    assert vector is not None, "the SIMD width of this processor is detected"
    lanes = np.repeat(np.arange(len(sizes)), sizes)
    front = torch.randn((10, len(lanes), broad), generator=torch.Generator().manual_seed(3)).mul_(4)
    together = softmaxes.log_softmax(front, softmaxes.find_examples_left_over_by_simd(lanes, broad, vector), vector)
    alone = [torch.log_softmax(part.contiguous(), dim=0) for part in torch.split(front, list(sizes), dim=1)]
    assert torch.equal(together, torch.cat(alone, dim=1))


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
