"""Copy a flat model vector into an `nn.Module` before custom training, and read the result back afterwards."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.feed import copy_to_tensor
from fedsim.core import Layout
from fedsim.core.contracts import Parameters
from fedsim.models.modules import generators
from fedsim.models.modules.attributes import AttributeSnapshot
from fedsim.models.modules.buffers import ModuleBuffers, set_training_mode
from fedsim.models.modules.building import list_trainable
from fedsim.models.modules.frozen_memory import have_equal_bytes
from fedsim.plugins.errors import PluginError, PluginNonFiniteError
from fedsim.task import Loss


class VectorizedModule:
    """A module on its device that is read and written as one vector (d + b,): trainable parameters, then buffers.

    Parameters
    ----------
    mode : the value of `model.buffers`.
    loss : the loss that the run minimizes.
    lent : whether user code gets the module. It could then modify frozen parameters, so `load` restores them.
    base : the values of frozen parameters that are held in shared memory, by name; see `share_frozen`.
    """

    def __init__(
        self,
        module: nn.Module,
        layout: Layout,
        mode: str,
        device: torch.device,
        loss: Loss | None = None,
        *,
        lent: bool = True,
        base: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.module, self.layout, self.device, self.loss = module.to(device), layout, device, loss
        self._mode, self.held = mode, ModuleBuffers(module, mode)
        self._trains = {name: value.requires_grad for name, value in module.named_parameters()}
        self._weights = list_trainable(module)
        self._base, self._lent = base or {}, lent
        frozen = {name: value for name, value in module.named_parameters() if lent and not value.requires_grad}
        self._frozen = [(value, value.detach().clone()) for name, value in frozen.items() if name not in self._base]
        self._shared = [(value, self._base[name]) for name, value in frozen.items() if name in self._base]
        self._beside = AttributeSnapshot(module)
        self._moving: tuple[str, ...] | None = None

    def load(self, start: Parameters) -> None:
        """Load a model (d + b,) into the module, switch to train mode, and clear the gradients.

        Everything else is reset to its initial state, so that nothing a client leaves behind, such as a hook, affects
        the next client.
        """
        self._beside.put_back()
        set_training_mode(self.module, self._mode)
        for name, value in self.module.named_parameters():
            value.requires_grad_(self._trains.get(name, False))  # The previous client may have frozen a layer.
        self._weights = list_trainable(self.module)
        with torch.no_grad():
            for value, first in self._frozen:
                value.copy_(first)
            for value, first in self._shared:
                # On the CPU, writing to a shared page would make a private copy of it.
                if not (value.is_cpu and value.is_contiguous() and have_equal_bytes(value, first)):
                    value.copy_(first)
            for weight, values in zip(self._weights, self.layout.views(start).values(), strict=True):
                weight.copy_(copy_to_tensor(np.asarray(values, order="C"), self.device))
                weight.grad = None  # The previous client may have left a gradient.
            self.held.load(copy_to_tensor(np.ascontiguousarray(start[self.layout.size :]), self.device))

    def write_parameters(self, params: Parameters) -> None:
        """Overwrite only the parameters (d,) of a module that has been loaded."""
        flat = copy_to_tensor(params, self.device)
        for weight, values in zip(self._weights, torch.split(flat, list(self.layout.sizes)), strict=True):
            weight.copy_(values.view(weight.shape))

    def read_buffers(self) -> npt.NDArray[np.float32]:
        """Return the module's current buffers, (b,)."""
        found: npt.NDArray[np.float32] = self.held.read().cpu().numpy()
        return found

    def find_changing_buffers(self, x: Tensor) -> tuple[str, ...]:
        """Return the names of the buffers that change in a forward pass over a batch x (B, ...) in train mode.

        The first call runs the module and caches the result. Call `load` again afterwards.
        """
        if self._moving is not None:
            return self._moving
        before = self.read_buffers()
        with torch.no_grad(), generators.restoring_generators(self.device):
            set_training_mode(self.module, self._mode)
            self.module(torch.cat([x, x]))  # Batch normalization needs more than one example.
        kept = self.layout.buffers
        parts = np.split(before != self.read_buffers(), np.cumsum(kept.sizes)[:-1])
        self._moving = tuple(name for name, part in zip(kept.names, parts, strict=True) if part.any())
        return self._moving

    def copy_state_dict(self, *, frozen: bool = True) -> dict[str, npt.NDArray[Any]]:
        """Return the module's dense `state_dict` tensors by name. With `frozen`, include those that do not train.

        They are copies, except for the shared frozen parameters of a module that user code never receives, which are
        read-only.
        """
        found = {}
        for name, value in self._get_dense_state_dict().items():
            if not (frozen or self._trains.get(name) or name in self.layout.buffers.names):
                continue
            # numpy has no bfloat16
            array = (value.float() if value.dtype == torch.bfloat16 else value).detach().cpu().numpy()
            if name in self._base and not self._lent:
                array.setflags(write=False)
            found[name] = array.copy() if array.flags.writeable else array
        return found

    def _get_dense_state_dict(self) -> dict[str, Tensor]:
        """Return the `state_dict` without sparse constants, which NumPy cannot represent."""
        state = self.module.state_dict()
        return {name: one for name, one in state.items() if torch.is_tensor(one) and one.layout == torch.strided}

    def load_state_dict(self, named: Mapping[str, Any], where: str, what: str) -> Parameters:
        """Load a `state_dict` that user code produced, and return the module's parameters (d,).

        Raises
        ------
        PluginError : a tensor is missing or has the wrong shape. The message begins with `where` and `what`.
        """
        mine = self._get_dense_state_dict()
        for name, value in mine.items():
            shape, wanted = np.shape(named[name]) if name in named else None, tuple(value.shape)
            if shape != wanted:
                got = "is missing" if shape is None else f"has shape {shape}"
                raise PluginError(f"{where}: {what} {name} {got}, but the model's tensor has shape {wanted}")
        with torch.no_grad():
            for name, value in mine.items():
                value.copy_(torch.as_tensor(np.asarray(named[name])))
        return self.read_parameters(self.module)

    def read_parameters(self, module: nn.Module) -> Parameters:
        """Return the trainable parameters (d,) of a module with this layout, even if user code froze them."""
        parts = [value.detach().reshape(-1).float() for name, value in module.named_parameters() if self._trains[name]]
        joined: Parameters = torch.cat(parts).cpu().numpy()
        return joined

    def require_finite(self, delta: npt.NDArray[np.float32], where: str) -> npt.NDArray[np.float32]:
        """Return the update (d,) after checking that it is finite.

        Raises
        ------
        PluginNonFiniteError : an entry is not finite. The message gives the tensor and index of the first one.
        """
        if not np.isfinite(delta).all():
            raise PluginNonFiniteError(f"{where}: {describe_nonfinite_entries(self.layout, delta)}")
        return delta


def describe_nonfinite_entries(layout: Layout, update: npt.NDArray[np.float32]) -> str:
    """Return a message that says how many entries of a client's update are NaN or infinite, and where the first is."""
    names, offsets = layout.names + layout.buffers.names, np.cumsum((0, *layout.sizes, *layout.buffers.sizes))
    invalid = np.flatnonzero(~np.isfinite(update))
    tensor = int(np.searchsorted(offsets, invalid[0], side="right")) - 1
    return (
        f"{len(invalid)} of {len(update)} entries of the update are not finite; the first is in {names[tensor]} at "
        f"index {invalid[0] - offsets[tensor]}"
    )
