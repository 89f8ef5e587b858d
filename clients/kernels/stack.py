"""Stacks of linear layers with ReLU (linear, mlp), many clients at once: batched products and a hand-written backward.

For layer l of one client, with weights W (out, in), bias b (out,), input A (B, in) and batch weights s (B,), which are
1/size for the examples of the batch and 0 for rows that only fill up:

    Z_l = A_{l-1} W_l^T + b_l                 A_l = max(Z_l, 0)
    E_L = s dloss/dZ_L                        E_{l-1} = (E_l W_l) [A_{l-1} > 0]
    dW_l = E_l^T A_{l-1}                      db_l = sum over B of E_l

E_L is the loss's own (`Loss.errors`): softmax(Z) - onehot(y) for cross-entropy, 2 (Z - y) / K for squared error.
Clients' tensors are stacked along a leading axis and `bmm` carries out the product of each. A plain step needs no
gradient of its own: W -= lr E^T A is one product that accumulates in place.

Several lanes may lie in one stack, each with the bits that it has alone. torch computes a log-softmax over the first
axis in whole vectors of the processor; what is left over at the end of a lane, fewer examples than a vector holds, goes
through another exponential, whose last bit may differ. Where lanes are laid one after the other, what was left over in
each goes through that other one again.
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
from fedsim.clients.kernels.stacked import Stacked
from fedsim.clients.kernels.update import Update
from fedsim.core import Layout
from fedsim.task import Loss
from fedsim.task.losses.cross_entropy import CrossEntropy


class StackStepper:
    """One local step of stacked clients whose model is linear layers with ReLU between them."""

    name = "stack"

    def __init__(self, layout: Layout, loss: Loss) -> None:
        assert loss.stacked, f"{loss.kind} has no derivative written by hand"
        self.loss = loss
        weights, biases = layout.shapes[0::2], layout.shapes[1::2]
        chained = all(before[0] == after[1] for before, after in pairwise(weights))
        assert chained, f"layers do not follow each other: {layout}"
        assert biases == tuple(w[:1] for w in weights), f"not weight, bias, weight, bias ...: {layout}"

    def step(self, stacked: Stacked, batch: Step, update: Update) -> Tensor:
        """Take one step; see `Stepper.step`."""
        weights, biases = stacked.weights[0::2], stacked.weights[1::2]
        inputs = [batch.x.flatten(2)]  # (A, B, in)
        for weight, bias in zip(weights[:-1], biases[:-1], strict=True):
            inputs.append(torch.bmm(inputs[-1], weight.mT).add_(bias.unsqueeze(1)).relu_())  # (A, B, out)
        logits = torch.bmm(inputs[-1], weights[-1].mT)  # (A, B, K), the bias is added by the loss
        losses, error = self.loss.errors(logits, biases[-1], batch.y, batch.scale)
        gradients: list[Tensor] = []
        for depth in reversed(range(len(weights))):
            before = _back(error, weights[depth], inputs[depth]) if depth else error  # before these weights move
            if update.plain:
                _move(weights[depth], error, inputs[depth], update.rate)
                biases[depth].sub_(error.sum(1), alpha=update.rate)
                if stacked.shift:
                    weights[depth].sub_(stacked.shift[2 * depth], alpha=update.rate)
                    biases[depth].sub_(stacked.shift[2 * depth + 1], alpha=update.rate)
            else:
                # bias first, as the list is turned round
                gradients += [error.sum(1), torch.bmm(error.mT, inputs[depth])]
            error = before
        if gradients:
            stacked.apply(update, tuple(reversed(gradients)))
        return losses


def _move(weight: Tensor, error: Tensor, inputs: Tensor, rate: float) -> None:
    """Move weights (A, out, in) by -rate E^T A, in place; each client's to the same bits in any company."""
    if error.shape[:2] != (1, 1):
        weight.baddbmm_(error.mT, inputs, alpha=-rate)
        return
    # one example of one client alone: on some processors MKL has a shortcut that rounds otherwise, but none for two
    pair = weight.expand(2, -1, -1).clone()
    weight.copy_(pair.baddbmm_(error.mT.expand(2, -1, -1), inputs.expand(2, -1, -1), alpha=-rate)[:1])


