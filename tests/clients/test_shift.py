"""The terms that corrections add to each gradient are the same in every kernel, and a zero term has no effect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids
from fedsim.models import Model
from fedsim.models.cnn import Cnn
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.optimizers.schedules.step import Step
from tests.clients.fakes import COUNTS, collect, ragged

EVERYONE = np.arange(len(COUNTS))
KERNELS: dict[str, tuple[Model, tuple[int, ...], int]] = {
    "sequential": (Linear(), (6,), 1),
    "dense": (Mlp(hidden=(8, 5)), (6,), 7),
    "vmap": (Cnn(channels=(3,), dense=()), (1, 6, 6), 7),
}
each_kernel = pytest.mark.parametrize("kernel", KERNELS)
WORKS: dict[str, dict[str, Any]] = {
    "plain": {},
    "everything": {"momentum": 0.5, "weight_decay": 0.1, "proximal_mu": 0.3},
    "clipped": {"clip_norm": 0.5},
}


def trainer(kernel: str, lane: int | None = None, **work: Any) -> Trainer:
    model, shape, usual = KERNELS[kernel]
    made = Trainer(
        model, LocalTrainingConfig(local_epochs=2, batch_size=4, lane=lane or usual, **work), ragged(shape), seed=7
    )
    assert made.kernel_choice.kernel == ("sequential" if lane == 1 else kernel)
    return made


def shifted(
    one: Trainer, scale: float = 0.5, pull: float = 0.0, rate: float = 1.0
) -> Callable[[Ids], TrainingAdjustments]:
    rows = np.random.default_rng(5).standard_normal((len(COUNTS), one.layout.size)).astype(np.float32)
    return lambda clients: TrainingAdjustments(np.float32(scale) * rows[clients], None, pull, rate)


@each_kernel
@pytest.mark.parametrize("work", WORKS)
def test_a_zero_correction_changes_no_result(kernel: str, work: str) -> None:
    one = trainer(kernel, **WORKS[work])
    plain, zero = collect(one, EVERYONE), collect(one, EVERYONE, build_adjustments=shifted(one, 0.0))
    assert zero.deltas.tobytes() == plain.deltas.tobytes()


@each_kernel
@pytest.mark.parametrize("work", WORKS)
@pytest.mark.slow
def test_batched_and_sequential_kernels_apply_the_same_correction(kernel: str, work: str) -> None:
    lane, loop = trainer(kernel, **WORKS[work]), trainer(kernel, lane=1, **WORKS[work])
    got, wanted = (collect(one, EVERYONE, build_adjustments=shifted(one)).deltas for one in (lane, loop))
    norms = np.linalg.norm(wanted, axis=1)
    assert (np.linalg.norm(got - wanted, axis=1) <= 1e-5 * norms).all()
    assert (norms[COUNTS > 0] > np.linalg.norm(collect(loop, EVERYONE).deltas, axis=1)[COUNTS > 0]).any()


@each_kernel
def test_the_strategys_proximal_term_equals_fedprox_exactly(kernel: str) -> None:
    pulled, proximal = trainer(kernel), trainer(kernel, proximal_mu=0.3)
    one = collect(pulled, EVERYONE, build_adjustments=lambda clients: TrainingAdjustments(proximal_mu=0.3))
    assert one.deltas.tobytes() == collect(proximal, EVERYONE).deltas.tobytes()


@each_kernel
def test_a_learning_rate_factor_equals_a_scaled_learning_rate(kernel: str) -> None:
    half, slow = trainer(kernel, lr=0.5), trainer(kernel, lr=0.25)
    one = collect(half, EVERYONE, build_adjustments=lambda clients: TrainingAdjustments(lr_factor=0.5))
    assert one.deltas.tobytes() == collect(slow, EVERYONE).deltas.tobytes()


@each_kernel
def test_an_update_from_another_start_is_relative_to_the_global_model(kernel: str) -> None:
    one = trainer(kernel)
    model = one.create_initial_model()
    elsewhere = model + np.random.default_rng(6).standard_normal((len(COUNTS), len(model))).astype(np.float32)
    from_there = collect(one, EVERYONE, params=elsewhere).deltas
    moved = collect(
        one, EVERYONE, build_adjustments=lambda clients: TrainingAdjustments(start=elsewhere[clients])
    ).deltas
    np.testing.assert_allclose(moved, from_there + elsewhere - model, atol=1e-6)


@each_kernel
def test_the_full_gradient_covers_all_examples(kernel: str) -> None:
    one, (model, shape, _) = trainer(kernel, weight_decay=0.5), KERNELS[kernel]
    work = LocalTrainingConfig(local_epochs=1, batch_size=20, lr=0.01, weight_decay=0.5)
    whole = Trainer(model, work, ragged(shape), seed=7)
    steps = collect(whole, EVERYONE, params=one.create_initial_model()).deltas / -0.01
    np.testing.assert_allclose(one.compute_full_gradients(one.create_initial_model(), EVERYONE, 1), steps, atol=2e-4)


MOMENTUM: dict[str, tuple[dict[str, Any], list[float]]] = {
    "none": ({}, [0.0, 2.0, 6.0]),
    "heavy ball": ({"momentum": 0.5}, [0.0, 2.0, 2 * (1 + 1.5 + 1.75)]),
    "nesterov": ({"momentum": 0.5, "nesterov": True}, [0.0, 2 * 1.5, 2 * (1.5 + 1.75 + 1.875)]),
    "by step": ({"momentum": 0.5, "schedule": Step(by="step", every=1, factor=0.5)}, [0.0, 2.0, 2 + 1.5 + 0.875]),
}


@pytest.mark.parametrize("form", MOMENTUM)
def test_the_effective_step_size_includes_momentum(form: str) -> None:
    work, ways = MOMENTUM[form]
    assert trainer("dense", lr=2.0, **work).compute_effective_step_size(1, np.array([0, 1, 3])).tolist() == ways
