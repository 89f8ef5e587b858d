"""The interface between datasets and clients: examples are addressed by (client, position)."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import prod
from typing import Literal, Protocol

import numpy as np
import numpy.typing as npt

Inputs = npt.NDArray[np.float32] | npt.NDArray[np.int64]
"""Features (n, *shape): numbers, or token ids."""
TargetArray = npt.NDArray[np.int64] | npt.NDArray[np.float32]
"""Targets (n, *target_shape): classes or tokens as int64, numbers as float32."""
TargetKind = Literal["labels", "binary labels", "tokens", "masks", "numbers"]
_MIN_SCALED_SIDE = 4
"""A target with shorter sides, such as the corners of a box, is not taken for a map at a lower resolution."""


@dataclass(frozen=True)
class Examples:
    """A set of n examples, as arrays of features and targets.

    Attributes
    ----------
    x : the features (n, *shape), as float32 numbers or int64 token ids.
    y : the targets (n, *target_shape), as int64 classes or float32 numbers. Class labels have shape (n,).

    Examples
    --------
    >>> len(Examples(np.zeros((3, 2), np.float32), np.array([0, 1, 1])))
    3
    """

    x: Inputs
    y: TargetArray

    def __len__(self) -> int:
        return len(self.y)


def get_input_dtype(data: ClientData) -> npt.DTypeLike:
    """Return the type of the features, which is float32 unless the data declare another."""
    return getattr(data, "input_dtype", np.float32)


def get_own_test(data: ClientData) -> ClientData | None:
    """Return the clients' own test sets, if any. Those of custom data may have only `num_examples` and `rows`."""
    return getattr(data, "own_test", None)


@dataclass(frozen=True)
class TargetSpec:
    """What a dataset's targets are. Losses, metrics, augmentations and partitions all ask this class.

    Attributes
    ----------
    shape : the shape of one example's target; () for a label or a number.
    num_classes : the number of classes or tokens (int64 targets), or 0 for regression (float32 targets).
    has_integer_inputs : whether the features are integers, such as token ids.
    has_masked_targets : whether some targets are -100, which all losses and metrics ignore.
    input_shape : the shape of one example's features, which tells masks from other arrays.
    ignores_padding : whether a crop pads a mask with -100 even if the data has no such targets.
    stays_in_place : whether the target is no mask or map, whatever its shape.

    Examples
    --------
    >>> TargetSpec((), 10).is_regression, TargetSpec((3,), 0).is_regression
    (False, True)
    >>> masks = TargetSpec((32, 32, 5), 2, input_shape=(3, 32, 32))
    >>> masks.kind, masks.pixel_axes, masks.channel_axis
    ('masks', (-3, -2), -1)
    """

    shape: tuple[int, ...]
    num_classes: int
    has_integer_inputs: bool = False
    has_masked_targets: bool = False
    input_shape: tuple[int, ...] = field(default=(), compare=False, repr=False)
    ignores_padding: bool = field(default=False, repr=False)
    stays_in_place: bool = field(default=False, repr=False)

    @property
    def kind(self) -> TargetKind:
        """What the shapes and values say that the targets are. A loss may read them otherwise."""
        if self.is_regression:
            return "numbers"
        if not self.shape:
            return "labels"
        if self.pixel_axes:
            return "masks"
        return "binary labels" if self.num_classes <= 2 and not self.has_masked_targets else "tokens"

    @property
    def image_size(self) -> tuple[int, ...]:
        """The (height, width) or (depth, height, width) of the inputs, or () if they are no images."""
        if len(self.input_shape) not in (3, 4):
            return ()
        has_channels_last = self.input_shape[-1] in (1, 3, 4) and min(self.input_shape[:-1]) > 4
        return self.input_shape[:-1] if has_channels_last else self.input_shape[1:]

    @property
    def pixel_axes(self) -> tuple[int, ...] | None:
        """The axes of a mask or map that follow its image, counted from the end. None for other targets.

        They have the image's size, or that size scaled by one factor. One more axis may hold channels.
        """
        image = self.image_size
        if self.stays_in_place or not image or len(self.shape) - len(image) not in (0, 1):
            return None
        choices = [tuple(range(first, first + len(image))) for first in (-len(image), -len(self.shape))]
        sizes = {axes: tuple(self.shape[axis] for axis in axes) for axes in choices}
        equal = [axes for axes, size in sizes.items() if size == image]
        scaled = [
            axes
            for axes, size in sizes.items()
            if min(size) >= _MIN_SCALED_SIDE and len({a / b for a, b in zip(size, image, strict=True)}) == 1
        ]
        return next(iter(equal + scaled), None)

    @property
    def channel_axis(self) -> int | None:
        """The axis of a mask's or map's channels, counted from the end, or None if it has none."""
        others = [axis for axis in range(-len(self.shape), 0) if axis not in (self.pixel_axes or (-2, -1))]
        return others[0] if others else None

    @property
    def num_channels(self) -> int:
        """The number of values for each pixel of a mask or map."""
        return 1 if self.channel_axis is None else self.shape[self.channel_axis]

    @property
    def is_regression(self) -> bool:
        """Whether the targets are real numbers (regression) rather than classes or tokens."""
        return self.num_classes == 0

    @property
    def size(self) -> int:
        """The number of elements in the target of one example."""
        return prod(self.shape)

    @classmethod
    def from_data(cls, data: ClientData) -> TargetSpec:
        """Return the shape and type of a dataset's targets. If it has no `target_shape`, each target is one value."""
        features = get_input_dtype(data)
        masked = getattr(data, "has_masked_targets", False)
        shape = getattr(data, "target_shape", ())
        input_shape = tuple(getattr(data, "input_shape", ()))
        ignores_padding = getattr(data, "ignores_padding", False)
        stays = getattr(data, "targets_stay_in_place", False)
        return cls(shape, data.num_classes, np.dtype(features).kind == "i", masked, input_shape, ignores_padding, stays)


