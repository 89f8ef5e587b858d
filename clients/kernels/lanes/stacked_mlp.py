"""Train a multilayer perceptron (linear layers with ReLU) for many clients at once, without autograd.

This is the `stack` kernel. Layer l of one client has weights W (out, in), a bias b (out,) and the input A (batch, in).
The example weights s are 1 / batch size for real examples and 0 for padding. With E the gradient of the loss with
respect to a layer's output Z:

    Z_l = A_{l-1} W_l^T + b_l                 A_l = max(Z_l, 0)
    E_L = s dloss/dZ_L                        E_{l-1} = (E_l W_l) [A_{l-1} > 0]
    dW_l = E_l^T A_{l-1}                      db_l = sum over the batch of E_l

The loss supplies E_L: softmax(Z) - onehot(y) for cross-entropy, and 2 (Z - y) / K for the squared error of K outputs.
The clients' tensors are stacked along a leading axis, and `bmm` computes each client's product. A plain SGD step does
not store the gradient, because W -= lr E^T A is a single in-place product.

Several groups of clients (lanes) can be joined into one batch, and each gets bitwise the same results as alone. That
needs care in the log-softmax. PyTorch processes the examples in SIMD vectors, and uses a scalar exponential for the
remainder at the end, which may round differently. `log_softmax` therefore sends each lane's remainder through the
scalar code.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import groupby, pairwise

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.core import Layout
from fedsim.task import Loss
from fedsim.task.losses.cross_entropy import CrossEntropy


class MlpTrainingStepper:
    """Takes one local step of a multilayer perceptron (linear layers with ReLU) for several clients at once."""

    name = "stack"

    def __init__(self, layout: Layout, loss: Loss) -> None:
        assert loss.has_analytic_gradient, f"{loss.kind} has no hand-written derivative"
        self.loss = loss
        weights = layout.shapes[0::2]
        biases = layout.shapes[1::2]
        chained = all(previous_error[0] == after[1] for previous_error, after in pairwise(weights))
        assert chained, f"each layer's input size must equal the previous layer's output size: {layout}"
        assert biases == tuple(w[:1] for w in weights), f"each weight must be followed by its bias: {layout}"

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Take one local training step of a multilayer perceptron for several clients. Return their batch losses."""
        weights = stacked.weights[0::2]
        biases = stacked.weights[1::2]
        inputs = [batch.x.flatten(2)]  # (A, B, in)
        for weight, bias in zip(weights[:-1], biases[:-1], strict=True):
            inputs.append(torch.bmm(inputs[-1], weight.mT).add_(bias.unsqueeze(1)).relu_())  # (A, B, out)
        logits = torch.bmm(inputs[-1], weights[-1].mT)  # (A, B, K), the bias is added by the loss
        losses, error = self.loss.compute_loss_and_gradient(logits, biases[-1], batch.y, batch.example_weights)
        gradients: list[Tensor] = []
        for depth in reversed(range(len(weights))):
            # This must precede the change of the weights.
            previous_error = _backpropagate_linear_and_relu(error, weights[depth], inputs[depth]) if depth else error
            if update.is_plain_sgd:
                shift = stacked.shift[2 * depth : 2 * depth + 2]
                self._update_layer(update, weights[depth], biases[depth], error, error.sum(1), inputs[depth], *shift)
            else:
                # The bias comes first, because the list is reversed below.
                gradients += [error.sum(1), torch.bmm(error.mT, inputs[depth])]
            error = previous_error
        if gradients:
            stacked.apply_gradients(update, tuple(reversed(gradients)))
        return losses

    def _update_layer(self, update: OptimizerStepSettings, *tensors: Tensor) -> None:
        _take_sgd_step(update.rate, update.decay, *tensors)


class MultiRateStepper(MlpTrainingStepper):
    """Takes plain SGD steps with a learning rate for each client, so that the trials of a search can share a batch."""

    def __init__(self, layout: Layout, loss: Loss, rates: Sequence[float]) -> None:
        super().__init__(layout, loss)
        self._rates = rates

    def _update_layer(self, update: OptimizerStepSettings, *tensors: Tensor) -> None:
        # Each rate needs a product of its own, because scaling an operand instead would round differently.
        spans = [(rate, len([*same])) for rate, same in groupby(self._rates[: tensors[0].shape[0]])]
        rates, sizes = zip(*spans, strict=True)
        for rate, *parts in zip(rates, *(tensor.split_with_sizes(sizes) for tensor in tensors), strict=True):
            _take_sgd_step(rate, update.decay, *parts)


def _take_sgd_step(
    rate: float,
    decay: float,
    weight: Tensor,
    bias: Tensor,
    error: Tensor,
    bias_gradient: Tensor,
    inputs: Tensor,
    *shift: Tensor,
) -> None:
    """Update one layer in place. `shift` is empty, or holds the drift corrections of the weight and the bias."""
    decay_factor = 1.0 - rate * decay
    _update_weights(weight, error, inputs, rate, decay_factor)
    if decay:
        bias.mul_(decay_factor)
    bias.sub_(bias_gradient, alpha=rate)
    if shift:
        weight.sub_(shift[0], alpha=rate)
        bias.sub_(shift[1], alpha=rate)


def _update_weights(weight: Tensor, error: Tensor, inputs: Tensor, rate: float, decay_factor: float = 1.0) -> None:
    """Apply an SGD step to a linear layer's weights (clients, out, in) in place.

    The step is weight <- decay_factor * weight - rate * error^T inputs, where `error` is the gradient of the layer's
    output. A client's result does not depend on the other clients.
    """
    if error.shape[:2] != (1, 1):
        weight.baddbmm_(error.mT, inputs, beta=decay_factor, alpha=-rate)
        return
    # On some processors MKL rounds differently for one example of one client, so compute two copies of the client.
    pair = weight.expand(2, -1, -1).clone()
    weight.copy_(
        pair.baddbmm_(error.mT.expand(2, -1, -1), inputs.expand(2, -1, -1), beta=decay_factor, alpha=-rate)[:1]
    )


def _backpropagate_linear_and_relu(error: Tensor, weight: Tensor, activation: Tensor) -> Tensor:
    """Backpropagate a gradient through a linear layer and the ReLU before it, for several clients at once."""
    # The sign of a ReLU's output is its slope. Multiplying by floats is ten times faster than by booleans.
    return torch.bmm(error, weight).mul_(activation.sign())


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


def build_joined_stepper(layout: Layout, lanes: Integers, rates: Sequence[float]) -> MlpTrainingStepper:
    """Return the stepper for a batch of joined lanes on a CPU, given each client's lane and learning rate."""
    loss = MultiLaneCrossEntropy(lanes=lanes)
    return MlpTrainingStepper(layout, loss) if len(set(rates)) == 1 else MultiRateStepper(layout, loss, rates)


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
