"""Call the library. All calls are made here, after checking what it will read and write."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.native import structs
from fedsim.clients.kernels.native.arrays import (
    Floats,
    Integers,
    allocate,
    copy_to_aligned_tensor,
    get_address,
    locate_rows,
)
from fedsim.clients.kernels.native.examples import Batch, Examples
from fedsim.clients.kernels.native.library import load_library
from fedsim.clients.kernels.native.lowering import RECURRENT, Program
from fedsim.clients.kernels.native.memory import Memory, describe_parameters
from fedsim.clients.kernels.native.structs import Kind, Mode
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.core.contracts import Vector
from fedsim.plugins.errors import PluginError

PASS_EXAMPLES = 256
"""A larger batch is split, unless its examples depend on each other."""
_EVALUATED_EXAMPLES = 264
_RECURRENT_EXAMPLES = 24
"""Each step reads all weights of a recurrent layer, so evaluation takes so many examples at a time."""
_CACHED_FLOATS = 1 << 19
"""Evaluation and per-example gradients take as many examples at a time as need about this much memory."""
_CALL_PRODUCTS = 10**9
"""A call returns after the step that reaches so many products, about 0.1 s, so that Python can handle signals."""

BatchLoss = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True)
class Sgd:
    """The library's optimizer. `Sgd` in `c/network.h` has the equations."""

    momentum: float = 0.0
    decay: float = 0.0
    pull: float = 0.0
    velocity: Floats | None = None
    shift: Floats | None = None
    start: Floats | None = None
    clip_norm: float = 0.0
    shift_decay: float = 0.0

    @classmethod
    def from_settings(
        cls, settings: OptimizerStepSettings, velocity: Floats, shift: Floats | None, start: Floats
    ) -> Sgd:
        work = settings.work
        clips = work.clip_norm is not None
        return cls(
            momentum=work.momentum,
            decay=work.weight_decay if clips else work.weight_decay + settings.decay,
            pull=work.proximal_mu,
            velocity=velocity if work.momentum else None,
            shift=shift,
            start=start if work.proximal_mu else None,
            clip_norm=work.clip_norm or 0.0,
            shift_decay=settings.decay if clips else 0.0,
        )


