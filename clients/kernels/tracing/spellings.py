"""Each operation's spellings (layer classes, functions and names of tensor methods), and how to read their options.

A reader returns the operations of one call, or None if it does not understand the arguments.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.table import Call, Operation, Pair
from fedsim.models.modules import torch_private
from fedsim.models.modules.pooling import store_channels_last

Operations = list[Operation] | None
Reader = Callable[[Call, Tensor, Tensor], Operations]
READERS: dict[Any, Reader] = {}
"""The reader of each spelling. It also takes the call's input and output on a trial batch."""
BATCH = object()
"""Stands for the batch size in a call's arguments."""

VIEWS = "view", "reshape", torch.reshape
SUMS = operator.add, operator.iadd, torch.add, "add", "add_"
PRODUCTS = operator.mul, operator.imul, torch.mul, "mul", "mul_"
CONCATENATIONS = torch.cat, torch.concat, torch.concatenate
MAX_POOLS = nn.MaxPool2d, functional.max_pool2d, torch.max_pool2d
AVERAGE_POOLS = nn.AvgPool2d, functional.avg_pool2d
TAKING_PARAMETERS = (
    functional.linear,
    functional.conv1d,
    functional.conv2d,
    functional.batch_norm,
    functional.group_norm,
    functional.layer_norm,
)
SOFTMAXES = nn.Softmax, functional.softmax, torch.softmax, "softmax"
LOG_SOFTMAXES = nn.LogSoftmax, functional.log_softmax, torch.log_softmax, "log_softmax"
_ACTIVATION_LAYERS: dict[str, tuple[type[nn.Module], dict[str, Any]]] = {
    "relu": (nn.ReLU, {}),
    "tanh": (nn.Tanh, {}),
    "sigmoid": (nn.Sigmoid, {}),
    "leaky_relu": (nn.LeakyReLU, {"negative_slope": 0.01}),
    "elu": (nn.ELU, {"alpha": 1.0}),
    "selu": (nn.SELU, {}),
    "gelu": (nn.GELU, {"approximate": "none"}),
    "silu": (nn.SiLU, {}),
    "mish": (nn.Mish, {}),
    "softplus": (nn.Softplus, {"beta": 1.0, "threshold": 20.0}),
    "relu6": (nn.ReLU6, {}),
    "hardswish": (nn.Hardswish, {}),
}
ACTIVATIONS: dict[Any, str] = {}
"""The name of the activation that each spelling stands for."""
for _name, (_layer, _) in _ACTIVATION_LAYERS.items():
    ACTIVATIONS[_layer] = ACTIVATIONS[getattr(functional, _name)] = _name
for _name in ("relu", "relu_", "tanh", "tanh_", "sigmoid", "sigmoid_"):
    ACTIVATIONS[_name] = ACTIVATIONS[getattr(torch, _name)] = _name.rstrip("_")


def _reads(*spellings: Any) -> Callable[[Reader], Reader]:
    def register(reader: Reader) -> Reader:
        READERS.update(dict.fromkeys(spellings, reader))
        return reader

    return register


def as_pair(value: int | Sequence[int]) -> Pair:
    """Return an option for the rows and for the columns."""
    return (int(value[0]), int(value[-1])) if isinstance(value, Sequence) else (int(value), int(value))


@_reads(nn.Linear, functional.linear)
def _read_dense(call: Call, x: Tensor, y: Tensor) -> Operations:
    return [ops.Dense(*call.read(weight=None, bias=None))] if x.ndim == y.ndim == 2 else None


