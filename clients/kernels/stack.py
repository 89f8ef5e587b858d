"""The `stack` kernel: linear layers with ReLU, for many clients at once, with a hand-written backward pass.

Layer l of one client has weights W (out, in), a bias b (out,) and the input A (B, in). The batch weights s (B,) are
1/size for the examples of the batch and 0 for padding:

    Z_l = A_{l-1} W_l^T + b_l                 A_l = max(Z_l, 0)
    E_L = s dloss/dZ_L                        E_{l-1} = (E_l W_l) [A_{l-1} > 0]
    dW_l = E_l^T A_{l-1}                      db_l = sum over B of E_l

`Loss.errors` supplies E_L: softmax(Z) - onehot(y) for cross-entropy, and 2 (Z - y) / K for squared error. The clients'
tensors are stacked along a leading axis, and `bmm` computes each client's product. A plain SGD step does not store the
gradient, because W -= lr E^T A is a single in-place product.

Several lanes can share one stack, and each lane's results are bitwise identical to those it gets alone. That needs care
in the log-softmax. PyTorch processes the examples in SIMD vectors, and uses a scalar exponential for the remainder at
the end, which may round differently. `log_softmax` therefore sends each lane's remainder through the scalar code.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.feed import Step
from fedsim.clients.kernels.stacked import StackedParameters
from fedsim.clients.kernels.update import StepSettings
from fedsim.core import Layout
from fedsim.task import Loss
from fedsim.task.losses.cross_entropy import CrossEntropy


class StackStepper:
    """Takes one local step for stacked clients whose model is linear layers with ReLU between them."""

    name = "stack"

    def __init__(self, layout: Layout, loss: Loss) -> None:
        assert loss.stacked, f"{loss.kind} has no derivative written by hand"
        self.loss = loss
        weights, biases = layout.shapes[0::2], layout.shapes[1::2]
        chained = all(before[0] == after[1] for before, after in pairwise(weights))
        assert chained, f"layers do not follow each other: {layout}"
        assert biases == tuple(w[:1] for w in weights), f"not weight, bias, weight, bias ...: {layout}"

    def step(self, stacked: StackedParameters, batch: Step, update: StepSettings) -> Tensor:
        """Update the clients' parameters by one step, and return each client's batch loss before the step."""
        weights, biases = stacked.weights[0::2], stacked.weights[1::2]
        inputs = [batch.x.flatten(2)]  # (A, B, in)
        for weight, bias in zip(weights[:-1], biases[:-1], strict=True):
            inputs.append(torch.bmm(inputs[-1], weight.mT).add_(bias.unsqueeze(1)).relu_())  # (A, B, out)
        logits = torch.bmm(inputs[-1], weights[-1].mT)  # (A, B, K), the bias is added by the loss
        losses, error = self.loss.errors(logits, biases[-1], batch.y, batch.scale)
        gradients: list[Tensor] = []
        for depth in reversed(range(len(weights))):
            # Before the weights change.
            before = _backpropagate_error(error, weights[depth], inputs[depth]) if depth else error
            if update.plain:
                kept = 1.0 - update.rate * update.decay
                _update_weights(weights[depth], error, inputs[depth], update.rate, kept)
                if update.decay:
                    biases[depth].mul_(kept)
                biases[depth].sub_(error.sum(1), alpha=update.rate)
                if stacked.shift:
                    weights[depth].sub_(stacked.shift[2 * depth], alpha=update.rate)
                    biases[depth].sub_(stacked.shift[2 * depth + 1], alpha=update.rate)
            else:
                # The bias comes first, because the list is reversed below.
                gradients += [error.sum(1), torch.bmm(error.mT, inputs[depth])]
            error = before
        if gradients:
            stacked.apply(update, tuple(reversed(gradients)))
        return losses


def _update_weights(weight: Tensor, error: Tensor, inputs: Tensor, rate: float, kept: float = 1.0) -> None:
    """Apply an SGD step to a layer's weights (clients, out, in) in place: W <- kept * W - rate * E^T A.

    E is the layer's backpropagated error and A is its input. A client's result does not depend on the others.
    """
    if error.shape[:2] != (1, 1):
        weight.baddbmm_(error.mT, inputs, beta=kept, alpha=-rate)
        return
    # On some processors MKL rounds differently for one example of one client, so compute two copies of the client.
    pair = weight.expand(2, -1, -1).clone()
    weight.copy_(pair.baddbmm_(error.mT.expand(2, -1, -1), inputs.expand(2, -1, -1), beta=kept, alpha=-rate)[:1])


def _backpropagate_error(error: Tensor, weight: Tensor, activation: Tensor) -> Tensor:
    """Backpropagate the error to the previous layer, (A, B, in)."""
    # The sign of a ReLU's output is its slope. Multiplying by floats is ten times faster than by booleans.
    return torch.bmm(error, weight).mul_(activation.sign())


Integers = npt.NDArray[np.int64]
WIDTHS = (16, 8, 4)
"""The possible numbers of float32 values in a SIMD vector."""


@dataclass(frozen=True, kw_only=True)
class CrossEntropyOfLanes(CrossEntropy):
    """Cross-entropy for the clients of several lanes at once, rounded exactly as for each lane alone.

    `left_over` indexes the examples at the end of each lane that do not fill a SIMD vector.
    """

    left_over: Integers
    vector: int

    def log_softmax(self, front: Tensor) -> Tensor:
        """Return the log-softmax of logits (C, A, B) over the classes, rounded as for each lane alone."""
        return log_softmax(front, self.left_over, self.vector)


def log_softmax(front: Tensor, left_over: Integers, vector: int) -> Tensor:
    """Return the log-softmax of logits (C, A, B) over the first axis.

    The examples `left_over`, which are indices into A * B, use the scalar code. All others use the SIMD code.
    """
    classes, clients, broad = front.shape
    count = clients * broad
    if not count % vector and not len(left_over):
        return torch.log_softmax(front, dim=0)
    # The arrays are small, so call overhead dominates, and NumPy's is a third of PyTorch's.
    whole = np.zeros((classes, count + -count % vector), np.float32)
    whole[:, :count] = front.numpy().reshape(classes, count)
    logs = torch.log_softmax(torch.from_numpy(whole), dim=0).numpy()
    # With the shape (T, classes, 1) no SIMD vector is full, so PyTorch uses the scalar exponential.
    single = torch.from_numpy(whole.T[left_over, :, None])
    logs.T[left_over, :, None] = torch.log_softmax(single, dim=1).numpy()
    return torch.from_numpy(logs[:, :count].reshape(classes, clients, broad))


def find_simd_remainder(lanes: Integers, broad: int, vector: int) -> Integers:
    """Return the flat indices of the examples at the end of each lane that do not fill a SIMD vector.

    These are the last (clients * broad) mod `vector` examples of a lane, where `broad` is the padded batch size.

    `lanes` (A,) gives the lane of each row. A lane's rows must be in order, but need not be adjacent.

    >>> find_simd_remainder(np.array([0, 0, 1]), 3, 4).tolist()
    [4, 5, 6, 7, 8]
    """
    # For a few short lanes, plain Python is faster than a dozen NumPy calls.
    rows, places, end = lanes.argsort(kind="stable").tolist(), [], 0
    for count in np.bincount(lanes).tolist():
        end += count * broad
        places += [rows[cell // broad] * broad + cell % broad for cell in range(end - count * broad % vector, end)]
    return np.array(places, np.int64)


@cache
def detect_simd_width() -> int | None:
    """Return the SIMD width of PyTorch's softmax, or None if no width makes joined lanes equal separate lanes."""
    return next((width for width in WIDTHS if _joined_lanes_match(width)), None)


def _joined_lanes_match(width: int) -> bool:
    """Return whether joined lanes are bitwise identical to separate lanes, for several shapes of random logits."""
    stream = torch.Generator().manual_seed(0)
    for classes, sizes in ((2, (5, 1, 40)), (10, (7, 16, 3, 33)), (10, (160, 9, 31, 2, 250)), (62, (100, 5))):
        if not _is_softmax_bitwise_equal(torch.randn((classes, sum(sizes), 1), generator=stream).mul_(3), sizes, width):
            return False
    return True


def _is_softmax_bitwise_equal(front: Tensor, sizes: Sequence[int], width: int) -> bool:
    lanes = np.repeat(np.arange(len(sizes)), sizes)
    together = log_softmax(front, find_simd_remainder(lanes, 1, width), width)
    parts = torch.split(front, list(sizes), dim=1)
    return torch.equal(together, torch.cat([torch.log_softmax(part.contiguous(), dim=0) for part in parts], dim=1))
