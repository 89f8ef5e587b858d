"""Every kernel trains unusual modules as a plain `torch.optim` loop does."""

from __future__ import annotations

import logging
import random
import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from fedsim.clients.batches import draw_batches
from fedsim.clients.kernels.lanes.dense_layers import DenseStepper
from fedsim.clients.kernels.lanes.vmap import VmapTrainingStepper
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.models.modules.building import build_model
from tests.clients.fakes import COUNTS, collect, full_except, ragged
from tests.clients.test_own_modules import Written
from tests.needs import explain_missing

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit.*", "ignore:.*[Ss]parse.*")

WIDTH, CLASSES, SEED, ROUND = 6, 4, 7, 2
DATA = ragged((WIDTH,))
CLIENTS = np.flatnonzero(COUNTS > 1)
DECAY = LocalTrainingConfig(batch_size=4, lr=0.1, local_epochs=2, weight_decay=0.05, lane=3)


class Block(nn.Module):
    """A layer from (B, WIDTH) to (B, WIDTH). Each subclass adds one construct."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.softsign(self.layer(x))


class MaxNorm(Block):
    def forward(self, x: Tensor) -> Tensor:
        self.layer.weight.data = self.layer.weight.data.renorm(2, 0, 0.55)
        return super().forward(x)


class Masked(Block):
    def forward(self, x: Tensor) -> Tensor:
        self.layer.weight.data *= torch.ones(WIDTH, WIDTH).tril()
        return super().forward(x)


class Flattened(Block):
    """Moves its parameters into a new flat buffer, as `flatten_parameters()` does on a GPU."""

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            flat = nn.utils.parameters_to_vector(self.parameters()).untyped_storage()
            self.layer.weight.set_(flat, 0, (WIDTH, WIDTH))
            self.layer.bias.set_(flat, WIDTH * WIDTH, (WIDTH,))
        return super().forward(x)


class Transposed(Block):
    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(WIDTH, WIDTH)
        self.up.weight = nn.Parameter(self.layer.weight.T)

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.up(super().forward(x)))


class Tied(Transposed):
    def __init__(self) -> None:
        super().__init__()
        self.up.weight = self.layer.weight


class HiddenView(Block):
    """Reads its weight through a plain attribute, which no list of the module's tensors shows."""

    def __init__(self) -> None:
        super().__init__()
        self.view = self.layer.weight.data.T

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x @ self.view)


class NoGrad(Block):
    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            features = super().forward(x)
        return x + features


class Unused(Block):
    def __init__(self) -> None:
        super().__init__()
        self.spare = nn.Parameter(torch.ones(3))


