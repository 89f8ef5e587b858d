"""Find out how a model ends, such as in a sigmoid, from one batch of its outputs."""

from __future__ import annotations

import re
from typing import Any, Literal

import torch
from torch import Tensor

LastLayer = Literal["linear", "sigmoid", "softmax", "log_sigmoid", "log_softmax", "exp", "softplus"]
"""`linear` stands for any layer whose outputs can have both signs."""

_LAYERS: dict[str, LastLayer] = {
    "Sigmoid": "sigmoid",
    "Softmax": "softmax",
    "LogSigmoid": "log_sigmoid",
    "LogSoftmax": "log_softmax",
    "Exp": "exp",
    "Softplus": "softplus",
    **dict.fromkeys(("Addmm", "Mm", "Convolution"), "linear"),
}
_KEEPS_RANGE = re.compile(
    "(Unsafe)?View|Reshape.*|(Uns|S)queeze|Transpose|T|Permute|Clone|ToCopy|Alias|Select|Slice|Upsample.*"
)


def has_both_signs(output: Tensor) -> bool:
    """Return whether the values alone show that the last layer is `linear`."""
    return bool((output < 0).any() and (output > 0).any())


def find_last_layer(output: Tensor) -> LastLayer | None:
    """Return the last layer, or None if it is unknown. `output` should still have autograd's graph.

    The values alone would mislead, because the first logits of a model often lie between 0 and 1.
    """
    if has_both_signs(output):
        return "linear"
    layer = _read_graph(output.grad_fn)
    if layer not in (None, "exp"):
        return layer
    values = output.detach()
    if adds_up_to_one(values):
        return "softmax"
    return "log_softmax" if adds_up_to_one(values.exp()) else layer


def _read_graph(node: Any) -> LastLayer | None:
    is_clamped = False
    while node is not None:
        name = node.name().partition("Backward")[0]
        if name in _LAYERS:
            return None if is_clamped and _LAYERS[name] == "linear" else _LAYERS[name]
        is_clamped |= name.startswith("Clamp")
        if not name.startswith("Clamp") and not _KEEPS_RANGE.fullmatch(name):
            return None
        node = node.next_functions[0][0]
    return None


def adds_up_to_one(values: Tensor, axes: tuple[int, ...] = (1, -1)) -> bool:
    """Return whether a batch holds probabilities of classes along one of these axes."""
    if values.ndim < 2 or bool((values < 0).any()):
        return False
    sums = (values.double().sum(axis) for axis in axes if values.shape[axis] > 1)
    return any(torch.allclose(total, torch.ones_like(total), atol=1e-2) for total in sums)
