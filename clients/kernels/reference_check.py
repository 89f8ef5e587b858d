"""Before training, check that the chosen fast implementation (kernel) agrees with a plain `torch.optim` loop.

It must give the same update, the same buffers and, if it is the native kernel, the same evaluation.
If it does not, a slower kernel is used. The check runs for batched kernels and for user code. It trains on one batch of
real examples with SGD and weight decay, regardless of the scenario's optimizer. The kernels differ only in how they
call the module, and Adam would magnify the rounding errors of gradients near zero.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from math import isfinite
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.sgd import sgd

from fedsim.clients.kernels.base import Kernel
from fedsim.clients.kernels.custom_model_check import summarize_error
from fedsim.clients.kernels.kernel_selection import KernelChoice
from fedsim.clients.kernels.native.evaluation import NativeForward
from fedsim.clients.kernels.sequential import derive_step_seed
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.reproducible_numerics import without_tf32
from fedsim.core import ClientData, LocalTrainingConfig
from fedsim.data import Partitioned
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers, evaluation_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.restore_after_forward import add_noise_to_weights, restoring_module_tensors
from fedsim.models.modules.trial_run import trial_run
from fedsim.system.memory_limit import is_allocation_error
from fedsim.task import Loss

log = logging.getLogger(__name__)

_ROUND = 1
_RELATIVE_STEP_SIZE = 0.05
"""The length of the first step, as a fraction of the norm of the weights."""
_DECAY_PER_STEP = 0.002
"""The fraction by which weight decay shrinks the weights in each step."""
_TOLERANCE = 1e-2
"""The relative error that is allowed in each tensor's update. Rounding can flip a ReLU, so this is not tight."""
_OUTPUT_TOLERANCE = 1e-3
_NUDGE = 1e-4
"""A relative change of the input that outweighs the rounding of Winograd's algorithm in all layers together."""
_ROUNDING = 1e-5
"""The absolute error that is allowed, as a fraction of the norms of the tensor and of the whole update."""


class _Result(NamedTuple):
    update: Tensor
    buffers: Tensor


