"""Custom modules: how they train, which properties a trial detects, and which modules are rejected."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.clients.evaluation import Evaluator
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.models.config import CustomModel
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model, flatten_module_to_vector
from tests.clients.fakes import COUNTS, collect, ragged
from tests.models.own import Layers, LowRank, Normalised
from tests.models.test_sequences import rows_of_tokens

WORK = LocalTrainingConfig(kernel="torch", batch_size=4, lr=0.1, local_steps=3)
EVERYONE = np.flatnonzero(COUNTS > 1)


@dataclass(frozen=True, kw_only=True)
class Written(CustomModel):
    """A module that is written out in a test."""

    name: Literal["written"] = "written"
    make: Callable[[int, int], Any]

    def build_module(self, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        made: nn.Module = self.make(torch.Size(input_shape).numel(), num_classes)
        return made


def trainer(model: CustomModel | Mlp, work: LocalTrainingConfig = WORK, shape: tuple[int, ...] = (6,)) -> Trainer:
    return Trainer(model, work, ragged(shape), seed=7)


class ByHand(nn.Module):
    """The layers of the built-in MLP, written as a user would write them."""

    def __init__(self, features: int, classes: int) -> None:
        super().__init__()
        self.one, self.two, self.out = nn.Linear(features, 64), nn.Linear(64, 64), nn.Linear(64, classes)

    def forward(self, x: Tensor) -> Tensor:
        x = x.view(x.size(0), -1)
        x = functional.relu(self.one(x))
        x = torch.relu(self.two(x))
        out: Tensor = self.out(x)
        return out


class Relu6(ByHand):
    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.out(functional.relu6(self.two(functional.relu6(self.one(x.flatten(1))))))
        return out


class Shared(nn.Module):
    """One layer used twice."""

    def __init__(self, features: int, classes: int) -> None:
        super().__init__()
        self.one, self.out = nn.Linear(features, features), nn.Linear(features, classes)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.out(self.one(self.one(x.flatten(1)).relu()).relu())
        return out


class Scaled(ByHand):
    """With a parameter that has no axis."""

    def __init__(self, features: int, classes: int) -> None:
        super().__init__(features, classes)
        self.scale = nn.Parameter(torch.tensor(0.5))

    def forward(self, x: Tensor) -> Tensor:
        return self.scale * super().forward(x)


class Branching(ByHand):
    def forward(self, x: Tensor) -> Tensor:
        h = self.one(x.flatten(1)).relu()
        out: Tensor = self.out(self.two(h).relu() if h.sum() > 0 else h)
        return out


class Still(ByHand):
    """Its first layer gets no gradient."""

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            h = self.one(x.flatten(1))
        out: Tensor = self.out(self.two(h.relu()).relu())
        return out


def pruned(features: int, classes: int) -> nn.Module:
    module = ByHand(features, classes)
    module.one.weight.register_hook(torch.zeros_like)
    return module


@pytest.mark.parametrize(
    ("model", "kernel", "reason"),
    [
        (Written(make=Still), "vmap", "client.lane_bytes"),
        (Written(make=pruned), "sequential", "different gradients for one.weight"),
        (Written(make=ByHand), "dense", "client.lane_bytes"),
        (Layers(), "dense", "client.lane_bytes"),
        (Layers(which="tanh"), "dense", "client.lane_bytes"),
        (Written(make=Relu6), "vmap", "client.lane_bytes"),
        (Written(make=Shared), "vmap", "client.lane_bytes"),
        (LowRank(), "vmap", "client.lane_bytes"),
        (Normalised(dropout=0.0), "sequential", "running_mean"),
        (Normalised(dropout=0.5, buffers="frozen"), "sequential", "it draws random numbers"),
        (Normalised(dropout=0.0, buffers="frozen"), "vmap", "client.lane_bytes"),
        (Layers(which="softmax-over-batch"), "sequential", "the examples of a batch affect each other"),
        (Written(make=Branching), "sequential", "torch.func.vmap"),
        (Written(make=lambda f, c: nn.Sequential(nn.Flatten(), nn.Linear(f, c))), "dense", "client.lane_bytes"),
        (
            Written(
                make=lambda f, c: nn.Sequential(
                    nn.Unflatten(1, (1, f)), nn.Conv1d(1, 2, f), nn.Flatten(), nn.Linear(2, c)
                )
            ),
            "sequential",
            "convolutions on a CPU",
        ),
    ],
    ids=lambda value: getattr(value, "which", getattr(value, "name", None)) or None,
)
def test_the_module_check_selects_the_right_kernel(model: CustomModel, kernel: str, reason: str) -> None:
    found = trainer(model).kernel_choice
    assert (found.kernel, reason in found.reason) == (kernel, True), found


@pytest.mark.parametrize(
    "model",
    [
        Layers(which="tanh"),
        LowRank(),
        Written(make=Shared),
        Written(make=Scaled),
        Normalised(dropout=0.0, buffers="frozen"),
    ],
)
@pytest.mark.slow
def test_batched_custom_modules_equal_sequential_training(model: CustomModel) -> None:
    work = replace(WORK, local_steps=None, local_epochs=2, momentum=0.5, clip_norm=1.0)
    alone = collect(trainer(model, replace(work, lane=1)), EVERYONE)
    lane = collect(trainer(model, replace(work, lane=5)), EVERYONE)
    np.testing.assert_allclose(lane.deltas, alone.deltas, rtol=1e-4, atol=1e-6)
    np.testing.assert_allclose(lane.losses, alone.losses, rtol=1e-5)


@pytest.mark.parametrize("work", [WORK, replace(WORK, momentum=0.9)], ids=["plain", "momentum"])
def test_a_custom_mlp_equals_the_built_in_mlp_exactly(work: LocalTrainingConfig) -> None:
    own, shipped = trainer(Written(make=ByHand), work), trainer(Mlp(hidden=(64, 64)), work)
    start = own.create_initial_model()
    assert own.kernel_choice.kernel == shipped.kernel_choice.kernel == "dense"
    assert own.kernel_choice.lane_size == shipped.kernel_choice.lane_size
    for client in EVERYONE:
        one = np.array([client])
        assert np.array_equal(collect(own, one, params=start).deltas, collect(shipped, one, params=start).deltas)


def test_the_module_check_does_not_change_the_module() -> None:
    model = Normalised()
    assert np.array_equal(
        trainer(model).create_initial_model(), flatten_module_to_vector(build_model(model, (6,), 4, 7))
    )


def test_draws_are_keyed_by_round_and_client_and_leave_the_global_generators_alone() -> None:
    model = trainer(Normalised(dropout=0.5))
    before, legacy = torch.get_rng_state(), np.random.get_state()[1].copy()  # type: ignore[index]  # noqa: NPY002
    together = collect(model, EVERYONE)
    for place, client in enumerate(EVERYONE):
        torch.rand(3)
        alone = collect(model, np.array([client]))
        assert np.array_equal(alone.deltas[0], together.deltas[place])
    torch.set_rng_state(before)
    collect(model, EVERYONE)
    assert torch.equal(torch.get_rng_state(), before)
    assert np.array_equal(np.random.get_state()[1], legacy)  # type: ignore[index]  # noqa: NPY002
    # This client has the same single batch in all rounds, so only dropout makes the rounds differ.
    few = np.array([0])
    whole = trainer(Normalised(dropout=0.5), replace(WORK, batch_size=8))
    assert not np.array_equal(collect(whole, few, round=1).deltas, collect(whole, few, round=2).deltas)
    still = trainer(Normalised(dropout=0.0), replace(WORK, batch_size=8))
    assert np.array_equal(collect(still, few, round=1).deltas, collect(still, few, round=2).deltas)


def test_a_single_example_is_normalized_by_the_running_statistics() -> None:
    model = trainer(Normalised(dropout=0.0), replace(WORK, local_steps=1, lane=1))
    one = np.array([2])  # This client has one example.
    found = collect(model, one)
    module = build_model(Normalised(dropout=0.0), (6,), 4, 7)
    module.eval()
    x, y = (torch.from_numpy(np.array(part[0])) for part in vars(ragged((6,)).rows(one, np.array([[0]]))).values())
    gradients = torch.autograd.grad(functional.cross_entropy(module(x), y), list(module.parameters()))
    moved = torch.cat([-0.1 * gradient.reshape(-1) for gradient in gradients])
    np.testing.assert_allclose(found.deltas[0], moved.numpy(), rtol=1e-5, atol=1e-7)
    lane = next(model.train_lanes(model.create_initial_model(), one, 1))
    assert lane.buffers is not None
    assert np.array_equal(lane.buffers[0], model.create_initial_model()[model.layout.size :])
    again = collect(model, np.array([1]))
    assert np.array_equal(again.deltas, collect(trainer(Normalised(dropout=0.0), model.work), np.array([1])).deltas)


def test_every_step_draws_different_random_numbers() -> None:
    seen: list[Tensor] = []

    class Noting(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            seen.append(torch.rand(2))
            return super().forward(x)

    model = trainer(Written(make=Noting))
    seen.clear()
    collect(model, np.array([0, 1]))
    assert len({tuple(draw.tolist()) for draw in seen}) == 2 * 3


def test_evaluation_is_in_eval_mode_with_the_buffers_of_the_model() -> None:
    data, model = ragged((6,)), Normalised(dropout=0.9)
    params = trainer(model).create_initial_model() + np.float32(0.1)
    evaluator = Evaluator(model, data, np.full(7, 1 / 7), seed=7)
    found = evaluator.evaluate(params)
    assert evaluator.evaluate(params) == found
    made = trainer(model)
    module = build_model(model, (6,), 4, 7)
    tensors = {name: torch.from_numpy(np.array(value)) for name, value in made.to_state_dict(params).items()}
    module.load_state_dict(tensors)
    module.eval()
    assert data.test is not None
    loss = functional.cross_entropy(
        module(torch.from_numpy(np.array(data.test.x))), torch.from_numpy(np.array(data.test.y))
    )
    assert found["loss"] == pytest.approx(loss.item(), rel=1e-6)


def test_client_losses_use_eval_mode_and_gradients_are_seeded_by_round() -> None:
    drops, still = trainer(Normalised(dropout=0.9)), trainer(Normalised(dropout=0.0))
    params = drops.create_initial_model()
    assert drops.compute_losses(params, EVERYONE).tolist() == still.compute_losses(params, EVERYONE).tolist()
    one, again, other = (drops.compute_full_gradients(params, EVERYONE, round) for round in (1, 1, 2))
    assert np.array_equal(one, again)
    assert not np.array_equal(one, other)
    # Training continues in train mode.
    assert np.array_equal(collect(drops, EVERYONE).deltas, collect(trainer(Normalised(dropout=0.9)), EVERYONE).deltas)


def test_integer_buffers_are_exact_whatever_their_size() -> None:
    class Table(nn.Linear):
        def __init__(self, features: int, classes: int) -> None:
            super().__init__(features, classes)
            self.register_buffer("large", torch.tensor([2**40 + 1, -5]))
            self.register_buffer("seen", torch.tensor(0))
            self.register_buffer("cache", torch.zeros(1), persistent=False)

        def forward(self, x: Tensor) -> Tensor:
            self.seen = self.seen + 1  # not in place, as people write it
            self.cache += 1
            assert self.cache == 1, "the cache of one client's step is seen by the next client"
            return super().forward(x)

    made = trainer(Written(make=Table), replace(WORK, local_steps=1))
    assert made.layout.buffers.names == ("large", "seen")
    found = collect(made, np.array([0, 1, 3]))
    assert found.buffers is None or found.buffers.shape == (3, 3)
    lane = next(made.train_lanes(made.create_initial_model(), np.array([0, 1]), 1))
    assert lane.buffers is not None
    named = made.to_state_dict(
        np.concatenate([made.create_initial_model()[: made.layout.size], lane.buffers[0] + np.float32(0.4)])
    )
    assert named["large"].tolist() == [2**40 + 1, -5]
    assert named["seen"].tolist() == 1


class Seeding(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        torch.manual_seed(0)
        return super().forward(x)


def seeded(features: int, classes: int) -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(features, classes)


class Pair(nn.Linear):
    def forward(self, x: Tensor) -> Any:
        return super().forward(x), super().forward(-x)


class Raising(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        raise ValueError("what is\n this")


class Detached(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).detach()


class Averaging(nn.Linear):
    """Keeps a moving average of its weight in a tensor that is not sent to the server."""

    def __init__(self, features: int, classes: int) -> None:
        super().__init__(features, classes)
        self.mean = nn.Parameter(self.weight.detach().clone(), requires_grad=False)
        self.register_buffer("seen", torch.zeros(1), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            self.mean.mul_(0.9).add_(self.weight, alpha=0.1)
        self.seen.data.add_(1)
        return super().forward(x)


def misbuilt(features: int, classes: int) -> nn.Module:
    return nn.Linear(features, "many")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda f, c: 7, r"\bint\b"),
        (
            lambda f, c: nn.Linear(f, c + 1),
            r"\(4, 5\).*\(4, 4\)",
        ),
        (lambda f, c: nn.Linear(f + 1, c), r"\(4, 6\)"),
        (lambda f, c: nn.Linear(f, c).double(), "weight.*float64"),
        (lambda f, c: nn.Linear(f, c).requires_grad_(False), "requires grad"),
        (lambda f, c: nn.Linear(f, c, device="meta"), "weight.*meta"),
        (seeded, "generator"),
        (Seeding, "generator.*forward"),
        (Pair, "tuple.*model.logits"),
        (Raising, r"\(4, 6\).*test_own_modules.py:\d+: ValueError: what is this"),
        (Detached, "require grad"),
        (Averaging, "mean.*seen"),
        (misbuilt, r"model: written: .*test_own_modules.py:\d+: TypeError"),
    ],
    ids=lambda value: None if isinstance(value, str) else getattr(value, "__name__", None),
)
def test_a_module_that_cannot_be_trained_is_rejected_in_one_line(make: Any, message: str) -> None:
    with pytest.raises(ScenarioError, match=message) as caught:
        trainer(Written(make=make))
    assert all(line.startswith("model: written") for line in str(caught.value).splitlines())


def test_a_lazy_module_learns_its_shapes_from_one_example() -> None:
    lazy = trainer(
        Written(make=lambda f, c: nn.Sequential(nn.LazyLinear(5), nn.LazyBatchNorm1d(), nn.ReLU(), nn.LazyLinear(c)))
    )
    assert lazy.layout.shapes[0] == (5, 6)
    assert np.array_equal(lazy.create_initial_model()[-11:], [0] * 5 + [1] * 5 + [0])


def test_a_lazy_module_sees_tokens_where_the_data_has_them() -> None:
    model = Written(make=lambda f, c: nn.Sequential(nn.Embedding(7, 3), nn.LazyLinear(c)))
    assert Trainer(model, WORK, rows_of_tokens(), seed=7).layout.shapes == ((7, 3), (7, 3), (7,))
    evaluator = Evaluator(model, rows_of_tokens(), np.full(3, 1 / 3), seed=7)
    assert np.isfinite(list(evaluator.evaluate(np.zeros(49, np.float32)).values())).all()


def test_an_unused_parameter_does_not_change() -> None:
    class Idle(nn.Linear):
        def __init__(self, features: int, classes: int) -> None:
            super().__init__(features, classes)
            self.idle = nn.Parameter(torch.ones(2))

    for lane in (1, 3):
        found = collect(trainer(Written(make=Idle), replace(WORK, lane=lane)), EVERYONE)
        assert not found.deltas[:, -2:].any()
        assert found.deltas[:, :-2].any()


def test_a_nonfinite_buffer_fails_the_client_and_is_named() -> None:
    from fedsim.clients.update_validation import UpdateValidatingTrainer

    class Poisoned(nn.Linear):
        def __init__(self, features: int, classes: int) -> None:
            super().__init__(features, classes)
            self.register_buffer("mean", torch.zeros(3))

        def forward(self, x: Tensor) -> Tensor:
            self.mean[1] = float("nan")
            return super().forward(x)

    made = trainer(Written(make=Poisoned))
    done = UpdateValidatingTrainer(made, None, made.create_initial_model(), np.array([0]), 1).run(lambda lane: None)
    (failure,) = done.failures
    assert failure.kind == "non-finite"
    assert all(part in failure.text for part in ("1 of 31", "mean", "index 1"))
