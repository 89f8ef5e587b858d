"""The layout of a model as one flat float32 vector: first the parameters, then the buffers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from math import prod

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True)
class Buffers:
    """The model buffers that change in training, such as batch norm statistics.

    fedsim stores a model as one flat vector, in which the buffers come after the parameters.

    Attributes
    ----------
    names, shapes : the names and shapes of the tensors, in order.
    itemsizes : the bytes per entry of each tensor in the PyTorch module.
    local : whether each client keeps its own buffers instead of sending them.
    read_only : the number of entries, at the end of the buffers, that only the server changes. An example is a change
        to the frozen base weights in LoRA fine-tuning. Clients neither upload nor keep these entries.

    Examples
    --------
    >>> buffers = Buffers(("bn.running_mean", "bn.running_var"), ((3,), (3,)), (4, 4))
    >>> buffers.size, buffers.nbytes
    (6, 24)
    """

    # Read-only entries have an itemsize of 0, because the method that writes them counts their traffic itself.

    names: tuple[str, ...] = ()
    shapes: tuple[tuple[int, ...], ...] = ()
    itemsizes: tuple[int, ...] = ()
    local: bool = False
    read_only: int = 0

    @property
    def num_writable_elements(self) -> int:
        """The number of entries in the model buffers, such as batch norm statistics, that local training may change."""
        return self.size - self.read_only

    @property
    def writable_names(self) -> tuple[str, ...]:
        """The names of the model buffers, such as batch norm statistics, that local training may change."""
        ends = zip(self.names, accumulate(self.sizes), strict=True)
        return tuple(name for name, end in ends if end <= self.num_writable_elements)

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """The number of entries of each model buffer, such as a batch norm layer's running mean."""
        return tuple(prod(shape) for shape in self.shapes)

    @cached_property
    def size(self) -> int:
        """The total number of entries in the model's buffers, such as batch norm statistics."""
        return sum(self.sizes)

    @cached_property
    def nbytes(self) -> int:
        """The bytes needed to send the buffers to or from one client; 0 if the buffers stay on the clients."""
        return 0 if self.local else sum(n * itemsize for n, itemsize in zip(self.sizes, self.itemsizes, strict=True))


@dataclass(frozen=True)
class Layout:
    """The names and shapes of a model's tensors, in the order in which they are stored in one flat vector.

    The vector has d trainable parameters, followed by b buffer entries. Aggregation rules see only the parameters.

    Attributes
    ----------
    names, shapes : the names and shapes of the trainable parameters.
    buffers : the model's buffers.

    Examples
    --------
    >>> layout = Layout(("weight", "bias"), ((2, 3), (2,)))
    >>> layout.size
    8
    >>> {name: view.shape for name, view in layout.split_into_views(np.zeros(8, np.float32)).items()}
    {'weight': (2, 3), 'bias': (2,)}
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    buffers: Buffers = Buffers()

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """The number of entries of each parameter tensor."""
        return tuple(prod(shape) for shape in self.shapes)

    @cached_property
    def offsets(self) -> tuple[int, ...]:
        """The index at which each parameter tensor starts in the flat vector, followed by the number of parameters."""
        return (0, *accumulate(self.sizes))

    @cached_property
    def size(self) -> int:
        """The number d of trainable scalar parameters in the model, not counting buffers."""
        return sum(self.sizes)

    @property
    def num_param_and_buffer_elements(self) -> int:
        """The length of the model's flat vector, including parameters and buffers."""
        return self.size + self.buffers.size

    @property
    def nbytes(self) -> int:
        """Bytes needed to send the model to or from one client."""
        return 4 * self.size + self.buffers.nbytes

    def split_into_views(self, flat: npt.NDArray[np.float32]) -> dict[str, npt.NDArray[np.float32]]:
        """Split the last axis of flat model vectors into the named parameter tensors, as views without copying."""
        starts = self.offsets
        return {
            name: flat[..., starts[k] : starts[k + 1]].reshape((*flat.shape[:-1], *self.shapes[k]))
            for k, name in enumerate(self.names)
        }

    def flatten(self, tensors: Mapping[str, npt.ArrayLike]) -> npt.NDArray[np.float32]:
        """Concatenate named tensors into one new float32 vector (d,)."""
        parts = [np.asarray(tensors[name], dtype=np.float32).reshape(-1) for name in self.names]
        return np.concatenate(parts) if parts else np.zeros(0, np.float32)
