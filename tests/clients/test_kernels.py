"""The sequential kernel matches `torch.optim.SGD`, and the batched kernels match the sequential one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch.nn.functional import cross_entropy

from fedsim.clients.batches import draw_batches
from fedsim.clients.kernels import LaneResult, sequential
from fedsim.clients.kernels.data_loading import CpuExampleSource, OnDeviceExampleSource
from fedsim.clients.kernels.lanes import vmap
from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.lanes.vmap import VmapTrainingStepper
from fedsim.clients.training import Trainer
from fedsim.core import CapacityError, LocalTrainingConfig, ScenarioError
from fedsim.models import Model
from fedsim.models.cnn import Cnn
from fedsim.models.lenet import LeNet
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model
from fedsim.models.point import Point
from fedsim.models.resnet18_gn import ResNet18
from fedsim.task.losses.cross_entropy import CrossEntropy
from tests.clients.fakes import COUNTS, collect, full_except, ragged, train

EVERYTHING: dict[str, Any] = {"momentum": 0.5, "weight_decay": 0.1, "proximal_mu": 0.3, "lr_decay": 0.9}
MODELS: dict[str, tuple[Model, tuple[int, ...]]] = {
    "linear": (Linear(), (6,)),
    "mlp": (Mlp(hidden=(8, 5)), (2, 3)),
    "lenet": (LeNet(), (1, 12, 12)),
    "cnn": (Cnn(channels=(3, 4), dense=(8,)), (2, 8, 8)),
    "resnet18-gn": (ResNet18(), (1, 4, 4)),
}
EVERYONE = np.arange(len(COUNTS))
AMOUNTS: dict[str, Any] = {"epochs": {"local_epochs": 2}, "steps": {"local_steps": 4}}
KERNELS: dict[str, tuple[Model, int]] = {
    "sequential": (Linear(), 1),
    "dense": (Linear(), 7),
    "vmap": (Cnn(channels=(3,), dense=()), 7),
}


def assert_close(got: LaneResult, wanted: LaneResult) -> None:
    """Assert that the results agree to 1e-5 of the norm of each client's update."""
    norms = np.linalg.norm(wanted.deltas, axis=1)
    assert (np.linalg.norm(got.deltas - wanted.deltas, axis=1) <= 1e-5 * norms).all()
    np.testing.assert_allclose(got.losses, wanted.losses, rtol=1e-5)
    np.testing.assert_array_equal(got.clients, wanted.clients)
    np.testing.assert_array_equal(got.steps, wanted.steps)
    np.testing.assert_array_equal(got.examples, wanted.examples)
    assert (got.optimizer_state is None) == (wanted.optimizer_state is None)
    if got.optimizer_state is not None and wanted.optimizer_state is not None:
        norms = np.linalg.norm(wanted.optimizer_state, axis=1)
        assert (np.linalg.norm(got.optimizer_state - wanted.optimizer_state, axis=1) <= 1e-5 * norms).all()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, EVERYTHING], ids=["plain", "everything"])
@pytest.mark.parametrize("amount", AMOUNTS)
@pytest.mark.parametrize("name", full_except(["linear", "mlp", "lenet", "cnn"], "mlp", "cnn"))
def test_batched_training_equals_sequential_training(name: str, amount: str, options: dict[str, Any]) -> None:
    model, shape = MODELS[name]
    data = ragged(shape)
    work = LocalTrainingConfig(batch_size=4, lr=0.05, lane=1, **AMOUNTS[amount], **options)
    assert_close(train(model, replace(work, lane=5), data, EVERYONE), train(model, work, data, EVERYONE))


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("options", [{}, EVERYTHING], ids=["plain", "everything"])
def test_batched_resnets_equal_sequential_training(options: dict[str, Any]) -> None:
    model, shape = MODELS["resnet18-gn"]
    data, clients = ragged(shape, np.array([3, 1])), np.arange(2)
    work = LocalTrainingConfig(batch_size=2, lr=0.01, lane=1, local_epochs=1, **options)
    assert_close(train(model, replace(work, lane=2), data, clients), train(model, work, data, clients))


