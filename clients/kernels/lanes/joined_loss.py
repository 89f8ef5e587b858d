"""The cross-entropy of lanes that are joined into one batch, with the bits that each lane gets alone.

PyTorch's log-softmax processes the examples in SIMD vectors, and uses a scalar exponential for the remainder at the
end, which may round differently. `log_softmax` therefore sends each lane's remainder through the scalar code.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.lanes.dense_layers import DenseStepper, build_mlp_stepper
from fedsim.core import Layout
from fedsim.task.losses.cross_entropy import CrossEntropy

Integers = npt.NDArray[np.int64]
SIMD_WIDTHS = (16, 8, 4)
"""The possible numbers of float32 values in a SIMD vector."""


@dataclass(frozen=True, kw_only=True)
class MultiLaneCrossEntropy(CrossEntropy):
    """The cross-entropy loss for several groups of clients (lanes) that are joined into one batch.

    The results are bitwise identical to computing the loss for each group separately.
    """

    lanes: Integers
    """The lane of each client, in the order of the batch."""
    _remainders: dict[tuple[int, int], Integers] = field(default_factory=dict)

    def log_softmax(self, front: Tensor) -> Tensor:
        """Return the log-softmax of logits (classes, clients, batch), rounded as if each client group trained alone."""
        _, rows, padded_size = front.shape
        width = detect_simd_width()
        assert width is not None, "lanes are joined only if the SIMD width is known"
        if (rows, padded_size) not in self._remainders:
            self._remainders[rows, padded_size] = find_examples_left_over_by_simd(self.lanes[:rows], padded_size, width)
        return log_softmax(front, self._remainders[rows, padded_size], width)


def build_joined_stepper(layout: Layout, lanes: Integers, rates: Sequence[float]) -> DenseStepper:
    """Return the stepper for a batch of joined lanes on a CPU, given each client's lane and learning rate."""
    return build_mlp_stepper(layout, MultiLaneCrossEntropy(lanes=lanes), rates if len(set(rates)) > 1 else ())


def log_softmax(front: Tensor, remainder: Integers, simd_width: int) -> Tensor:
    """Return the log-softmax of logits (classes, clients, batch), with rounding that does not depend on batching.

    A group of clients thus gets bitwise identical results whether it trains alone or together with other groups.
    """
    # PyTorch uses vector (SIMD) instructions for `simd_width` examples at a time, and scalar code for the examples that
    # are left over. The two may round differently. This function uses the scalar code for exactly the examples in
    # `remainder`, which are flat indices into (clients, batch).
    classes, clients, padded_size = front.shape
    count = clients * padded_size
    if not count % simd_width and not len(remainder):
        return torch.log_softmax(front, dim=0)
    # The arrays are small, so call overhead dominates, and NumPy's is a third of PyTorch's.
    padded = np.zeros((classes, count + -count % simd_width), np.float32)
    padded[:, :count] = front.numpy().reshape(classes, count)
    logs = torch.log_softmax(torch.from_numpy(padded), dim=0).numpy()
    # With the shape (T, classes, 1) no SIMD vector is full, so PyTorch uses the scalar exponential.
    single = torch.from_numpy(padded.T[remainder, :, None])
    logs.T[remainder, :, None] = torch.log_softmax(single, dim=1).numpy()
    return torch.from_numpy(logs[:, :count].reshape(classes, clients, padded_size))


def find_examples_left_over_by_simd(lanes: Integers, padded_size: int, simd_width: int) -> Integers:
    """Find the examples that are left over when PyTorch's softmax processes `simd_width` examples at a time.

    PyTorch may round these examples differently. Each group of clients (lane) is considered separately. `lanes` gives
    the group of each client, and `padded_size` is the batch size. The result holds flat indices into an array of the
    shape (clients, batch).

    >>> find_examples_left_over_by_simd(np.array([0, 0, 1]), 3, 4).tolist()
    [4, 5, 6, 7, 8]
    """
    # PyTorch uses scalar code for the last (clients * padded_size) mod `simd_width` examples of a lane, because they do
    # not fill a SIMD vector. A lane's clients must be in order, but need not be adjacent.
    # For a few short lanes, plain Python is faster than a dozen NumPy calls.
    rows = lanes.argsort(kind="stable").tolist()
    indices = []
    end = 0
    for count in np.bincount(lanes).tolist():
        end += count * padded_size
        indices += [
            rows[cell // padded_size] * padded_size + cell % padded_size
            for cell in range(end - count * padded_size % simd_width, end)
        ]
    return np.array(indices, np.int64)


@cache
def detect_simd_width() -> int | None:
    """Return how many floats PyTorch's softmax processes per SIMD instruction, or None if the test finds no such width.

    Groups of clients can only be joined into one batch with unchanged rounding if this width is known.
    """
    return next((width for width in SIMD_WIDTHS if _is_simd_width_of_torch_softmax(width)), None)


def _is_simd_width_of_torch_softmax(width: int) -> bool:
    """Return whether PyTorch's softmax appears to process `width` floats per vector (SIMD) instruction.

    The test computes the softmax of several random arrays, both separately and concatenated under the assumption of
    this width. The width is accepted if the results are bitwise identical.
    """
    generator = torch.Generator().manual_seed(0)
    for classes, sizes in ((2, (5, 1, 40)), (10, (7, 16, 3, 33)), (10, (160, 9, 31, 2, 250)), (62, (100, 5))):
        if not _is_softmax_unchanged_by_batching(
            torch.randn((classes, sum(sizes), 1), generator=generator).mul_(3), sizes, width
        ):
            return False
    return True


def _is_softmax_unchanged_by_batching(front: Tensor, sizes: Sequence[int], width: int) -> bool:
    lanes = np.repeat(np.arange(len(sizes)), sizes)
    joined = log_softmax(front, find_examples_left_over_by_simd(lanes, 1, width), width)
    parts = torch.split(front, list(sizes), dim=1)
    return torch.equal(joined, torch.cat([torch.log_softmax(part.contiguous(), dim=0) for part in parts], dim=1))