class Sometimes(Block):
    """Its layer gets a gradient only from some batches."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) if x[0, 0] > x[-1, 0] else x


class Summed(Block):
    """Autograd returns one tensor as the gradient of both offsets, and an expanded scalar for `level`."""

    def __init__(self) -> None:
        super().__init__()
        self.one, self.two, self.level = (nn.Parameter(torch.rand(WIDTH) / 4) for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + (self.one + self.two) - self.level.sum())


class TwoNames(Block):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(self.layer, nn.Tanh())

    def forward(self, x: Tensor) -> Tensor:
        return torch.as_tensor(self.body(x))


def applied_twice() -> nn.Module:
    layer = nn.Linear(WIDTH, WIDTH)
    return nn.Sequential(layer, nn.Tanh(), layer)


class NormedEmbedding(Block):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(WIDTH, WIDTH, max_norm=1.0)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + self.table(x.argmax(1)))


def scripted() -> nn.Module:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        module: nn.Module = torch.jit.script(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()))
    return module


class CausalMask(Block):
    def __init__(self) -> None:
        super().__init__()
        self.mask = nn.Buffer(torch.full((WIDTH, WIDTH), -torch.inf).triu(1))

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(functional.linear(x, (self.layer.weight + self.mask).softmax(1), self.layer.bias))


class SparseGraph(Block):
    def __init__(self) -> None:
        super().__init__()
        self.graph = nn.Buffer(torch.eye(WIDTH).roll(1, 0).to_sparse())

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(torch.sparse.mm(self.graph, x.T).T)


class LargeIntegers(Block):
    def __init__(self) -> None:
        super().__init__()
        self.keys = nn.Buffer(2**62 + torch.arange(WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x * (self.keys % 3))


class Checkpointed(Block):
    def forward(self, x: Tensor) -> Tensor:
        if not (x.requires_grad and torch.is_grad_enabled()):
            return super().forward(x)
        return torch.as_tensor(checkpoint(super().forward, x, use_reentrant=True))


class GradientHook(Block):
    def __init__(self) -> None:
        super().__init__()

        def mask(weight: Any) -> None:
            weight.grad.tril_()

        self.layer.weight.register_post_accumulate_grad_hook(mask)


def relu_layer() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU())


Construct = Callable[[], nn.Module]
KERNELS: dict[Construct, str] = {
    relu_layer: "dense",
    **dict.fromkeys([Block, Tied, NoGrad, Unused, Summed, TwoNames, applied_twice, CausalMask, LargeIntegers], "vmap"),
    **dict.fromkeys([MaxNorm, Masked, Flattened, Transposed, HiddenView, Sometimes, NormedEmbedding], "sequential"),
    **dict.fromkeys([Checkpointed, GradientHook], "sequential"),
}
"""The kernel that trains each construct in a lane of several clients."""
CONSTRUCTS: list[Construct] = [*KERNELS, scripted, SparseGraph]
if explain_missing("torchscript"):
    CONSTRUCTS.remove(scripted)
SCRIPTED = pytest.param(scripted, marks=pytest.mark.needs("torchscript"))


def model_of(constructs: Sequence[Construct]) -> Written:
    return Written(make=lambda _, c: nn.Sequential(relu_layer(), *(one() for one in constructs), nn.Linear(WIDTH, c)))


def plain_loop(model: Written, work: LocalTrainingConfig, client: int) -> np.ndarray[Any, Any]:
    """Return the update that a client makes with a new module and a `torch.optim` optimizer."""
    module = build_model(model, (WIDTH,), CLASSES, SEED)
    weights = list(module.parameters())
    start = torch.cat([weight.detach().reshape(-1) for weight in weights])
    options: dict[str, Any] = {"momentum": work.momentum} if work.optimizer == "sgd" else {"eps": work.eps}
    kind = {"sgd": "SGD", "adam": "Adam", "adamw": "AdamW", "adagrad": "Adagrad"}[work.optimizer]
    optimizer = getattr(torch.optim, kind)(weights, lr=work.lr, weight_decay=work.weight_decay, **options)
    ids = np.array([client])
    batches = draw_batches(work, SEED, ROUND, ids, COUNTS[ids])
    for step, size in enumerate(batches.batch_sizes.get_client_batch_sizes(0)):
        rows = DATA.rows(ids, batches.positions[:, step, :size])
        optimizer.zero_grad()
        functional.cross_entropy(module(torch.tensor(rows.x[0])), torch.tensor(rows.y[0])).backward()  # type: ignore[no-untyped-call]
        if work.clip_norm is not None:
            nn.utils.clip_grad_norm_(weights, work.clip_norm)
        optimizer.step()
    return (torch.cat([weight.detach().reshape(-1) for weight in weights]) - start).numpy()


def assert_equals_plain_loop(model: Written, work: LocalTrainingConfig) -> str:
    """Compare the sequential kernel and the kernel for lanes with the plain loop, and return the name of the second."""
    expected = np.stack([plain_loop(model, work, int(client)) for client in CLIENTS])
    for lane in (1, work.lane):
        trainer = Trainer(model, replace(work, lane=lane), DATA, SEED)
        actual = collect(trainer, CLIENTS, ROUND).deltas
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=2e-6, err_msg=str(trainer.kernel_choice))
    return trainer.kernel_choice.kernel


@pytest.mark.parametrize("construct", [*KERNELS, SCRIPTED, SparseGraph], ids=lambda one: one.__name__)
@pytest.mark.slow
def test_each_construct_trains_as_in_a_plain_loop(construct: Construct, caplog: pytest.LogCaptureFixture) -> None:
    kernel = assert_equals_plain_loop(model_of([construct]), replace(DECAY, momentum=0.5))
    assert kernel == KERNELS.get(construct, kernel)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("seed", full_except(range(200), 0, 1, 2, 3, 31))
@pytest.mark.slow
def test_random_modules_train_as_in_a_plain_loop(seed: int) -> None:
    stream = random.Random(seed)
    # Most constructs force the sequential kernel, so half of the modules use only those that can be batched.
    pool = CONSTRUCTS if seed % 2 else [one for one, kernel in KERNELS.items() if kernel != "sequential"]
    optimizer = stream.choice(["sgd", "sgd", "adam", "adamw", "adagrad"])
    # With the default eps, adaptive optimizers turn the rounding error of a zero gradient into a full step.
    options: dict[str, Any] = {"momentum": stream.choice([0.0, 0.9])} if optimizer == "sgd" else {"eps": 1e-2}
    work = replace(
        DECAY,
        optimizer=optimizer,
        lr=0.05,
        weight_decay=stream.choice([0.0, 0.05, 0.05]),
        clip_norm=stream.choice([None, None, 0.5]),
        **options,
    )
    assert_equals_plain_loop(model_of(stream.choices(pool, k=stream.randint(1, 4))), work)


@pytest.mark.parametrize("lane", [1, 3])
@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
@pytest.mark.slow
def test_a_parameter_without_gradient_does_not_decay_under_fedprox(optimizer: Any, lane: int) -> None:
    trainer = Trainer(model_of([Unused]), replace(DECAY, optimizer=optimizer, proximal_mu=0.1, lane=lane), DATA, SEED)
    updates = trainer.layout.split_into_views(collect(trainer, CLIENTS).deltas)
    assert not updates["1.spare"].any()
    assert updates["1.layer.weight"].all()


@pytest.mark.parametrize(
    "options",
    [
        {"weight_decay": 0.0},
        {"weight_decay": 0.0, "momentum": 0.5},
        {"weight_decay": 0.0, "momentum": 0.5, "nesterov": True},
        {"weight_decay": 0.0, "proximal_mu": 0.1},
        {"weight_decay": 0.0, "clip_norm": 0.5},
        {"weight_decay": 0.0, "optimizer": "adagrad", "eps": 1e-2},
        {"weight_decay": 0.05},
    ],
    ids=str,
)
@pytest.mark.slow
def test_sparse_gradients_train_like_dense_ones(options: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    def updates(*, sparse: bool) -> np.ndarray[Any, Any]:
        def embedding() -> nn.Module:
            block = NormedEmbedding()
            block.table = nn.Embedding(WIDTH, WIDTH, sparse=sparse)
            return block

        return collect(Trainer(model_of([embedding]), replace(DECAY, **options), DATA, SEED), CLIENTS).deltas

    np.testing.assert_allclose(updates(sparse=True), updates(sparse=False), rtol=1e-4, atol=2e-6)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("construct", [MaxNorm, Flattened, Transposed, NormedEmbedding, SCRIPTED])
@pytest.mark.slow
def test_a_client_does_not_depend_on_the_clients_before_it(construct: Construct) -> None:
    together = collect(Trainer(model_of([construct]), DECAY, DATA, SEED), CLIENTS).deltas
    alone = collect(Trainer(model_of([construct]), DECAY, DATA, SEED), CLIENTS[-1:]).deltas
    assert np.array_equal(together[-1], alone[0])


@pytest.mark.parametrize(("stepper", "construct"), [(DenseStepper, relu_layer), (VmapTrainingStepper, Block)])
@pytest.mark.parametrize("fault", ["wrong", "raises"])
@pytest.mark.slow
def test_a_faulty_kernel_is_replaced_before_training(
    stepper: Any, construct: Construct, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = stepper.step

    def faulty(self: Any, stacked: Any, batch: Any, update: Any) -> Any:
        if fault == "raises":
            raise RuntimeError("unsupported")
        return step(self, stacked, batch, replace(update, rate=1.05 * update.rate))

    monkeypatch.setattr(stepper, "step", faulty)
    assert assert_equals_plain_loop(model_of([construct]), DECAY) == "sequential"


def test_a_module_that_no_kernel_reproduces_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    stream = np.random.default_rng(0)

    class Unrepeatable(Block):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x * stream.uniform(1, 9))

    assert Trainer(model_of([Unrepeatable]), DECAY, DATA, SEED).kernel_choice.kernel == "sequential"
    assert [record.name for record in caplog.records] == ["fedsim.clients.kernels.reference_check"]


def test_disjoint_slices_of_one_vector_can_be_batched() -> None:
    def sliced() -> nn.Module:
        block = Block()
        nn.utils.vector_to_parameters(nn.utils.parameters_to_vector(block.parameters()).detach(), block.parameters())
        return block

    assert assert_equals_plain_loop(model_of([sliced]), DECAY) == "vmap"


class Observer(Block):
    """Tracks a minimum that starts at infinity, and counts batches from a large integer."""

    def __init__(self) -> None:
        super().__init__()
        self.low, self.count = nn.Buffer(torch.tensor(torch.inf)), nn.Buffer(torch.tensor(2**60 + 1))

    def forward(self, x: Tensor) -> Tensor:
        self.low.copy_(torch.minimum(self.low, x.detach().min()))
        self.count.add_(1)
        return super().forward(x)


def test_only_constant_buffers_are_left_out_of_the_model() -> None:
    trainer = Trainer(model_of([CausalMask, SparseGraph, Observer]), replace(DECAY, local_epochs=1), DATA, SEED)
    assert trainer.layout.buffers.names == ("3.low", "3.count")
    buffers = next(trainer.train_lanes(trainer.create_initial_model(), np.array([1]), 1)).buffers
    assert buffers is not None
    named = trainer.to_state_dict(np.concatenate([trainer.create_initial_model()[: trainer.layout.size], buffers[0]]))
    assert int(named["3.count"]) == 2**60 + 1 + 3
    assert np.isfinite(named["3.low"])
    assert np.array_equal(named["1.mask"], CausalMask().mask.numpy())


def test_a_sparse_buffer_that_changes_is_rejected() -> None:
    class Fading(SparseGraph):
        def forward(self, x: Tensor) -> Tensor:
            self.graph.mul_(0.5)
            return super().forward(x)

    with pytest.raises(ScenarioError, match=r"^model\.buffers: .*1\.graph"):
        Trainer(model_of([Fading]), DECAY, DATA, SEED)


@pytest.mark.needs("torchscript")
@pytest.mark.parametrize("buffers", ["average", "frozen"])
def test_scripted_batch_normalization_trains_like_the_eager_module(buffers: Any) -> None:
    def make(features: int, classes: int) -> nn.Module:
        return nn.Sequential(nn.Linear(features, 5), nn.BatchNorm1d(5), nn.Linear(5, classes))

    models = Written(make=make, buffers=buffers), Written(make=lambda *n: torch.jit.script(make(*n)), buffers=buffers)
    # Client 0 has five examples, so its last batch has only one.
    eager, script = (collect(Trainer(one, replace(DECAY, lane=1), DATA, SEED), CLIENTS).deltas for one in models)
    np.testing.assert_allclose(script, eager, rtol=1e-4, atol=2e-6)