@pytest.mark.parametrize("lane", [1, 7])
def test_a_large_batch_gives_the_same_result_in_parts(lane: int, monkeypatch: pytest.MonkeyPatch) -> None:
    model, shape = MODELS["cnn"]
    data, work = ragged(shape), LocalTrainingConfig(local_steps=2, batch_size=7, lane=lane)
    whole = train(model, work, data, EVERYONE)
    for kernel in (sequential, vmap):
        monkeypatch.setattr(kernel, "MAX_EXAMPLES_PER_PASS", 2)
    assert_close(train(model, work, data, EVERYONE), whole)


@pytest.mark.parametrize("name", ["linear", "mlp"])
def test_the_stack_kernel_equals_the_vmap_kernel(name: str) -> None:
    model, shape = MODELS[name]
    data, work = ragged(shape), LocalTrainingConfig(batch_size=4, lr=0.1, lane=7, **EVERYTHING)
    trainer = Trainer(model, work, data, seed=7)
    stepper = VmapTrainingStepper(build_model(model, shape, 4), CrossEntropy())
    by_vmap = LaneKernel(stepper, trainer.layout, data, work, 7, torch.device("cpu"))
    assert_close(collect(trainer, EVERYONE), by_vmap.train(trainer.create_initial_model(), EVERYONE, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [pytest.param({}, marks=pytest.mark.full), {"momentum": 0.5, "weight_decay": 0.1}],
    ids=["plain", "momentum"],
)
@pytest.mark.parametrize("name", full_except(MODELS, "linear", "mlp", "lenet", "cnn"))
def test_the_sequential_kernel_equals_torch_sgd_exactly(name: str, options: dict[str, Any]) -> None:
    model, shape = MODELS[name]
    data = ragged(shape, np.array([5, 3]))
    work = LocalTrainingConfig(batch_size=2, lr=0.05, lr_decay=0.5, lane=1, local_steps=3, **options)
    trainer = Trainer(model, work, data, seed=7)
    got = collect(trainer, np.arange(2), round=2)
    for client in range(2):
        module = build_model(model, shape, 4)
        torch.nn.utils.vector_to_parameters(torch.from_numpy(trainer.create_initial_model()), module.parameters())
        optimizer = torch.optim.SGD(module.parameters(), lr=0.05 * 0.5, **options)
        batches = draw_batches(work, 7, 2, np.array([client]), data.num_examples[[client]])
        for positions in batches.positions[0]:
            examples = data.rows(np.array([client]), positions[None])
            optimizer.zero_grad()
            cross_entropy(module(torch.from_numpy(examples.x[0])), torch.from_numpy(examples.y[0])).backward()
            optimizer.step()
        final = torch.nn.utils.parameters_to_vector(module.parameters()).detach().numpy()
        assert np.array_equal(got.deltas[client], final - trainer.create_initial_model())


def test_the_proximal_term_is_the_gradient_of_its_penalty() -> None:
    data, work = (
        ragged((6,), np.array([8])),
        LocalTrainingConfig(batch_size=4, lr=0.1, lane=1, local_steps=3, proximal_mu=0.5),
    )
    trainer = Trainer(Linear(), work, data, seed=7)
    start = torch.from_numpy(trainer.create_initial_model())
    module = build_model(Linear(), (6,), 4)
    torch.nn.utils.vector_to_parameters(start.clone(), module.parameters())
    for positions in draw_batches(work, 7, 2, np.array([0]), np.array([8])).positions[0]:
        examples = data.rows(np.array([0]), positions[None])
        flat = torch.nn.utils.parameters_to_vector(module.parameters())
        loss = cross_entropy(module(torch.from_numpy(examples.x[0])), torch.from_numpy(examples.y[0]))
        penalised = loss + 0.5 / 2 * ((flat - start) ** 2).sum()
        gradients = torch.autograd.grad(penalised, list(module.parameters()))
        with torch.no_grad():
            for parameter, gradient in zip(module.parameters(), gradients, strict=True):
                parameter -= 0.1 * gradient
    moved = torch.nn.utils.parameters_to_vector(module.parameters()).detach() - start
    np.testing.assert_allclose(collect(trainer, np.array([0])).deltas[0], moved, rtol=1e-5, atol=1e-7)


def test_the_reported_loss_is_the_mean_over_local_steps() -> None:
    data, work = ragged((6,), np.array([3])), LocalTrainingConfig(batch_size=8, lr=0.1, lane=1, local_steps=1)
    trainer = Trainer(Linear(), work, data, seed=7)
    first = collect(trainer, np.array([0]))
    second = collect(trainer, np.array([0]), params=trainer.create_initial_model() + first.deltas[0])
    both = train(Linear(), replace(work, local_steps=2), data, np.array([0]))
    np.testing.assert_allclose(both.losses, (first.losses + second.losses) / 2, rtol=1e-6)


@pytest.mark.parametrize("name", KERNELS)
@pytest.mark.slow
def test_results_do_not_depend_on_memory_alignment(name: str) -> None:
    model, lane = KERNELS[name]
    trainer = Trainer(model, LocalTrainingConfig(batch_size=4, lr=0.1, lane=lane), ragged((2, 4, 4)), seed=7)
    params = trainer.create_initial_model()
    wanted = collect(trainer, EVERYONE, params=params)
    for offset in range(0, 64, 12):
        memory = np.zeros(params.nbytes + 128, np.uint8)
        moved: npt.NDArray[np.float32] = memory[offset : offset + params.nbytes].view(np.float32)
        moved[:] = params
        moved.setflags(write=False)
        got = collect(Trainer(model, trainer.work, ragged((2, 4, 4)), seed=7), EVERYONE, params=moved)
        assert np.array_equal(got.deltas, wanted.deltas)
        assert np.array_equal(got.losses, wanted.losses)


@pytest.mark.parametrize("name", KERNELS)
@pytest.mark.slow
def test_a_clients_result_does_not_depend_on_other_clients(name: str) -> None:
    model, lane = KERNELS[name]
    data, work = ragged((2, 4, 4)), LocalTrainingConfig(batch_size=4, lr=0.1, lane=lane, **EVERYTHING)
    together = train(model, work, data, EVERYONE)
    for client in EVERYONE:
        alone = train(model, work, data, np.array([client]))
        assert_close(alone, together.select_clients(np.array([client])))
        assert lane > 1 or np.array_equal(alone.deltas[0], together.deltas[client])


@pytest.mark.parametrize("name", KERNELS)
def test_a_client_without_examples_has_a_zero_update(name: str) -> None:
    model, lane = KERNELS[name]
    result = train(model, LocalTrainingConfig(lane=lane, lr=0.1, **EVERYTHING), ragged((2, 4, 4)), EVERYONE)
    assert not result.deltas[4].any()
    assert (result.steps[4], result.examples[4], result.losses[4]) == (0, 0, 0)
    assert result.deltas[[0, 1, 2, 3, 5, 6]].any(axis=1).all()


@pytest.mark.parametrize("name", KERNELS)
def test_training_works_if_no_client_has_examples(name: str) -> None:
    model, lane = KERNELS[name]
    data = replace(ragged((2, 4, 4)), offsets=np.zeros(3, np.int64))
    for work in (LocalTrainingConfig(lane=lane), LocalTrainingConfig(lane=lane, local_steps=2)):
        assert not train(model, work, data, np.arange(2)).deltas.any()


@pytest.mark.parametrize("name", KERNELS)
def test_each_client_may_start_at_its_own_parameters(name: str) -> None:
    model, lane = KERNELS[name]
    trainer = Trainer(model, LocalTrainingConfig(batch_size=4, lane=lane, **EVERYTHING), ragged((2, 4, 4)), seed=7)
    starts = np.stack([trainer.create_initial_model(client) for client in EVERYONE])
    together = collect(trainer, EVERYONE, params=starts)
    for client in EVERYONE:
        assert_close(
            collect(trainer, np.array([client]), params=starts[client]), together.select_clients(np.array([client]))
        )


@pytest.mark.parametrize("name", KERNELS)
def test_stored_momentum_carries_over_to_the_next_round(name: str) -> None:
    model, lane = KERNELS[name]
    data, clients = ragged((2, 4, 4), np.array([3, 4, 2])), np.arange(3)
    work = LocalTrainingConfig(batch_size=4, lr=0.1, momentum=0.5, lane=lane, local_steps=1)
    trainer = Trainer(model, work, data, seed=7)
    first = collect(trainer, clients)
    second = collect(
        trainer, clients, params=trainer.create_initial_model() + first.deltas, optimizer_state=first.optimizer_state
    )
    at_once = train(model, replace(work, local_steps=2), data, clients)
    np.testing.assert_allclose(first.deltas + second.deltas, at_once.deltas, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("name", KERNELS)
def test_training_changes_no_input_and_no_global_generator(name: str) -> None:
    model, lane = KERNELS[name]
    trainer = Trainer(model, LocalTrainingConfig(lane=lane), ragged((2, 4, 4)), seed=7)
    params, clients, state = trainer.create_initial_model(), EVERYONE.copy(), torch.get_rng_state()
    kept = params.copy()
    collect(trainer, clients, params=params)
    assert np.array_equal(params, kept)
    assert np.array_equal(clients, EVERYONE)
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("lane", [1, 4])
@pytest.mark.parametrize(
    "option",
    [
        {"lr": 0.07},
        {"batch_size": 3},
        {"local_epochs": 2},
        {"local_steps": 5},
        {"momentum": 0.1},
        {"weight_decay": 0.1},
        {"proximal_mu": 0.1},
        {"lr_decay": 0.5},
    ],
    ids=str,
)
def test_every_training_option_changes_the_result(option: dict[str, Any], lane: int) -> None:
    data, work = ragged((6,)), LocalTrainingConfig(batch_size=4, lane=lane)
    usual, other = train(Linear(), work, data, EVERYONE), train(Linear(), replace(work, **option), data, EVERYONE)
    assert not np.array_equal(usual.deltas, other.deltas)


def test_a_rate_of_zero_trains_nothing() -> None:
    for lane in (1, 4):
        assert not train(Linear(), LocalTrainingConfig(lr=0.0, lane=lane), ragged((6,)), EVERYONE).deltas.any()


@pytest.mark.parametrize("divisor", [1.0, 255.0])
def test_both_example_sources_give_the_same_examples(divisor: float) -> None:
    data = ragged((2, 3))
    if divisor != 1.0:
        data = replace(data, x=np.arange(data.x.size, dtype=np.uint8).reshape(data.x.shape), divisor=divisor)
    positions = np.array([[0, 4, 9], [3, 2, 0]])
    device = torch.device("cpu")
    x, y = OnDeviceExampleSource(data, device).gather_examples(np.array([0, 5]), positions)
    wanted_x, wanted_y = CpuExampleSource(data, device).gather_examples(np.array([0, 5]), positions)
    assert torch.equal(x, wanted_x)
    assert torch.equal(y, wanted_y)


@pytest.mark.parametrize(("lane", "advice"), [(6, "`lane: 3`"), (1, "a single client")])
def test_out_of_memory_suggests_a_smaller_lane(lane: int, advice: str, monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = Trainer(Linear(), LocalTrainingConfig(lane=lane), ragged((6,)), seed=7)

    def full(*_: object) -> LaneResult:
        raise torch.OutOfMemoryError("no room")

    monkeypatch.setattr(trainer._kernel, "train", full)
    with pytest.raises(CapacityError, match=advice):
        collect(trainer, EVERYONE)


def test_the_point_model_requires_quadratic_data() -> None:
    with pytest.raises(ScenarioError, match=r"model\.name: .*point.*quadratic"):
        Trainer(Point(init=(1.0,)), LocalTrainingConfig(), ragged((1,)), seed=7)