@dataclass(frozen=True)
class KernelCorrectnessCheck:
    """Compares an implementation of local training (a kernel) with a plain `torch.optim` loop on one batch.

    The module is unchanged afterward.

    Attributes
    ----------
    module, loss : the model on its device, and the training loss.
    module_buffers : the module's buffers, or None if it has none.
    x, y : one batch of examples on the module's device.
    seed : the seed that the kernels use.
    build_kernel : builds a chosen kernel for some data and training settings.
    is_built_in : whether the model and the loss are fedsim's. Then only an error that rounding cannot explain counts.
    """

    module: nn.Module
    loss: Loss
    module_buffers: ModuleBuffers | None
    x: Tensor
    y: Tensor
    seed: int
    build_kernel: Callable[[KernelChoice, ClientData, LocalTrainingConfig], Kernel]
    is_built_in: bool = False

    def verify_kernel_or_choose_slower(self, choice: KernelChoice) -> KernelChoice:
        """Return the chosen training kernel if it matches a plain PyTorch loop, or else a slower one that does."""
        # The trial has only two clients, which must not be left to the plain loop.
        batched = replace(choice, min_batched_clients=1)
        problem = self.find_mismatch_with_pytorch(batched)
        if problem is not None and self.is_built_in:
            # Rounding may have flipped one ReLU, which does not happen again with other inputs.
            problem = self._nudge().find_mismatch_with_pytorch(batched)
        if problem is None:
            return choice
        for fallback in _list_fallback_kernels(choice, problem):
            if self.find_mismatch_with_pytorch(fallback) is None:
                return fallback
        log.warning(
            "fedsim's local training does not match a plain torch.optim loop on a test batch (%s), so results may not "
            "be reproducible. Check whether the model or the loss keeps state outside its parameters and buffers.",
            problem,
        )
        return next(_list_fallback_kernels(choice, problem))

    def find_mismatch_with_pytorch(self, choice: KernelChoice) -> str | None:
        """Describe how a kernel's results differ from those of a plain PyTorch loop, or return None."""
        # A batched kernel gets a second client with a padded batch. It also gets a second step, which shows whether
        # the forward pass sees the first step through another view of the weights.
        batched = not choice.is_sequential
        # Batch normalization of only two examples would magnify rounding errors.
        short = max(1, len(self.x) // 2) if choice.layers is None else len(self.x) - 1
        counts, steps = ([len(self.x), short], 2) if batched else ([len(self.x)], 1)
        weights = list_trainable_parameters(self.module)
        with (
            random_generators.restoring_generators(self.x.device),
            restoring_module_tensors(self.module),
            without_tf32(self.x),
        ):
            add_noise_to_weights(weights)
            lr = self._choose_trial_learning_rate()
            if lr is None:
                return None
            work = LocalTrainingConfig(
                batch_size=len(self.x), local_steps=steps, lr=lr, weight_decay=_DECAY_PER_STEP / lr
            )
            expected = [self._train_reference(work, client, count) for client, count in enumerate(counts)]
            if not all(update.isfinite().all() for update, _ in expected):
                return None
            try:
                actual = self._train_with_kernel(choice, work, counts)
            except Exception as error:
                if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
                    raise
                return f"the {choice.kernel} kernel fails on this model: {summarize_error(error)}"
            name = next(filter(None, map(self._find_difference, actual, expected)), None)
            if name is not None and (choice.native is not None or self.is_built_in):
                # In a deep network, any rounding flips many ReLUs. Measure what that does to PyTorch's own update.
                nudged = [self._nudge()._train_reference(work, client, count) for client, count in enumerate(counts)]
                name = next(filter(None, map(self._find_difference, actual, expected, nudged)), None)
            if name is not None:
                return f"the {choice.kernel} kernel and torch.optim update {name} differently"
            if choice.native is not None and not self._evaluates_natively_as_pytorch():
                return "the native kernel and PyTorch evaluate the model differently"
        return None

    def _nudge(self) -> KernelCorrectnessCheck:
        if not self.x.is_floating_point():
            return self
        with random_generators.restoring_generators(self.x.device):
            random_generators.seed_global_generators(self.seed, self.x.device)
            return replace(self, x=self.x * (1 + _NUDGE * torch.randn_like(self.x)))

    def _evaluates_natively_as_pytorch(self) -> bool:
        def predict(forward: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
            with torch.no_grad(), restoring_module_tensors(self.module):
                random_generators.seed_global_generators(self.seed)
                return forward(x.clone())

        with trial_run(self.module, self.x.device):
            # The initial running statistics are the same in all channels and layers.
            self._run_backward(0, 1, len(self.x))
            with evaluation_mode([self.module]):
                try:
                    forward = NativeForward(self.module, tuple(self.x.shape[1:]))
                except UnsupportedError:
                    # PyTorch then evaluates the model.
                    return True
                expected = predict(self.module, self.x).double()
                spread = predict(self.module, self._nudge().x) - expected
                error = predict(forward, self.x) - expected
        allowed = _OUTPUT_TOLERANCE * expected.norm() + 2 * spread.norm()
        return bool(error.norm() <= allowed or not allowed.isfinite())

    def _choose_trial_learning_rate(self) -> float | None:
        """Return a learning rate for a trial step that moves the model's weights by 5% of their norm.

        Return None if no such rate exists.
        """
        weights = list_trainable_parameters(self.module)
        with restoring_module_tensors(self.module):
            size = _compute_total_tensor_norm(weights)
            self._run_backward(0, 1, len(self.x))
            gradient_norm = _compute_total_tensor_norm(
                [weight.grad.to_dense() for weight in weights if weight.grad is not None]
            )
        return _RELATIVE_STEP_SIZE * size / gradient_norm if isfinite(gradient_norm) and gradient_norm > 0 else None

    def _run_backward(self, client: int, step: int, count: int) -> None:
        self.module.zero_grad()
        random_generators.seed_global_generators(derive_step_seed(self.seed, _ROUND, client, step), self.x.device)
        self.loss.compute_batch_mean(self.module(self.x[:count].clone()), self.y[:count].clone()).backward()  # type: ignore[no-untyped-call]

    def _train_reference(self, work: LocalTrainingConfig, client: int, count: int) -> _Result:
        """Train on the first `count` examples in a plain PyTorch loop."""
        weights = list_trainable_parameters(self.module)
        with restoring_module_tensors(self.module):
            start = _flatten_tensors(weights)
            for step in range(1, (work.local_steps or 1) + 1):
                self._run_backward(client, step, count)
                used: list[Tensor] = [weight for weight in weights if weight.grad is not None]
                # This is the body of torch.optim.SGD.step. The class itself imports torch._dynamo, which would add
                # seconds to the start of every process.
                with torch.no_grad():
                    sgd(
                        used,
                        [weight.grad.to_dense() for weight in used if weight.grad is not None],
                        [None] * len(used),
                        foreach=False,
                        lr=work.lr,
                        weight_decay=work.weight_decay,
                        momentum=0.0,
                        dampening=0.0,
                        nesterov=False,
                        maximize=False,
                    )
            return _Result(_flatten_tensors(weights) - start, self._read_buffers())

    def _read_buffers(self) -> Tensor:
        return torch.zeros(0) if self.module_buffers is None else self.module_buffers.read().cpu()

    def _train_with_kernel(self, choice: KernelChoice, work: LocalTrainingConfig, counts: list[int]) -> list[_Result]:
        """Train clients of which number i holds the first `counts[i]` examples of the trial batch."""
        order = np.concatenate([np.arange(count) for count in counts])
        data = Partitioned(self.x.cpu().numpy(), self.y.cpu().numpy(), order, np.cumsum([0, *counts]), 0, None)
        params = _flatten_tensors(list_trainable_parameters(self.module))
        start = self._read_buffers()
        if choice.updates_buffers:
            params = torch.cat([params, start])
        with restoring_module_tensors(self.module):
            result = self.build_kernel(choice, data, work).train(params.numpy(), np.arange(len(counts)), _ROUND)
        buffers = start.expand(len(counts), -1) if result.buffers is None else torch.tensor(np.asarray(result.buffers))
        return [*map(_Result, torch.from_numpy(np.asarray(result.deltas)), buffers)]

    def _find_difference(self, actual: _Result, expected: _Result, nudged: _Result | None = None) -> str | None:
        """Return the name of the first parameter or buffer in which two results differ by more than rounding."""
        nudged = nudged or expected
        named = [(name, weight) for name, weight in self.module.named_parameters() if weight.requires_grad]
        sizes = [weight.numel() for _, weight in named]
        update_norm = _compute_total_tensor_norm([expected.update])
        updates = (torch.split(result.update, sizes) for result in (actual, expected, nudged))
        for (name, weight), *changes in zip(named, *updates, strict=True):
            if _differs(*changes, scale=_compute_total_tensor_norm([weight]) + update_norm):
                return str(name)
        if self.module_buffers is None:
            return None
        # A buffer may hold infinite values, such as a running minimum.
        vectors = self._read_buffers(), actual.buffers, expected.buffers, nudged.buffers
        values = (torch.split(vector.nan_to_num(0, 0, 0), [*self.module_buffers.sizes.values()]) for vector in vectors)
        for name, start, *ends in zip(self.module_buffers.sizes, *values, strict=False):
            # A mean may be zero but for rounding, so the scale is at least that of normalized values.
            if _differs(*(end - start for end in ends), scale=float(start.norm()) + len(start) ** 0.5):
                return str(name)
        return None


def _differs(got: Tensor, wanted: Tensor, nudged: Tensor, *, scale: float) -> bool:
    allowed = _TOLERANCE * _compute_total_tensor_norm([wanted]) + 2 * _compute_total_tensor_norm([nudged - wanted])
    # NaN is a difference too.
    return not _compute_total_tensor_norm([got - wanted]) <= allowed + _ROUNDING * scale


def _list_fallback_kernels(choice: KernelChoice, reason: str) -> Iterator[KernelChoice]:
    """Yield slower but more general implementations of local training, in the order in which to try them."""
    sequential = KernelChoice("sequential", 1, reason)
    if choice.kernel != "sequential":
        yield sequential
    yield replace(sequential, reason=f"{reason}; using loss.backward()", uses_backward=True)


def _flatten_tensors(tensors: list[nn.Parameter]) -> Tensor:
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors]).cpu()


def _compute_total_tensor_norm(tensors: list[Tensor] | list[nn.Parameter]) -> float:
    return float(sum(float(torch.linalg.vector_norm(tensor.detach())) ** 2 for tensor in tensors) ** 0.5)
