"""One client's model as step hooks use it: run it and differentiate it, at its own or at other flat parameters.

`ModuleModel` writes the parameters into the module, and so supports any model. `FunctionalModel` leaves the module
unchanged, and so works inside `torch.func.vmap`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from fedsim.clients.kernels.gradient_accumulation import compute_model_output
from fedsim.core import Layout, ScenarioError
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import evaluation_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.models.modules.torch_private import compute_gradients

Extra = TypeVar("Extra")
ALIGNMENT = 64
"""The alignment in bytes of a new tensor. Rounding can depend on it."""
_NAME_A_LAYER = "set the method's `feature_layer` to the name of the layer whose input they are"


@dataclass
class ForwardPass:
    """A model's output, and the layers that computed it with their inputs, in the order in which they finished.

    `last_input` spares the search for the input of the last linear layer.
    """

    output: Tensor
    calls: list[tuple[str, nn.Module, Any]]
    feature_layer: str | None = None
    last_input: Tensor | None = None

    @property
    def features(self) -> Tensor:
        """The input of `feature_layer`, or of the last linear layer."""
        if self.feature_layer is None and self.last_input is not None:
            return self.last_input
        calls = [call for call in self.calls if self.feature_layer in (None, call[0])]
        if self.feature_layer is None:
            # The factors of an adapter finish after the layer that they adapt.
            calls = [call for call in calls if "lora_" not in call[0] and is_trained_layer(call[1])]
            if len(calls) < 2:
                raise ValueError(f"a model with a single layer has no features; use a deeper model, or {_NAME_A_LAYER}")
            if not isinstance(calls[-1][1], nn.Linear):
                raise ValueError(f"the last layer, {calls[-1][0]}, is not linear, so to get features {_NAME_A_LAYER}")
        if not calls or not isinstance(calls[-1][2], Tensor):
            raise ValueError(f"the model does not call its feature_layer {self.feature_layer!r} with a tensor")
        return calls[-1][2].float()


def is_trained_layer(layer: nn.Module) -> bool:
    """Whether a module is a single layer with parameters."""
    return isinstance(layer, nn.Linear) or (
        bool(torch_private.get_parameters(layer)) and not torch_private.get_children(layer)
    )


class LayerRecorder:
    """Records the inputs of a module's layers, among which are the features."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._calls: list[tuple[str, nn.Module, Any]] | None = None
        self._names: Collection[str] | None = None
        self._handles: list[RemovableHandle] = []

    @contextmanager
    def attached(self, names: Collection[str]) -> Iterator[None]:
        """Watch the layers with parameters, and those called `names`, in the passes that the block records."""
        layers = dict(self._module.named_modules()) if names else {}
        if unknown := [name for name in names if name not in layers]:
            known = ", ".join([name for name, layer in layers.items() if is_trained_layer(layer)][-8:])
            raise ScenarioError(f"feature_layer: the model has no layer {unknown[0]!r}; its last are {known}")
        self._names = names
        try:
            yield
        finally:
            self._names = None
            while self._handles:
                self._handles.pop().remove()

    def record(self, forward: Callable[[], Tensor]) -> ForwardPass:
        """Run a forward pass."""
        # The native kernel rarely runs the module, so the layers get their hooks only now.
        if self._names is not None and not self._handles:
            for name, layer in self._module.named_modules():
                if (name in self._names or is_trained_layer(layer)) and not torch_private.is_torchscript(layer):
                    self._handles.append(layer.register_forward_hook(self._make_hook(name)))
        calls = self._calls = []
        try:
            return ForwardPass(forward(), calls)
        finally:
            self._calls = None

    def _make_hook(self, name: str) -> Callable[..., None]:
        def hook(layer: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
            if self._calls is not None:
                self._calls.append((name, layer, inputs[0] if inputs else None))

        return hook


def compute_features(module: nn.Module, x: Tensor, layer: str | None) -> Tensor:
    """Return the features of a frozen module. Raise ValueError if it has none."""
    recorder = LayerRecorder(module)
    with torch.no_grad(), evaluation_mode([module]), recorder.attached(() if layer is None else (layer,)):
        return replace(recorder.record(lambda: module(x)), feature_layer=layer).features


class StepModel(Protocol):
    """One client's model in one local step."""

    @property
    def unused(self) -> Collection[int]:
        """The indices of the tensors on which the last differentiated loss did not depend."""

    def read_params(self) -> Tensor:
        """Return the flat parameters. Inside `differentiate`, gradients flow through them."""

    def predict(self, x: Tensor) -> ForwardPass:
        """Run the model in training mode."""

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        """Run the model at other parameters and with some other buffers, in evaluation mode and without gradients."""

    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        """Return the flat gradient of the objective's first result, and its second result."""

    def at(self, params: Tensor | None) -> AbstractContextManager[StepModel]:
        """Provide the model at other parameters, for passes that leave no trace."""


class LibraryModel(ABC):
    """A model that computes some gradients without autograd."""

    @abstractmethod
    def differentiate_task(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        """Return the task's mean loss and its gradient, or None if it cannot."""

    @abstractmethod
    def sum_clipped_gradients(self, x: Tensor, y: Tensor, bound: float) -> tuple[Tensor, Tensor] | None:
        """Return the task's mean loss and the sum of its clipped per-example gradients, or None if it cannot."""


@dataclass
class ModuleModel:
    """A module that holds the client's parameters.

    Attributes
    ----------
    is_custom, running_stats_layers, uses_backward : as in `SequentialKernel`.
    may_move_weights : whether the parameters may get other memory, because the module has no views of them and does
        not write into them.
    key : the seed of a custom module's random draws in this step.
    """

    module: nn.Module
    recorder: LayerRecorder
    precision: str = "float32"
    is_custom: bool = False
    running_stats_layers: tuple[nn.Module, ...] = ()
    uses_backward: bool = False
    may_move_weights: bool = False
    key: int = 0
    unused: Collection[int] = ()

    def __post_init__(self) -> None:
        self.weights: list[Tensor] = [*list_trainable_parameters(self.module)]
        self._own_memory = [weight.data for weight in self.weights]
        self._sizes = [weight.numel() for weight in self.weights]
        self._slots = [
            (layer, key)
            for layer in self.module.modules()
            for key, value in torch_private.get_buffers(layer).items()
            if value is not None
        ]
        prefixes = {layer: f"{name}." if name else "" for name, layer in self.module.named_modules()}
        self._buffer_names = [prefixes[layer] + key for layer, key in self._slots]
        self._start_buffers: list[Any] | None = None
        self._layers = list(self.module.modules())
        self._shapes = [tuple(weight.shape) for weight in self.weights]
        indices = {id(weight): index for index, weight in enumerate(self.weights)}
        self._weight_slots: list[tuple[dict[str, Any], str, int]] = [
            (torch_private.get_parameters(layer), key, indices[id(value)])
            for layer in self._layers
            for key, value in torch_private.get_parameters(layer).items()
            if id(value) in indices
        ]
        # Replacing the weights is faster than overwriting them, but a custom module or an RNN may keep its own list.
        keeps_weights = self.is_custom or any(isinstance(layer, nn.RNNBase) for layer in self._layers)
        is_plain = not self.uses_backward and all(weight.is_contiguous() for weight in self.weights)
        self._swaps_weights = is_plain and not keeps_weights
        # cuDNN needs the weights of an RNN in one block.
        is_movable = all(weight.is_cpu and not weight.data_ptr() % ALIGNMENT for weight in self.weights)
        self._moves_weights = is_plain and is_movable and self.may_move_weights

    def remember_buffers(self) -> None:
        """Keep the current buffers for frozen models, in the same memory at each call."""
        if self._start_buffers:
            current = [torch_private.get_buffers(layer)[key] for layer, key in self._slots]
            torch_private.foreach_copy_(self._start_buffers, current)
        else:
            self._start_buffers = self._copy_buffers()

    def read_params(self) -> Tensor:
        return _flatten(self.weights)

    def predict(self, x: Tensor) -> ForwardPass:
        # A custom module may modify its input.
        x = x.clone() if self.is_custom else x
        with evaluation_mode(self.running_stats_layers) if x.shape[0] == 1 else nullcontext():
            return self.recorder.record(lambda: compute_model_output(self.module, x, self.precision))

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        starts = zip(self._buffer_names, self._start_buffers or self._copy_buffers(), strict=True)
        # Integer buffers, such as the number of batches seen, are encoded in a flat vector.
        chosen = [buffers[name].to(own) if name in buffers and own.is_floating_point() else own for name, own in starts]
        with torch.no_grad(), self._holding(params, chosen), self._evaluating():
            return self.predict(x)

    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        gradients, extra = self.differentiate_tensors(objective)
        return _flatten(gradients), extra

    def differentiate_tensors(
        self, objective: Callable[[StepModel], tuple[Tensor, Extra]]
    ) -> tuple[list[Tensor], Extra]:
        """Like `differentiate`, with one gradient for each parameter tensor."""
        with torch.enable_grad():
            loss, extra = objective(self)
        if self.uses_backward:
            self.module.zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]
            gradients = [weight.grad for weight in self.weights]
        else:
            gradients = list(compute_gradients(loss, self.weights))
        self.unused = {k for k, gradient in enumerate(gradients) if gradient is None}
        parts = []
        for weight, gradient in zip(self.weights, gradients, strict=True):
            if gradient is None:
                parts.append(torch.zeros_like(weight))
            else:
                parts.append(gradient.to_dense() if gradient.is_sparse else gradient)
        return parts, extra

    def load(self, weights: Sequence[Tensor]) -> None:
        """Give the module a client's weights. It may use their memory until `unload` is called."""
        if not self._moves_weights:
            for weight, values in zip(self.weights, weights, strict=True):
                weight.data.copy_(values)
            return
        for weight, own, values in zip(self.weights, self._own_memory, weights, strict=True):
            # The detour through NumPy turns an inference tensor into one that autograd accepts.
            weight.data = own.copy_(values) if values.data_ptr() % ALIGNMENT else torch.from_numpy(values.numpy())

    def unload(self) -> None:
        """Give the parameters their own memory again."""
        if not self._moves_weights:
            return
        for weight, own in zip(self.weights, self._own_memory, strict=True):
            weight.data = own

    @contextmanager
    def at(self, params: Tensor | None) -> Iterator[StepModel]:
        device = self.weights[0].device
        generators = random_generators.restoring_generators(device) if self.is_custom else nullcontext()
        with self._holding(params, self._copy_buffers()), generators:
            if self._swaps_weights:
                for weight in self.weights:
                    weight.requires_grad_()
            if self.is_custom:
                random_generators.seed_global_generators(self.key, device)
            yield self

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        if self.is_custom:
            with evaluation_mode([self.module]):
                yield
            return
        # `Module.eval` costs as much as a small layer.
        training = [vars(layer) for layer in self._layers if layer.training]
        try:
            for attributes in training:
                attributes["training"] = False
            yield
        finally:
            for attributes in training:
                attributes["training"] = True

    def _copy_buffers(self) -> list[Any]:
        return [torch.clone(torch_private.get_buffers(layer)[key]) for layer, key in self._slots]  # type: ignore[arg-type]

    @contextmanager
    def _holding(self, params: Tensor | None, buffers: list[Any]) -> Iterator[None]:
        # Autograd may hold the weights and buffers for a backward pass that is still to come. It does not notice
        # writes through `.data`, nor a tensor that is replaced.
        own_buffers = [torch_private.get_buffers(layer)[key] for layer, key in self._slots]
        own_weights = None
        own_memory: list[tuple[Tensor, Tensor]] = []
        if params is not None and self._swaps_weights:
            own_weights = self.weights
        elif params is not None and self._moves_weights:
            own_weights = [weight.data for weight in self.weights]
        elif params is not None:
            own_memory = [(weight, weight.data) for weight in self.weights]
            own_weights = [memory.clone() for _, memory in own_memory]
        try:
            self._write(None if params is None else self._split(params), buffers)
            yield
        finally:
            # A pass may have moved the weights, as `flatten_parameters()` does. Autograd still reads the old memory.
            for weight, memory in own_memory:
                weight.data = memory
            self._write(own_weights, own_buffers)

    def _split(self, params: Tensor) -> list[Tensor]:
        flat = params.detach()
        if flat.data_ptr() % ALIGNMENT or flat.dtype != self.weights[0].dtype or not flat.is_contiguous():
            flat = flat.to(self.weights[0].dtype, copy=True, memory_format=torch.contiguous_format)
        parts = zip(flat.split_with_sizes(self._sizes), self._shapes, strict=True)
        return [part if len(shape) == 1 else part.view(shape) for part, shape in parts]

    def _write(self, weights: list[Tensor] | None, buffers: list[Any]) -> None:
        if weights is not None and self._swaps_weights:
            self.weights = weights
            for parameters, key, index in self._weight_slots:
                parameters[key] = weights[index]
        elif weights is not None and self._moves_weights:
            for weight, values in zip(self.weights, weights, strict=True):
                weight.data = values.clone() if values.data_ptr() % ALIGNMENT else values
        elif weights is not None:
            for weight, values in zip(self.weights, weights, strict=True):
                weight.data.copy_(values)
        for (layer, key), buffer in zip(self._slots, buffers, strict=True):
            torch_private.get_buffers(layer)[key] = buffer


@dataclass(frozen=True)
class FunctionalModel:
    """A module with constant buffers, called with the flat parameters `params`.

    Attributes
    ----------
    is_vmapped : whether it runs inside `torch.func.vmap`, where autograd does not work.
    gradient_noise : added to every gradient.
    """

    module: nn.Module
    recorder: LayerRecorder
    layout: Layout
    params: Tensor
    is_vmapped: bool = False
    gradient_noise: Tensor | None = None
    unused: Collection[int] = field(default=(), init=False)

    def read_params(self) -> Tensor:
        return self.params

    def predict(self, x: Tensor) -> ForwardPass:
        named = split_into_named_tensors(self.layout, self.params)
        return self.recorder.record(lambda: call_with_parameters(self.module, named, x.clone()))

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        with torch.no_grad(), evaluation_mode([self.module]):
            return replace(self, params=params.detach()).predict(x)

    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        if self.is_vmapped:
            gradient, extra = torch.func.grad(lambda at: objective(replace(self, params=at)), has_aux=True)(self.params)
        else:
            leaf = self.params.detach().requires_grad_()
            with torch.enable_grad():
                loss, extra = objective(replace(self, params=leaf))
            (gradient,) = torch.autograd.grad(loss, leaf)
        return gradient if self.gradient_noise is None else gradient + self.gradient_noise, extra

    def at(self, params: Tensor | None) -> AbstractContextManager[StepModel]:
        return nullcontext(self if params is None else replace(self, params=params.detach().to(self.params.dtype)))


def _flatten(tensors: Sequence[Tensor]) -> Tensor:
    flat = torch_private.flatten_tensors(tensors)
    return flat.clone() if len(tensors) == 1 else flat


def split_into_named_tensors(layout: Layout, vector: Tensor) -> dict[str, Tensor]:
    """Return views of the last axis of `vector` as the layout's tensors."""
    parts = zip(layout.names, vector.split_with_sizes(layout.sizes, dim=-1), layout.shapes, strict=True)
    return {name: part.view((*vector.shape[:-1], *shape)) for name, part, shape in parts}