def _back(error: Tensor, weight: Tensor, activation: Tensor) -> Tensor:
    """Return the error of the layer below, (A, B, in)."""
    # relu is 0 exactly where it has no slope; a product with numbers takes a tenth of one with truth values
    return torch.bmm(error, weight).mul_(activation.sign())


Integers = npt.NDArray[np.int64]
WIDTHS = (16, 8, 4)
"""How many float32 a vector holds, by processor."""


@dataclass(frozen=True, kw_only=True)
class CrossEntropyOfLanes(CrossEntropy):
    """Cross-entropy over A clients of several lanes; `left_over` (T,) are the examples at the lanes' ends."""

    left_over: Integers
    vector: int

    def log_softmax(self, front: Tensor) -> Tensor:
        """Return the log-softmax of logits (C, A, B) over their classes, as each lane alone has it."""
        return log_softmax(front, self.left_over, self.vector)


def log_softmax(front: Tensor, left_over: Integers, vector: int) -> Tensor:
    """Return the log-softmax of logits (C, A, B) over their first axis.

    The examples `left_over`, places in A * B, are computed as what is left over, all others in whole vectors.
    """
    classes, clients, broad = front.shape
    count = clients * broad
    if not count % vector and not len(left_over):
        return torch.log_softmax(front, dim=0)
    # numpy moves the numbers about: a call of it takes a third of one of torch, and there is little to move
    whole = np.zeros((classes, count + -count % vector), np.float32)
    whole[:, :count] = front.numpy().reshape(classes, count)
    logs = torch.log_softmax(torch.from_numpy(whole), dim=0).numpy()
    # (T, classes, 1): with 1 behind the classes no vector is full, and torch takes the other exponential
    single = torch.from_numpy(whole.T[left_over, :, None])
    logs.T[left_over, :, None] = torch.log_softmax(single, dim=1).numpy()
    return torch.from_numpy(logs[:, :count].reshape(classes, clients, broad))


def left_over(lanes: Integers, broad: int, vector: int) -> Integers:
    """Return the places in A * B that are left over: the last (clients * broad) mod `vector` of each lane.

    `lanes` (A,) says which lane each row belongs to; a lane's rows need not lie together, but in their order.

    >>> left_over(np.array([0, 0, 1]), 3, 4).tolist()
    [4, 5, 6, 7, 8]
    """
    # a few lanes of a few examples each: plain Python is quicker than a dozen calls of numpy
    rows, places, end = lanes.argsort(kind="stable").tolist(), [], 0
    for count in np.bincount(lanes).tolist():
        end += count * broad
        places += [rows[cell // broad] * broad + cell % broad for cell in range(end - count * broad % vector, end)]
    return np.array(places, np.int64)


@cache
def vector() -> int | None:
    """Return how many float32 torch's softmax takes at a time; None where lanes together do not equal lanes alone."""
    return next((width for width in WIDTHS if _equal(width)), None)


def _equal(width: int) -> bool:
    """Return whether lanes together have the bits of lanes alone, over many compositions of random logits."""
    stream = torch.Generator().manual_seed(0)
    for classes, sizes in ((2, (5, 1, 40)), (10, (7, 16, 3, 33)), (10, (160, 9, 31, 2, 250)), (62, (100, 5))):
        if not _same(torch.randn((classes, sum(sizes), 1), generator=stream).mul_(3), sizes, width):
            return False
    return True


def _same(front: Tensor, sizes: Sequence[int], width: int) -> bool:
    lanes = np.repeat(np.arange(len(sizes)), sizes)
    together = log_softmax(front, left_over(lanes, 1, width), width)
    parts = torch.split(front, list(sizes), dim=1)
    return torch.equal(together, torch.cat([torch.log_softmax(part.contiguous(), dim=0) for part in parts], dim=1))
