"""Small datasets and helpers for the tests of local training."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from fedsim.clients.kernels import LaneResult
from fedsim.clients.training import Trainer
from fedsim.core import Examples, LocalTrainingConfig
from fedsim.data import Partitioned
from fedsim.models import Model

COUNTS = np.array([5, 12, 1, 9, 0, 20, 7])


def full_except(cases: Iterable[Any], *gate: Any) -> list[Any]:
    """Return the cases of a parametrized test, with all but those in `gate` marked `full`."""
    cases = list(cases)
    assert all(case in cases for case in gate)
    return [case if case in gate else pytest.param(case, marks=pytest.mark.full) for case in cases]


def ragged(shape: tuple[int, ...], counts: npt.NDArray[np.int64] = COUNTS, classes: int = 4) -> Partitioned:
    """Return random examples, `counts[i]` of them for client i."""
    generator = np.random.default_rng(3)
    total = int(counts.sum())
    x = generator.standard_normal((total, *shape)).astype(np.float32)
    y = generator.integers(0, classes, total)
    offsets = np.concatenate([[0], np.cumsum(counts)])
    order = generator.permutation(total)
    for array in (x, y, order, offsets):
        array.setflags(write=False)
    return Partitioned(x, y, order, offsets, classes, Examples(x[:5], y[:5]))


def with_targets(data: Partitioned, y: npt.NDArray[Any], classes: int = 0) -> Partitioned:
    """Return the same examples with the targets `y`. `classes` is 0 for regression targets."""
    y.setflags(write=False)
    assert data.test is not None
    return replace(data, y=y, num_classes=classes, test=Examples(data.test.x, y[: len(data.test)]))


def collect(trainer: Trainer, clients: npt.NDArray[np.int64], round: int = 2, **kwargs: Any) -> LaneResult:
    """Train clients and concatenate the results of their lanes."""
    params = kwargs.pop("params", None)
    params = trainer.create_initial_model() if params is None else params
    results = [
        result.select_clients(np.arange(len(result.clients)))
        for result in trainer.train_lanes(params, clients, round, **kwargs)
    ]
    fields = ("clients", "deltas", "losses", "steps", "examples")
    joined = {name: np.concatenate([getattr(result, name) for result in results]) for name in fields}
    optimizer_states = [result.optimizer_state for result in results if result.optimizer_state is not None]
    return LaneResult(**joined, optimizer_state=np.concatenate(optimizer_states) if optimizer_states else None)


def train(
    model: Model, work: LocalTrainingConfig, data: Partitioned, clients: npt.NDArray[np.int64], **kwargs: Any
) -> LaneResult:
    """Train clients from the model's initial parameters."""
    return collect(Trainer(model, work, data, seed=7), clients, **kwargs)
