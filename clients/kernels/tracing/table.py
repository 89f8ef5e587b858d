"""The table of layers: what a module computes, in one spelling.

Value 0 is the module's input, value k + 1 is the output of layer k, and the last value is the module's output. No layer
changes a value in place. Shapes leave out the batch axis. Parameters and buffers are the module's own tensors.
A *sequence* has the shape (step, channel).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

Pair = tuple[int, int]
Shape = tuple[int, ...]


@dataclass(frozen=True, eq=False)
class Dense:
    """A linear layer on a flat input, or on each step of a sequence."""

    weight: Tensor
    bias: Tensor | None


@dataclass(frozen=True, eq=False)
class Convolution:
    """A convolution of an image, or of (channel, length) as one row of pixels.

    `padding` counts the zeros above and left; the output's shape sets the others.
    """

    weight: Tensor
    bias: Tensor | None
    stride: Pair
    padding: Pair
    dilation: Pair
    groups: int


@dataclass(frozen=True)
class Activation:
    """A function of each entry, under its name in `torch.nn.functional`, such as `relu`."""

    name: str
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Pool:
    """Pooling over windows of one size. The output's shape shows `ceil_mode`. Global pooling has one window.

    An input (channel, length) is one column of pixels.
    """

    kind: Literal["max", "average"]
    size: Pair
    stride: Pair
    padding: Pair
    counts_padding: bool = True


@dataclass(frozen=True)
class Dropout:
    """Dropout that is active in the traced mode, of single entries or of whole channels.

    PyTorch's mask depends on where the batch axis is, and on the order of the axes in memory, from the outermost.
    """

    p: float
    channels: bool
    batch_axis: int = 0
    memory_order: tuple[int, ...] | None = None

    def draw_mask(self, size: int, shape: Shape) -> Tensor:
        """Return the factors (size, *shape) that the module would draw from PyTorch's generator."""
        if not self.batch_axis and self.memory_order is None:
            return functional.dropout(torch.ones(size, *shape), self.p)
        sizes = *shape[: self.batch_axis], size, *shape[self.batch_axis :]
        ones = torch.empty_permuted(sizes, self.memory_order or [*range(len(sizes))]).fill_(1)
        return functional.dropout(ones, self.p).movedim(self.batch_axis, 0).contiguous()


@dataclass(frozen=True, eq=False)
class Embedding:
    """The sequence of the tokens' rows. The row `padding` gets no gradient."""

    weight: Tensor
    padding: int | None


@dataclass(frozen=True, eq=False)
class Recurrent:
    """One direction of one recurrent layer, which starts from zeros and returns the sequence of its states."""

    cell: Literal["lstm", "gru"]
    weight: Tensor
    bias: Tensor | None
    state_weight: Tensor
    state_bias: Tensor | None
    is_reversed: bool = False


@dataclass(frozen=True)
class SelectStep:
    """One step of a sequence. With the tokens as a second input, steps of `padding` are skipped, back to the first."""

    step: int
    padding: int | None = None


@dataclass(frozen=True)
class Transpose:
    """A value with its two axes swapped."""


@dataclass(frozen=True, eq=False)
class BatchNorm:
    """Batch normalization. If it `uses_batch`, it updates `running` (mean, variance) and `counter`, where given."""

    weight: Tensor | None
    bias: Tensor | None
    running: tuple[Tensor, Tensor] | None
    counter: Tensor | None
    momentum: float | None
    eps: float
    uses_batch: bool


@dataclass(frozen=True, eq=False)
class GroupNorm:
    """Group normalization."""

    weight: Tensor | None
    bias: Tensor | None
    groups: int
    eps: float


@dataclass(frozen=True, eq=False)
class LayerNorm:
    """Layer normalization of a flat input."""

    weight: Tensor | None
    bias: Tensor | None
    eps: float


@dataclass(frozen=True)
class Add:
    """The sum of two values of one shape."""


@dataclass(frozen=True)
class ScaleChannels:
    """The product of a value and a second one, which has one entry for each of its channels."""


@dataclass(frozen=True)
class Concatenate:
    """The channels of some values, one after the other. The channels of a flat value are its entries."""

    by_steps: bool = False
    """Whether the values are sequences."""


@dataclass(frozen=True)
class Subsample:
    """`x[:, :, ::rows, ::columns]`."""

    stride: Pair


@dataclass(frozen=True)
class PadChannels:
    """Channels of zeros around those of an image."""

    before: int
    after: int


@dataclass(frozen=True)
class Reshape:
    """Each example's entries in the same order, in the layer's shape."""


@dataclass(frozen=True)
class Softmax:
    """The softmax of a flat input, or of each step of a sequence."""


@dataclass(frozen=True)
class LogSoftmax:
    """The logarithm of `Softmax`."""


@dataclass(frozen=True)
class Other:
    """A known function of each example, without parameters or state, that only autograd differentiates."""

    function: Callable[[Tensor], Tensor]


@dataclass(frozen=True, kw_only=True)
class Mean(Other):
    """A mean over some axes of each example, of which 0 is the channel axis."""

    axes: frozenset[int]


Operation = (
    Dense
    | Convolution
    | Activation
    | Pool
    | Dropout
    | Embedding
    | Recurrent
    | SelectStep
    | Transpose
    | BatchNorm
    | GroupNorm
    | LayerNorm
    | Add
    | ScaleChannels
    | Concatenate
    | Subsample
    | PadChannels
    | Reshape
    | Softmax
    | LogSoftmax
    | Other
)


@dataclass(frozen=True, eq=False)
class Call:
    """An operation as the user wrote it: a layer's class, a function or a method's name, and what follows the input."""

    spelling: Any
    module: nn.Module | None
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    def read(self, **defaults: Any) -> list[Any]:
        """Return the options that `defaults` names in the order of the function's arguments."""
        if self.module is not None:
            return [getattr(self.module, name) for name in defaults]
        given = {**defaults, **dict(zip(defaults, self.args, strict=False)), **self.kwargs}
        return [given[name] for name in defaults]

    def __call__(self, x: Tensor) -> Tensor:
        function = getattr(Tensor, self.spelling) if isinstance(self.spelling, str) else self.module or self.spelling
        y: Tensor = function(x, *self.args, **self.kwargs)
        return y


class Idiom(Enum):
    """A way of writing `forward` that leaves no layer in the table."""

    ATTRIBUTE = "self.weight"
    DICT_OUTPUT = "return {'logits': x}"
    LEN = "len(x)"
    SIZE_ARITHMETIC = "x.size(1) // 2"
    SIZE_AS_OPTION = "avg_pool2d(x, x.size(3))"


@dataclass(frozen=True)
class Layer:
    """One operation, the values that it reads, its output's shape, and its name for messages."""

    operation: Operation
    inputs: tuple[int, ...]
    shape: Shape
    name: str
    call: Call | None = None
    """None for a layer with several inputs, and for the reshape that ends a mean."""


@dataclass(frozen=True)
class Table:
    """A module's layers in the order in which they run.

    `submodules` gives the input and the output value of each submodule that runs once, by its name.
    """

    input_shape: Shape
    layers: tuple[Layer, ...]
    submodules: Mapping[str, Pair] = field(default_factory=dict)

    def get_shape(self, value: int) -> Shape:
        return self.layers[value - 1].shape if value else self.input_shape


class UnsupportedError(Exception):
    """A module or a setting is beyond the tracer or a kernel. The message names the layer or the option."""