class ClientData(Protocol):
    """The training data of all clients, and the global test set.

    Implement this interface to generate or load examples on demand. The object is pickled and sent to the hosts, which
    may share its arrays as read-only memory.

    Two attributes are optional: `target_shape`, the shape of one target (default `()`), and `input_dtype`, which is
    `np.int64` for token IDs (default `np.float32`).

    Examples
    --------
    >>> class Parity:
    ...     num_clients, num_classes, input_shape, nbytes = 3, 2, (1,), 0
    ...     num_examples = np.array([4, 4, 4])
    ...     test = np.array([[0.0], [1.0]]), np.array([0, 1])
    ...
    ...     def rows(self, clients, positions):
    ...         y = (clients[:, None] + positions) % 2
    ...         return y[:, :, None].astype(np.float32), y
    ...
    ...     def label_counts(self, clients=None):
    ...         return np.full((3 if clients is None else len(clients), 2), 2)
    >>> x, y = Parity().rows(np.array([1]), np.array([[0, 1, 2]]))
    >>> x.shape, y.tolist()
    ((1, 3, 1), [[1, 0, 1]])
    """

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""

    @property
    def num_examples(self) -> npt.NDArray[np.int64]:
        """The number of training examples of each client, shape (N,)."""

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one example's features, with channels first for images."""

    @property
    def num_classes(self) -> int:
        """The number of classes or tokens, C. It is 0 for regression."""

    @property
    def test(self) -> Examples | None:
        """The global test set, as `Examples` or a tuple (x, y). Only synthetic quadratic data has no test set."""

    @property
    def nbytes(self) -> int:
        """The number of bytes of the dataset that are held in memory."""

    def rows(self, clients: npt.NDArray[np.int64], positions: npt.NDArray[np.int64]) -> Examples:
        """Return B examples for each of C clients, as `Examples` or a tuple (x, y).

        `clients` (C,) holds the client ids, and `positions` (C, B) the indices into each client's examples. x has the
        shape (C, B, *input_shape) and y has (C, B, *target_shape). Both must be new arrays. A position past the end of
        a client's examples is padding: return any valid example for it.
        """

    def label_counts(self, clients: npt.NDArray[np.int64] | None = None) -> npt.NDArray[np.int64]:
        """Return the number of examples per client (rows) and label (columns), for all clients or only for `clients`.

        The result has no columns if the targets are not labels.
        """
