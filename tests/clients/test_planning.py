"""The kernel and the lane size depend only on the model, the batch size and the device type."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from fedsim.clients.kernels.kernel_selection import (
    MAX_LANE_SIZE,
    KernelChoice,
    choose_kernel,
    count_clients_fitting_in_memory,
    measure_saved_activation_bytes,
)
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models import Model
from fedsim.models.cnn import Cnn
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model
from fedsim.models.point import Point
from fedsim.models.resnet18_gn import ResNet18
from fedsim.task.losses.cross_entropy import CrossEntropy
from tests.clients.fakes import COUNTS, collect, ragged

WORK = LocalTrainingConfig(kernel="torch", batch_size=20)


def chosen(
    config: Model, shape: tuple[int, ...], work: LocalTrainingConfig = WORK, device: str = "cpu"
) -> KernelChoice:
    return choose_kernel(config, work, build_model(config, shape, 10), shape, device, CrossEntropy())


@pytest.mark.parametrize(
    ("config", "shape", "device", "kernel", "lane"),
    [
        (Linear(), (60,), "cpu", "dense", 866),
        (Mlp(hidden=(200,)), (784,), "cpu", "dense", 6),
        (Mlp(hidden=(1000, 1000)), (784,), "cpu", "dense", 1),
        (Cnn(), (3, 32, 32), "cpu", "sequential", 1),
        (ResNet18(), (3, 32, 32), "cpu", "sequential", 1),
        (Point(init=(1.0,)), (1,), "cpu", "quadratic", MAX_LANE_SIZE),
        (Linear(), (60,), "cuda", "dense", MAX_LANE_SIZE),
        (Cnn(), (3, 32, 32), "cuda", "vmap", 405),
        (ResNet18(), (3, 32, 32), "cuda", "vmap", 23),
    ],
    ids=lambda value: getattr(value, "name", str(value)),
)
def test_the_automatic_lane_size_depends_on_model_and_device_type(
    config: Model, shape: tuple[int, ...], device: str, kernel: str, lane: int
) -> None:
    found = chosen(config, shape, device=device)
    assert (found.kernel, found.lane_size) == (kernel, lane)


def test_lane_size_one_selects_the_sequential_kernel() -> None:
    for device in ("cpu", "cuda"):
        found = chosen(Linear(), (60,), replace(WORK, lane=1), device)
        assert (found.kernel, found.lane_size) == ("sequential", 1)


def test_an_explicit_lane_size_applies_to_any_model() -> None:
    assert chosen(Linear(), (60,), replace(WORK, lane=7)).lane_size == 7
    assert chosen(Cnn(), (3, 8, 8), replace(WORK, lane=7)) == KernelChoice("vmap", 7, "client.lane is 7")


def test_lane_bytes_and_the_batch_bound_the_lane() -> None:
    usual = chosen(Mlp(), (64,))
    assert chosen(Mlp(), (64,), replace(WORK, lane_bytes=1 << 20)).lane_size < usual.lane_size
    assert chosen(Mlp(), (64,), replace(WORK, lane_bytes=1)).lane_size == 1
    assert chosen(Mlp(), (64,), replace(WORK, batch_size=200)).lane_size < usual.lane_size


def test_saved_activations_are_counted_once_and_without_parameters() -> None:
    # the input (784) and the hidden layer after ReLU (200), which two operations keep
    assert measure_saved_activation_bytes(build_model(Mlp(hidden=(200,)), (784,), 10), (784,)) == 4 * (784 + 200)


def test_the_lane_size_is_between_one_and_the_maximum() -> None:
    assert (
        count_clients_fitting_in_memory(10, 100),
        count_clients_fitting_in_memory(100, 30),
        count_clients_fitting_in_memory(1 << 60, 1),
    ) == (
        1,
        3,
        MAX_LANE_SIZE,
    )


def test_the_choice_is_reported_in_one_line() -> None:
    text = Trainer(Linear(), LocalTrainingConfig(lane=3), ragged((6,)), seed=1).describe()
    assert text.startswith("dense, ")
    assert all(part in text for part in ("3 clients", "cpu", "client.lane"))


@pytest.mark.parametrize(
    "work", [LocalTrainingConfig(batch_size=4, local_epochs=2), LocalTrainingConfig(batch_size=4, local_steps=3)]
)
def test_the_predicted_cost_equals_the_processed_examples(work: LocalTrainingConfig) -> None:
    trainer = Trainer(Linear(), work, ragged((6,)), seed=1)
    everyone = np.arange(len(COUNTS))
    assert trainer.predict_examples_per_client(everyone).tolist() == collect(trainer, everyone).examples.tolist()


def test_lanes_follow_the_order_of_the_clients() -> None:
    trainer = Trainer(Linear(), LocalTrainingConfig(lane=3), ragged((6,)), seed=1)
    lanes = [lane.clients.tolist() for lane in trainer.train_lanes(trainer.create_initial_model(), np.arange(7), 1)]
    assert lanes == [[0, 1, 2], [3, 4, 5], [6]]
