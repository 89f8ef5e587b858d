"""For every loss, the batched kernels match the sequential one, and the hand-written gradients match autograd."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.lanes.vmap import VmapTrainingStepper
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, TargetSpec
from fedsim.data import Partitioned
from fedsim.models import Model
from fedsim.models.cnn import Cnn
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model
from fedsim.task import Loss, choose_default_loss
from fedsim.task.losses import get_catalog
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.huber import Huber
from fedsim.task.losses.mse import Mse
from tests.clients.fakes import COUNTS, collect, full_except, ragged, with_targets
from tests.clients.test_kernels import assert_close

SHAPE = (2, 4, 4)
TOTAL = int(COUNTS.sum())
EVERYONE = np.arange(len(COUNTS))


def numbers(*shape: int) -> Partitioned:
    y = np.random.default_rng(5).standard_normal((TOTAL, *shape)).astype(np.float32)
    return with_targets(ragged(SHAPE), y)


def answers(*shape: int, classes: int = 2) -> Partitioned:
    return with_targets(ragged(SHAPE), np.random.default_rng(6).integers(0, classes, (TOTAL, *shape)), classes)


TASKS: dict[str, tuple[Loss, Partitioned]] = {
    "cross_entropy": (CrossEntropy(), ragged(SHAPE)),
    "mse": (Mse(), numbers()),
    "mse of labels": (Mse(), answers(classes=5)),
    "mse of three": (Mse(), numbers(3)),
    "mse of a grid": (Mse(), numbers(2, 3)),
    "huber": (Huber(delta=0.5), numbers(3)),
    "bce": (Bce(), answers()),
    "bce of five": (Bce(), answers(5)),
}
MOMENTUM = {"momentum": 0.5, "weight_decay": 0.1}
MODELS: dict[str, Model] = {"linear": Linear(), "mlp": Mlp(hidden=(8, 5)), "cnn": Cnn(channels=(3,), dense=(4,))}


def trained(name: str, model: Model, lane: int, **options: Any) -> Any:
    loss, data = TASKS[name]
    work = LocalTrainingConfig(batch_size=4, lr=0.05, lane=lane, local_epochs=2, **options)
    return Trainer(model, work, data, seed=7, loss=loss)


@pytest.mark.parametrize("options", full_except([{}, MOMENTUM], MOMENTUM), ids=["plain", "momentum"])
@pytest.mark.parametrize("model", full_except(MODELS, "mlp", "cnn"))
@pytest.mark.parametrize("name", TASKS)
@pytest.mark.slow
def test_batched_training_equals_sequential_training(name: str, model: str, options: dict[str, Any]) -> None:
    lane, alone = (trained(name, MODELS[model], count, **options) for count in (5, 1))
    by_hand = model != "cnn" and TASKS[name][0].has_analytic_gradient
    assert (lane.kernel_choice.kernel, alone.kernel_choice.kernel) == ("dense" if by_hand else "vmap", "sequential")
    assert_close(collect(lane, EVERYONE), collect(alone, EVERYONE))


@pytest.mark.parametrize("name", [name for name, (loss, _) in TASKS.items() if loss.has_analytic_gradient])
def test_the_stack_kernel_equals_the_vmap_kernel(name: str) -> None:
    loss, data = TASKS[name]
    stack = trained(name, MODELS["mlp"], 7)
    module = build_model(MODELS["mlp"], SHAPE, loss.count_output_units(TargetSpec.from_data(data)))
    by_vmap = LaneKernel(VmapTrainingStepper(module, loss), stack.layout, data, stack.work, 7, torch.device("cpu"))
    assert_close(collect(stack, EVERYONE), by_vmap.train(stack.create_initial_model(), EVERYONE, 2))


@pytest.mark.parametrize("name", TASKS)
def test_mean_and_weighted_loss_match_the_per_example_losses(name: str) -> None:
    loss, data = TASKS[name]
    stream = torch.Generator().manual_seed(1)
    y = torch.from_numpy(data.y[:6].copy())
    output = torch.randn((6, loss.count_output_units(TargetSpec.from_data(data))), generator=stream)
    scale = torch.rand(6, generator=stream)
    each = loss.compute_per_example(output, y)
    assert each.shape == (6,)
    torch.testing.assert_close(loss.compute_batch_mean(output, y), each.mean())
    torch.testing.assert_close(loss.compute_weighted_loss_sum(output, y, scale), (each * scale).sum())


def test_a_loss_without_a_hand_written_derivative_uses_vmap() -> None:
    description = trained("huber", Linear(), 3).describe()
    assert description.startswith("vmap, ")
    assert "huber" in description


@pytest.mark.parametrize("kind", get_catalog())
def test_the_default_loss_accepts_its_targets(kind: str) -> None:
    for targets in (
        TargetSpec((), 10),
        TargetSpec((), 0),
        TargetSpec((7,), 20),
        TargetSpec((3,), 2),
        TargetSpec((2, 2), 0),
    ):
        usual = choose_default_loss(targets)
        assert usual.find_target_mismatch(targets) is None
        assert usual.count_output_units(targets) >= 1
    loss = get_catalog()[kind]()
    assert any(
        loss.find_target_mismatch(TargetSpec(shape, classes)) is None
        for shape in ((), (2,), (4,))
        for classes in (0, 2)
    )