@_reads(nn.Conv2d, functional.conv2d)
def _read_convolution(call: Call, x: Tensor, y: Tensor) -> Operations:
    if x.ndim != 4 or getattr(call.module, "padding_mode", "zeros") != "zeros":
        return None
    weight, bias, stride, padding, dilation, groups = call.read(
        weight=None, bias=None, stride=1, padding=0, dilation=1, groups=1
    )
    if padding == "valid":
        padding = 0
    elif padding == "same":
        padding = [(size - 1) * gap // 2 for size, gap in zip(weight.shape[2:], as_pair(dilation), strict=True)]
    return [ops.Convolution(weight, bias, as_pair(stride), as_pair(padding), as_pair(dilation), groups)]


@_reads(*ACTIVATIONS)
def _read_activation(call: Call, x: Tensor, y: Tensor) -> Operations:
    name = ACTIVATIONS[call.spelling]
    defaults = _ACTIVATION_LAYERS[name][1]
    return [ops.Activation(name, dict(zip(defaults, call.read(**defaults), strict=True)))]


def read_pool_options(call: Call) -> list[Any]:
    """Return a pooling's size, stride, padding, dilation, `ceil_mode`, `count_include_pad` and divisor."""
    window = {"kernel_size": None, "stride": None, "padding": 0}
    if call.spelling in MAX_POOLS:
        return [*call.read(**window, dilation=1, ceil_mode=False), True, None]
    options = call.read(**window, ceil_mode=False, count_include_pad=True, divisor_override=None)
    return [*options[:3], 1, *options[3:]]


@_reads(*MAX_POOLS, *AVERAGE_POOLS)
def _read_pool(call: Call, x: Tensor, y: Tensor) -> Operations:
    size, stride, padding, dilation, _, counts_padding, divisor = read_pool_options(call)
    if x.ndim != 4 or as_pair(dilation) != (1, 1) or divisor:
        return [ops.Other(call)]
    is_max = call.spelling in MAX_POOLS
    return [
        ops.Pool(
            "max" if is_max else "average", as_pair(size), as_pair(stride or size), as_pair(padding), counts_padding
        )
    ]


@_reads(nn.AdaptiveAvgPool2d, functional.adaptive_avg_pool2d, nn.AdaptiveMaxPool2d, functional.adaptive_max_pool2d)
def _read_adaptive_pool(call: Call, x: Tensor, y: Tensor) -> Operations:
    if x.ndim != 4 or x.shape[2] % y.shape[2] or x.shape[3] % y.shape[3]:
        return [ops.Other(call)]
    size = x.shape[2] // y.shape[2], x.shape[3] // y.shape[3]
    is_max = call.spelling in (nn.AdaptiveMaxPool2d, functional.adaptive_max_pool2d)
    return [ops.Pool("max" if is_max else "average", size, size, (0, 0))]


def read_axes(call: Call, x: Tensor) -> set[int]:
    """Return the axes that a call's `dim` names."""
    (axes,) = call.read(dim=call.kwargs.get("axis"))
    return {axis % x.ndim for axis in ([axes] if isinstance(axes, int) else axes or range(x.ndim))}


@_reads(torch.mean, "mean")
def _read_mean(call: Call, x: Tensor, y: Tensor) -> Operations:
    axes = read_axes(call, x)
    if x.ndim == 4 and axes == {2, 3}:
        pool = ops.Pool("average", as_pair(x.shape[2:]), as_pair(x.shape[2:]), (0, 0))
        return [pool] if y.ndim == 4 else [pool, ops.Reshape()]
    return None if 0 in axes else [ops.Mean(call, axes=frozenset(axis - 1 for axis in axes))]


@_reads(nn.Dropout, functional.dropout, nn.Dropout2d, functional.dropout2d)
def _read_dropout(call: Call, x: Tensor, y: Tensor) -> Operations:
    p, training = call.read(p=0.5, training=True)
    channels = call.spelling in (nn.Dropout2d, functional.dropout2d)
    # PyTorch fills a mask in the order of the input's memory.
    is_permuted = training and p > 0 and not torch.empty_like(x).is_contiguous()
    if (channels and x.ndim != 4) or (not channels and is_permuted):
        return None
    return [ops.Dropout(p, channels)] if training else []


@_reads(nn.BatchNorm1d, nn.BatchNorm2d, functional.batch_norm)
def _read_batch_norm(call: Call, x: Tensor, y: Tensor) -> Operations:
    mean, variance, weight, bias, training, momentum, eps = call.read(
        running_mean=None, running_var=None, weight=None, bias=None, training=False, momentum=0.1, eps=1e-5
    )
    running = None if mean is None else (mean, variance)
    counter = None
    if isinstance(call.module, nn.BatchNorm1d | nn.BatchNorm2d) and training:
        # `track_running_stats` can be turned off after the buffers were made.
        if call.module.track_running_stats:
            counter = call.module.num_batches_tracked
        else:
            running = None
    return [ops.BatchNorm(weight, bias, running, counter, momentum, eps, uses_batch=training or running is None)]


@_reads(nn.GroupNorm, functional.group_norm)
def _read_group_norm(call: Call, x: Tensor, y: Tensor) -> Operations:
    groups, weight, bias, eps = call.read(num_groups=None, weight=None, bias=None, eps=1e-5)
    return [ops.GroupNorm(weight, bias, groups, eps)]


@_reads(nn.LayerNorm, functional.layer_norm)
def _read_layer_norm(call: Call, x: Tensor, y: Tensor) -> Operations:
    shape, weight, bias, eps = call.read(normalized_shape=None, weight=None, bias=None, eps=1e-5)
    return [ops.LayerNorm(weight, bias, eps)] if x.ndim == 2 and len(shape) == 1 else None


@_reads(*SUMS, *PRODUCTS, operator.sub, operator.isub, operator.truediv, operator.itruediv)
def _read_arithmetic(call: Call, x: Tensor, y: Tensor) -> Operations:
    if len(call.args) != 1 or call.kwargs:
        return None
    (other,) = call.args
    if not isinstance(other, Tensor):
        return [ops.Other(call)]
    if call.spelling in SUMS:
        return [ops.Add()] if other.shape == x.shape else None
    return [ops.ScaleChannels()] if other.shape == (*x.shape[:2], *[1] * (x.ndim - 2)) else None


@_reads(*CONCATENATIONS)
def _read_concatenation(call: Call, x: Tensor, y: Tensor) -> Operations:
    (axis,) = call.read(dim=call.kwargs.get("axis", 0))
    if axis % y.ndim != 1:
        return None
    return [] if x.shape == y.shape else [ops.Concatenate()]


@_reads(operator.getitem)
def _read_index(call: Call, x: Tensor, y: Tensor) -> Operations:
    index = [*call.args[0]] if isinstance(call.args[0], tuple) else [call.args[0]]
    if index[0] is ...:
        index[:1] = [slice(None)] * (x.ndim - sum(item is not None for item in index[1:]))
    if index[0] != slice(None) or not all(item in (None, ...) or type(item) in (int, slice) for item in index):
        return None
    if x.numel() == y.numel():
        return [ops.Reshape()]
    is_strided = all(isinstance(item, slice) and not item.start and item.stop is None for item in index)
    if is_strided and x.ndim == len(index) == 4 and x.shape[1] == y.shape[1]:
        return [ops.Subsample((index[2].step or 1, index[3].step or 1))]
    return None


@_reads(functional.pad, torch_private.builtin_pad)
def _read_pad(call: Call, x: Tensor, y: Tensor) -> Operations:
    pad, mode, value = call.read(pad=None, mode="constant", value=None)
    if x.ndim != 4 or len(pad) < 6 or any(pad[:4]) or min(pad) < 0 or mode != "constant" or value:
        return None
    return [ops.PadChannels(pad[4], pad[5])]


@_reads(*VIEWS)
def _read_view(call: Call, x: Tensor, y: Tensor) -> Operations:
    sizes = (*call.args, *call.kwargs.values())
    first, *others = sizes[0] if isinstance(sizes[0], Sequence) else sizes
    return [ops.Reshape()] if first in (BATCH, -1) and BATCH not in others else None


@_reads(nn.Flatten, torch.flatten, "flatten", nn.Unflatten, torch.unflatten, "unflatten", torch.unsqueeze, "unsqueeze")
def _read_flatten(call: Call, x: Tensor, y: Tensor) -> Operations:
    return [ops.Reshape()]


@_reads(torch.squeeze, "squeeze")
def _read_squeeze(call: Call, x: Tensor, y: Tensor) -> Operations:
    # Without arguments, it also drops the first axis of a batch of one example, which no user means.
    is_bare = not call.args and not call.kwargs
    return [ops.Reshape()] if is_bare or not (0 in read_axes(call, x) or 0 in call.args) else None


@_reads(*SOFTMAXES, *LOG_SOFTMAXES)
def _read_softmax(call: Call, x: Tensor, y: Tensor) -> Operations:
    (axis,) = call.read(dim=call.kwargs.get("axis"))
    is_per_example = x.ndim == 2 if axis is None else axis % x.ndim
    if not is_per_example:
        return None
    if x.ndim != 2:
        return [ops.Other(call)]
    return [ops.Softmax() if call.spelling in SOFTMAXES else ops.LogSoftmax()]


@_reads(nn.Identity, store_channels_last, "contiguous", "float", "to", "clone", torch.clone)
def _read_identity(call: Call, x: Tensor, y: Tensor) -> Operations:
    return [] if x.device == y.device else None