class Network:
    """A program with memory for one pass. The memory grows to the largest batch.

    `arrays` keeps alive what `call` points to.
    """

    def __init__(self, program: Program, *, for_training: bool = True) -> None:
        self.program = program
        self.parameters, row_size = describe_parameters(program)
        self.call = structs.Call(
            parameters=ctypes.addressof(self.parameters), num_parameters=len(self.parameters), row_size=row_size
        )
        readers = [node.kind for node in program.nodes if program.input in node.inputs]
        self.call.loads_images = readers == [Kind.TO_IMAGE] and program.input not in program.results
        self.arrays: dict[str, Any] = {}
        self.memory: Memory | None = None
        self.pass_limit = PASS_EXAMPLES
        if program.batch_norms:
            self.pass_limit = sys.maxsize
        elif not for_training and any(node.kind in RECURRENT for node in program.nodes):
            self.pass_limit = _RECURRENT_EXAMPLES
        elif not for_training:
            widest = max(node.output.example_stride for node in program.nodes)
            self.pass_limit = min(_EVALUATED_EXAMPLES, max(1, _CACHED_FLOATS // widest))
        self._for_training = for_training
        self._size = program.offsets[-1]
        self._restrictions: tuple[Collection[int], Collection[int]] = frozenset(), frozenset()
        self._dropout_layers = [program.nodes.index(node) for node, _, _ in program.dropouts]
        self._frozen = {index: node.frozen for index, node in enumerate(program.nodes) if node.frozen is not None}
        self._result_shapes = [program.output_shape, *((value.channels,) for value in program.features)]
        self._rows = allocate(0)
        self._staged: Batch | None = None

    @cached_property
    def gradient(self) -> Floats:
        """Room for a gradient, which a step may overwrite."""
        return self.program.allocate_vector()

    def load(self, weights: Floats, statistics: Floats) -> None:
        """Use these vectors, without copying them."""
        self._point(self.call, "weights", weights, self._size)
        self._point(self.call, "statistics", statistics, self.program.statistics.size)

    def restrict(self, frozen: Collection[int] = frozenset(), private: Collection[int] = frozenset()) -> None:
        """Say which parameters get no gradient, and which no proximal term."""
        if (frozen, private) == self._restrictions:
            return
        for index, parameter in enumerate(self.parameters):
            parameter.is_frozen = index in frozen
            parameter.is_private = index in private
        self._restrictions = frozen, private

    def use_optimizer(self, sgd: Sgd) -> None:
        self._set_coefficients(sgd)
        for name in ("velocity", "shift", "start"):
            self._point(self.call.sgd, name, getattr(sgd, name), self._size)

    def _set_coefficients(self, sgd: Sgd) -> None:
        struct = self.call.sgd
        struct.momentum = sgd.momentum
        struct.decay = sgd.decay
        struct.pull = sgd.pull
        struct.clip_norm = sgd.clip_norm
        struct.shift_decay = sgd.shift_decay

    def draw_masks(self, batch: Batch) -> Batch:
        """Return a batch with the dropout masks that the module would draw from PyTorch's generator."""
        if not self.program.dropouts:
            return batch
        masks = (dropout.draw_mask(batch.size, shape).numpy() for _, shape, dropout in self.program.dropouts)
        return batch._replace(masks=tuple(masks))

    def has_labels(self, examples: Examples) -> bool:
        """Whether the library can compute the cross-entropy of these examples."""
        shape = self.program.output_shape
        axis = self.program.class_axis
        if axis is None:
            return len(shape) == 1 and not examples.labeled_steps and examples.classes_needed <= shape[0]
        return examples.labeled_steps == shape[1 - axis] and examples.classes_needed <= shape[axis]

    def train(
        self, examples: Examples, stride: int, sizes: Sequence[int], rates: Sequence[float], start: Floats | None = None
    ) -> float:
        """Take SGD steps on the cross-entropy, and return the sum of their losses. Step k starts at k * `stride`.

        With `start`, training begins there, and the loaded vector receives the update. All parameters must train,
        without clipping.
        """
        assert start is None or not (self.call.sgd.clip_norm or self._restrictions[0])
        self._check_labels(examples)
        self._check_size(min(sizes))
        self._read(Batch(examples, (len(sizes) - 1) * stride, max(sizes)))
        call = self.call
        count = self.count_steps_per_call(max(sizes))
        if call.sgd.clip_norm:
            self._point(call, "gradient", self.gradient, self._size)
        call.stride = stride
        call.loss = 0.0
        for first in range(0, len(sizes), count):
            call.first = first * stride
            call.steps = min(count, len(sizes) - first)
            self._point(call, "sizes", np.array(sizes[first : first + count], np.int64), call.steps, np.int64)
            self._point(call, "rates", np.array(rates[first : first + count], np.float64), call.steps, np.float64)
            self._point(call, "initial", None if first else start, self._size)
            self._point(call, "origin", None if first + count < len(sizes) else start, self._size)
            self._run("train")
        # The model may lie in shared memory, which is reused once nothing refers to it.
        self.arrays.update(initial=None, origin=None)
        return float(call.loss)

    def count_steps_per_call(self, batch_size: int) -> int:
        return 1 + _CALL_PRODUCTS // (self.program.products * batch_size + 10**4)

    def train_clients(
        self, examples: Examples, sizes: Integers, rates: Vector, sgd: Sgd, models: Floats, updates: Floats
    ) -> Vector:
        """Train several clients in the loaded vector, write their updates, and return the sum of each one's losses.

        `sizes` is (clients, steps), with 0 after a client's last step. Each step has an equal share of the examples.
        `models` and the optimizer's vectors have one row for each client, or are one vector for all.
        """
        assert not self.program.batch_norms, "the clients would share their running statistics"
        call = self.call
        clients = self.call.clients
        count, steps = sizes.shape
        stride = len(examples) // sizes.size
        if sizes.view(np.uint64).max() > stride:
            raise IndexError(f"a batch is larger than its share of {stride} examples")
        self._check_labels(examples)
        self._read(Batch(examples, 0, stride))
        self._set_coefficients(sgd)
        if sgd.clip_norm:
            self._point(call, "gradient", self.gradient, self._size)
        call.steps = steps
        call.stride = stride
        self._point(call, "sizes", sizes, sizes.size, np.int64)
        self._point(call, "rates", rates, steps, np.float64)
        clients.count = count
        clients.size = self._size
        clients.has_pull = sgd.start is not None
        clients.models, clients.model_stride = locate_rows(models, count, self._size)
        clients.shifts, clients.shift_stride = locate_rows(sgd.shift, count, self._size)
        clients.velocities, clients.velocity_stride = locate_rows(sgd.velocity, count, self._size)
        clients.updates = get_address(updates, count * self._size)
        losses = np.empty(count)
        clients.losses = get_address(losses, count, np.float64)
        self.arrays["clients"] = models, sgd.shift, sgd.velocity, updates, losses
        self._run("train_clients")
        del self.arrays["clients"]
        return losses

    def take_step(self, batch: Batch, rate: float, loss: BatchLoss | None = None) -> float:
        """Take one SGD step, and return the loss. By default, that is the mean cross-entropy."""
        if batch.size <= self.pass_limit and not self.call.sgd.clip_norm:
            self.call.sgd.rate = rate
            return self._differentiate([batch], Mode.DESCEND, batch.weigh_label(), loss)
        value = self.compute_gradient(batch, self.gradient, loss)
        self.descend(self.gradient, rate)
        return value

    def descend(self, gradient: Floats, rate: float) -> None:
        """Take one SGD step with a given gradient. Clipping overwrites it."""
        self._point(self.call, "gradient", gradient, self._size)
        self.call.sgd.rate = rate
        self._run("descend")

    def compute_gradient(self, batch: Batch, gradient: Floats, loss: BatchLoss | None = None) -> float:
        """Write the gradient of the loss, and return the loss."""
        self._point(self.call, "gradient", gradient, self._size)
        return self._differentiate(batch.split(self.pass_limit), Mode.STORE, batch.weigh_label(), loss)

    def add_clipped_gradients(self, batch: Batch, total: Floats, bound: float, loss: BatchLoss | None = None) -> float:
        """Add each example's clipped gradient to `total`. `loss` and the result are sums over the examples."""
        assert not self.program.batch_norms, "an example has no gradient of its own"
        count = min(64, max(4, _CACHED_FLOATS // self.call.row_size))
        if not len(self._rows):
            self._rows = allocate(count * self.call.row_size)
        self._point(self.call, "rows", self._rows, count * self.call.row_size)
        self._point(self.call, "gradient", total, self._size)
        self.call.bound = bound
        return self._differentiate(batch.split(count), Mode.PER_EXAMPLE, 1.0, loss)

    def predict(self, batch: Batch) -> Tensor:
        """Return the outputs of a batch of any size."""
        return self.forward(*batch.split(self.pass_limit))[0]

    def forward(self, *parts: Batch) -> list[Tensor]:
        """Return the output and the features of some batches. The activations of the last stay for `backward`."""
        count = sum([part.size for part in parts])
        first = 0
        # Rounding in PyTorch depends on alignment, so it allocates what it will read.
        results = [torch.empty((count, *shape), dtype=torch.float32) for shape in self._result_shapes]
        for part in parts:
            memory = self._read(part)
            self._run("forward")
            for result, rows in zip(results, memory.results, strict=True):
                result.numpy()[first : first + part.size] = rows[: part.size]
            first += part.size
        return results

    def forward_tensor(self, x: Tensor) -> list[Tensor]:
        """Like `forward`, for a batch with its dropout masks. A network for training runs it in one part."""
        return list(map(copy_to_aligned_tensor, self.forward_arrays(x)))

    def forward_arrays(self, x: Tensor) -> list[Floats]:
        """Like `forward_tensor`, but the next pass may overwrite the results."""
        size = x.shape[0]
        if self.program.vocabulary or self.program.dropouts or size > self.pass_limit:
            batch = self.draw_masks(Batch.from_tensors(x))
            parts = batch.split(size if self._for_training else self.pass_limit)
            return [result.numpy() for result in self.forward(*parts)]
        # Copying a batch to where the last one lay takes less time than describing it to the library.
        staged = self._staged
        is_current = staged is self.arrays.get("batch")
        if staged is None or staged.size != size or not is_current:
            staged = self._staged = Batch(Examples(np.empty(x.shape, np.float32)), 0, size)
            self._read(staged)
        assert self.memory is not None
        staged.examples.x[:] = x.numpy()
        self._run("forward")
        return [rows[:size] for rows in self.memory.results]

    def backward(self, errors: Sequence[Tensor | None], gradient: Floats) -> None:
        """Write the parameters' gradient, given those of the results of `forward`."""
        self._point(self.call, "gradient", gradient, self._size)
        self.call.mode = Mode.STORE
        self._backward(*errors)

    def backward_and_descend(self, errors: Sequence[Tensor | None], rate: float) -> None:
        """Take one SGD step with the gradient that `backward` would write."""
        self.call.sgd.rate = rate
        self.call.mode = Mode.DESCEND
        self._backward(*errors)

    def _backward(self, *errors: Tensor | None) -> None:
        assert self.memory is not None
        count = self.call.batch
        for rows, error in zip(self.memory.result_gradients, errors, strict=True):
            rows[:count] = 0 if error is None else error.numpy()
        self._run("backward")

    def _differentiate(self, parts: list[Batch], mode: Mode, scale: float, loss: BatchLoss | None) -> float:
        call = self.call
        total = 0.0
        call.mode = mode
        call.loss_scale = scale
        if loss is None:
            self._check_labels(parts[0].examples)
        else:
            output = self.forward(*parts)[0].requires_grad_()
            with torch.enable_grad():
                # A custom loss may modify its input.
                value = loss(output.clone(), parts[0]._replace(size=len(output)).read_targets())
            errors = torch.split(torch.autograd.grad(value, output)[0], parts[0].size)
            total = value.item()
        for index, part in enumerate(parts):
            if loss is None:
                self._read(part)
                self._run("differentiate")
                total += call.loss
            else:
                if len(parts) > 1:
                    self.forward(part)
                self._backward(errors[index])
            if mode == Mode.STORE:
                call.mode = Mode.ACCUMULATE
        return total

    def _check_labels(self, examples: Examples) -> None:
        assert self._for_training
        if not self.has_labels(examples):
            raise IndexError(f"the targets are not labels for outputs of shape {self.program.output_shape}")

    def _check_size(self, size: int) -> None:
        if size < 1:
            raise ValueError("the batch is empty")
        if size != 1:
            return
        for node in self.program.batch_norms:
            if node.output.pixels == 1 and node.options["smallest_batch"] <= 1:
                raise ValueError("batch normalization needs more than 1 value per channel when training")

    def _read(self, batch: Batch) -> Memory:
        examples = batch.examples
        call = self.call
        if examples.x.shape[1:] != self.program.table.input_shape:
            raise ValueError(f"the model takes shape {self.program.table.input_shape}, got {examples.x.shape[1:]}")
        if not 0 <= batch.first <= len(examples) - batch.size:
            raise IndexError(f"the batch is outside its {len(examples)} examples")
        if self.program.vocabulary and examples.tokens_needed > self.program.vocabulary:
            raise _build_token_error(examples.tokens_needed, self.program.vocabulary)
        self._check_size(batch.size)
        self.arrays["batch"] = None
        memory = self._reserve(batch.size)
        # Loading or sharing a frozen weight may have moved it.
        for index, weight in self._frozen.items():
            self.arrays[f"frozen {index}"] = rows = weight.numpy()
            layer = memory.layers[index]
            layer.saved = get_address(rows, layer.vocabulary * layer.y.channels)
        for index, (_, shape, _), mask in zip(self._dropout_layers, self.program.dropouts, batch.masks, strict=True):
            memory.layers[index].saved = get_address(mask, batch.size * prod(shape))
        call.examples = examples.struct
        call.first = batch.first
        call.batch = batch.size
        self.arrays["batch"] = batch
        return memory

    def _reserve(self, size: int) -> Memory:
        if self.memory is None or self.memory.capacity < size:
            # Free the old memory first. An error or a timeout in the next lines then leaves none.
            self.memory = None
            memory = Memory(self.program, size, self.parameters, for_training=self._for_training)
            self.call.layers = ctypes.addressof(memory.layers)
            self.call.num_layers = len(memory.layers)
            self.call.input = memory.input
            self.call.scratch = memory.scratch.ctypes.data
            self.memory = memory
        return self.memory

    def _point(
        self, struct: ctypes.Structure, name: str, array: Any, size: int, dtype: npt.DTypeLike = np.float32
    ) -> None:
        if self.arrays.get(name) is not array or array is None:
            # If a timeout interrupts this, the next call sets the pointer again.
            self.arrays[name] = None
            setattr(struct, name, get_address(array, size, dtype))
            self.arrays[name] = array

    def _run(self, function: str) -> None:
        assert self.call.weights, "no model is loaded"
        getattr(load_library(), f"fedsim_{function}")(ctypes.byref(self.call))


def _build_token_error(needed: float, vocabulary: int) -> PluginError:
    fact = f"model: its embedding takes the integers from 0 to {vocabulary - 1}, but the data have"
    if needed > 2**63:
        return PluginError(f"{fact} a token that is negative or no integer; number the tokens from 0")
    return PluginError(f"{fact} the token {needed - 1:.0f}; give nn.Embedding a row for every token")
