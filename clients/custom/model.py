"""The module that foreign work trains: what it starts from is put in, what has become of it is taken out."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.feed import fresh
from fedsim.core import Layout
from fedsim.core.contracts import Parameters
from fedsim.models.modules import generators
from fedsim.models.modules.attributes import Beside
from fedsim.models.modules.buffers import Held, into_training
from fedsim.models.modules.building import trained
from fedsim.plugins.errors import ForeignError, ForeignNumbersError
from fedsim.task import Loss


class Loaded:
    """A module on its device, read and written as a vector (d + b,): what trains, then its buffers.

    Parameters
    ----------
    mode : what `model.buffers` says.
    loss : what the run minimises.
    lent : whether code of the user's own gets the module, and may write where nothing trains.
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
    ) -> None:
        self.module, self.layout, self.device, self.loss = module.to(device), layout, device, loss
        self._mode, self.held = mode, Held(module, mode)
        self._trains = {name: value.requires_grad for name, value in module.named_parameters()}
        self._weights = trained(module)
        still = [value for value in module.parameters() if not value.requires_grad] if lent else []
        self._still = [(value, value.detach().clone()) for value in still]
        self._beside = Beside(module)
        self._moving: tuple[str, ...] | None = None

    def load(self, start: Parameters) -> None:
        """Put a model (d + b,) into the module, which is in train mode and has no gradients then.

        All else of it is as it was made: nothing that one client left there, such as a hook, is left for the next.
        """
        self._beside.put_back()
        into_training(self.module, self._mode)
        for name, value in self.module.named_parameters():
            value.requires_grad_(self._trains.get(name, False))  # the client before may have frozen a layer
        self._weights = trained(self.module)
        with torch.no_grad():
            for value, first in self._still:
                value.copy_(first)
            for weight, values in zip(self._weights, self.layout.views(start).values(), strict=True):
                weight.copy_(fresh(np.asarray(values, order="C"), self.device))
                weight.grad = None  # the client before may have left one
            self.held.load(fresh(np.ascontiguousarray(start[self.layout.size :]), self.device))

    def place(self, params: Parameters) -> None:
        """Put parameters (d,) into a module that was loaded, and leave all else of it as it is."""
        flat = fresh(params, self.device)
        for weight, values in zip(self._weights, torch.split(flat, list(self.layout.sizes)), strict=True):
            weight.copy_(values.view(weight.shape))

    def buffers(self) -> npt.NDArray[np.float32]:
        """Return the module's buffers as they are, (b,)."""
        found: npt.NDArray[np.float32] = self.held.read().cpu().numpy()
        return found

    def moving(self, x: Tensor) -> tuple[str, ...]:
        """Return the names of the buffers that change when the module sees a batch x (B, ...) in training.

        It is tried once; the module must be loaded anew afterwards.
        """
        if self._moving is not None:
            return self._moving
        before = self.buffers()
        with torch.no_grad(), generators.kept(self.device):
            into_training(self.module, self._mode)
            self.module(torch.cat([x, x]))  # of a single example normalisation takes no statistics
        kept = self.layout.buffers
        parts = np.split(before != self.buffers(), np.cumsum(kept.sizes)[:-1])
        self._moving = tuple(name for name, part in zip(kept.names, parts, strict=True) if part.any())
        return self._moving

    def state(self) -> dict[str, npt.NDArray[Any]]:
        """Return copies of the dense tensors in the module's `state_dict`, by name."""
        found = {name: value.detach().cpu() for name, value in self._dense_state().items()}
        # numpy has no bfloat16
        return {n: (v.float() if v.dtype == torch.bfloat16 else v).numpy().copy() for n, v in found.items()}

    def _dense_state(self) -> dict[str, Tensor]:
        """Return the `state_dict` without sparse constants, which NumPy cannot represent."""
        state = self.module.state_dict()
        return {name: one for name, one in state.items() if torch.is_tensor(one) and one.layout == torch.strided}

    def take(self, named: Mapping[str, Any], where: str, what: str) -> Parameters:
        """Put what somebody made of the `state_dict` into the module; return its parameters (d,).

        Raises
        ------
        ForeignError : a tensor is missing, or has another shape. It begins with `where`, and says `what` lacks it.
        """
        mine = self._dense_state()
        for name, value in mine.items():
            shape, wanted = np.shape(named[name]) if name in named else None, tuple(value.shape)
            if shape != wanted:
                got = "is missing" if shape is None else f"has shape {shape}"
                raise ForeignError(f"{where}: {what} {name} {got}, the model's has {wanted}")
        with torch.no_grad():
            for name, value in mine.items():
                value.copy_(torch.as_tensor(np.asarray(named[name])))
        return self.parameters(self.module)

    def parameters(self, module: nn.Module) -> Parameters:
        """Return the parameters (d,) of a module of the same layout that train, also where work froze some of them."""
        parts = [value.detach().reshape(-1).float() for name, value in module.named_parameters() if self._trains[name]]
        joined: Parameters = torch.cat(parts).cpu().numpy()
        return joined

    def finite(self, delta: npt.NDArray[np.float32], where: str) -> npt.NDArray[np.float32]:
        """Return a delta (d,) that is finite.

        Raises
        ------
        ForeignNumbersError : it is not, with the tensor and the place of its first bad number.
        """
        bad = np.flatnonzero(~np.isfinite(delta))
        if len(bad):
            offsets = self.layout.offsets
            tensor = int(np.searchsorted(offsets, bad[0], side="right")) - 1
            raise ForeignNumbersError(
                f"{where}: returned {len(bad)} of {len(delta)} numbers that are not finite, the first in "
                f"{self.layout.names[tensor]} at {bad[0] - offsets[tensor]}"
            )
        return delta
