"""Copy a flat model vector into an `nn.Module` before custom training, and read the result back afterward."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.data_loading import copy_to_tensor
from fedsim.core import Layout, ScenarioError
from fedsim.core.contracts import Parameters
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers, set_training_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.module_attribute_backup import ModuleAttributeSnapshot
from fedsim.models.modules.restore_after_forward import are_tensors_equal
from fedsim.models.modules.shared_frozen_weights import are_tensors_bitwise_equal
from fedsim.plugins.errors import PluginError, PluginNonFiniteError
from fedsim.task import Loss


class FlatVectorModule:
    """Wraps an `nn.Module` so that it can be read and written as one flat vector: trainable parameters, then buffers.

    Parameters
    ----------
    buffer_mode : the value of `model.buffers`.
    loss : the loss that the run minimizes.
    is_exposed : whether user code receives the module. It could then modify frozen parameters, so they are compared.
    shared_frozen : the frozen parameters that several processes hold in shared memory, by name.
    """

    def __init__(
        self,
        module: nn.Module,
        layout: Layout,
        buffer_mode: str,
        device: torch.device,
        loss: Loss | None = None,
        *,
        is_exposed: bool = True,
        shared_frozen: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.module = module.to(device)
        self.layout = layout
        self.device = device
        self.loss = loss
        self._buffer_mode = buffer_mode
        self.module_buffers = ModuleBuffers(module, buffer_mode)
        self._is_trainable = {name: value.requires_grad for name, value in module.named_parameters()}
        self._weights = list_trainable_parameters(module)
        self._shared_frozen = shared_frozen or {}
        self._is_exposed = is_exposed
        self._frozen = {
            name: self._shared_frozen[name] if name in self._shared_frozen else value.detach().clone()
            for name, value in module.named_parameters()
            if is_exposed and not value.requires_grad
        }
        self._initial_attributes = ModuleAttributeSnapshot(module)
        self._changing_buffers: tuple[str, ...] | None = None

    def load(self, start: Parameters) -> None:
        """Load a flat vector of parameters and buffers into the module, switch to train mode, and clear the gradients.

        Everything else is reset to its initial state, so that nothing a client leaves behind, such as a hook, affects
        the next client.
        """
        self._initial_attributes.restore()
        set_training_mode(self.module, self._buffer_mode)
        for name, value in self.module.named_parameters():
            value.requires_grad_(self._is_trainable.get(name, False))  # The previous client may have frozen a layer.
        self._weights = list_trainable_parameters(self.module)
        with torch.no_grad():
            # On the CPU, writing to a shared page would make a private copy of it.
            for frozen, initial in self._list_changed_frozen().values():
                frozen.copy_(initial)
            for weight, values in zip(self._weights, self.layout.split_into_views(start).values(), strict=True):
                weight.copy_(copy_to_tensor(np.asarray(values, order="C"), self.device))
                weight.grad = None  # The previous client may have left a gradient.
            self.module_buffers.load(copy_to_tensor(np.ascontiguousarray(start[self.layout.size :]), self.device))

    def _list_changed_frozen(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Return the frozen parameters that user code has changed, each with its initial value."""
        if not self._frozen:
            return {}
        return {
            name: (value, self._frozen[name])
            for name, value in self.module.named_parameters()
            if name in self._frozen and not _is_unchanged(value.detach(), self._frozen[name])
        }

    def reject_frozen_changes(self, where: str, moved: Collection[str] = ()) -> None:
        """Raise ScenarioError if user code has changed a frozen parameter, or has `moved` one in a named update."""
        names = [*self._list_changed_frozen(), *(name for name in moved if name in self._frozen)]
        if not names:
            return
        others = f" (and {len(names) - 1} more)" if len(names) > 1 else ""
        raise ScenarioError(
            f"{where}: changes the frozen parameter {names[0]}{others}, which is never sent to the server; to average "
            "it, build the model with `requires_grad=True` there, and freeze it in your training code when it should "
            "rest; to keep it on the client, change a copy"
        )

    def list_sent_names(self) -> list[str]:
        """Return the names of the tensors that clients send, in the order of the `state_dict`."""
        names = self._get_dense_state_dict()
        return [name for name in names if self._is_trainable.get(name) or name in self.layout.buffers.names]

    def write_parameters(self, params: Parameters) -> None:
        """Overwrite the module's trainable parameters from a flat vector, and leave its buffers unchanged."""
        flat = copy_to_tensor(params, self.device)
        for weight, values in zip(self._weights, torch.split(flat, list(self.layout.sizes)), strict=True):
            weight.copy_(values.view(weight.shape))

    def read_buffers(self) -> npt.NDArray[np.float32]:
        """Return the module's current buffers, such as batch normalization statistics, as one flat array."""
        buffers: npt.NDArray[np.float32] = self.module_buffers.read().cpu().numpy()
        return buffers

    def find_changing_buffers(self, x: Tensor) -> tuple[str, ...]:
        """Return the names of the buffers that change when the module runs on the batch `x` in train mode.

        The first call runs the module, and later calls return the cached result. Running the module changes its
        buffers, so reload the model with `load` afterward.
        """
        if self._changing_buffers is not None:
            return self._changing_buffers
        before = self.read_buffers()
        with torch.no_grad(), random_generators.restoring_generators(self.device):
            set_training_mode(self.module, self._buffer_mode)
            self.module(torch.cat([x, x]))  # Batch normalization needs more than one example.
        buffer_layout = self.layout.buffers
        parts = np.split(before != self.read_buffers(), np.cumsum(buffer_layout.sizes)[:-1])
        self._changing_buffers = tuple(
            name for name, part in zip(buffer_layout.names, parts, strict=True) if part.any()
        )
        return self._changing_buffers

    def copy_state_dict(self, *, frozen: bool = True) -> dict[str, npt.NDArray[Any]]:
        """Return a copy of the module's `state_dict` as NumPy arrays, without sparse tensors.

        With `frozen=False`, tensors that do not train are left out too. Frozen parameters that several processes share
        may be returned as read-only views instead of copies.
        """
        # Frozen parameters in shared memory need no copy if user code never receives the module.
        arrays = {}
        for name, value in self._get_dense_state_dict().items():
            if not (frozen or self._is_trainable.get(name) or name in self.layout.buffers.names):
                continue
            # numpy has no bfloat16
            array = (value.float() if value.dtype == torch.bfloat16 else value).detach().cpu().numpy()
            if name in self._shared_frozen and not self._is_exposed:
                array.setflags(write=False)
            arrays[name] = array.copy() if array.flags.writeable else array
        return arrays

    def _get_dense_state_dict(self) -> dict[str, Tensor]:
        """Return the module's `state_dict` without its sparse tensors, which NumPy cannot represent."""
        state = self.module.state_dict()
        return {
            name: value for name, value in state.items() if torch.is_tensor(value) and value.layout == torch.strided
        }

    def load_state_dict(self, named: Mapping[str, Any], where: str, what: str) -> Parameters:
        """Load a `state_dict` that user code produced, and return the module's trainable parameters as a flat vector.

        The arguments `where` and `what` are text for error messages. `where` names the user's code, and `what` is
        placed before the name of the faulty tensor.

        Raises
        ------
        PluginError : a tensor that trains is missing, or a tensor has the wrong shape.
        """
        needed = {*self.list_sent_names(), *named}
        tensors = {name: value for name, value in self._get_dense_state_dict().items() if name in needed}
        for name, value in tensors.items():
            shape = np.shape(named[name]) if name in named else None
            expected = tuple(value.shape)
            if shape != expected:
                got = "is missing" if shape is None else f"has shape {shape}"
                raise PluginError(f"{where}: {what} {name} {got}, but the model's tensor has shape {expected}")
        with torch.no_grad():
            for name, value in tensors.items():
                value.copy_(torch.as_tensor(np.asarray(named[name])))
        return self.read_parameters(self.module)

    def read_parameters(self, module: nn.Module) -> Parameters:
        """Return a module's trainable parameters as a flat vector, including any that user code has later frozen."""
        parts = [
            value.detach().reshape(-1).float() for name, value in module.named_parameters() if self._is_trainable[name]
        ]
        joined: Parameters = torch.cat(parts).cpu().numpy()
        return joined

    def require_finite_update(self, delta: npt.NDArray[np.float32], where: str) -> npt.NDArray[np.float32]:
        """Return a client's update unchanged, after checking that it contains no NaN or infinity.

        Raises
        ------
        PluginNonFiniteError : an entry is not finite. The message gives the tensor and index of the first such entry.
        """
        if not np.isfinite(delta).all():
            raise PluginNonFiniteError(f"{where}: {describe_nonfinite_entries(self.layout, delta)}")
        return delta


def _is_unchanged(value: Tensor, initial: Tensor) -> bool:
    initial = initial.to(value.device, value.dtype)
    is_plain = value.is_cpu and value.layout == torch.strided and value.is_contiguous() and initial.is_contiguous()
    if is_plain and value.shape == initial.shape and are_tensors_bitwise_equal(value, initial):
        return True
    return are_tensors_equal(value, initial)


def describe_nonfinite_entries(layout: Layout, update: npt.NDArray[np.float32]) -> str:
    """Return a message that says how many entries of a client's update are NaN or infinite, and where the first is."""
    names = layout.names + layout.buffers.names
    offsets = np.cumsum((0, *layout.sizes, *layout.buffers.sizes))
    invalid = np.flatnonzero(~np.isfinite(update))
    tensor = int(np.searchsorted(offsets, invalid[0], side="right")) - 1
    return (
        f"{len(invalid)} of {len(update)} entries of the update are not finite; the first is in {names[tensor]} at "
        f"index {invalid[0] - offsets[tensor]}"
    )
