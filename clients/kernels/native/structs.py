"""The structures of `c/network.h`, which describes their fields."""

# ruff: noqa: D101

from __future__ import annotations

from ctypes import Structure, c_double, c_float, c_int64, c_uint64, c_void_p
from enum import IntEnum
from typing import Any

LANES = 8

Kind = IntEnum(
    "Kind",
    "DENSE CONVOLUTION MAX_POOL AVERAGE_POOL NORM SUM TANH DROPOUT TO_IMAGE TO_FLAT PAD_CHANNELS LOG_SOFTMAX "
    "POINTWISE DEPTHWISE GROUPED SIGMOID SOFTMAX SCALE_CHANNELS CONCATENATE EMBEDDING LSTM GRU SELECT_STEP",
    start=0,
)
Algorithm = IntEnum("Algorithm", "DIRECT WINOGRAD_ROWS WINOGRAD", start=0)
Mode = IntEnum("Mode", "STORE ACCUMULATE DESCEND PER_EXAMPLE", start=0)


def _declare(*groups: tuple[Any, str]) -> list[tuple[str, Any]]:
    return [(name, kind) for kind, names in groups for name in names.split()]


class Tensor(Structure):
    _fields_ = _declare((c_void_p, "values gradient total"), (c_int64, "height width channels pixel example"))


class Parameter(Structure):
    _fields_ = _declare((c_int64, "offset size column is_frozen is_private"))


class Window(Structure):
    _fields_ = _declare((c_int64, "height width row_stride column_stride top left"))


class Layer(Structure):
    _fields_ = _declare(
        (c_int64, "kind"),
        (Tensor, "x other y"),
        (c_void_p, "weight bias saved"),
        (c_int64, "has_relu has_ceiling"),
        (Window, "window"),
        (c_int64, "groups algorithm has_pool skips_losers planned_batch statistics smallest_batch"),
        (c_double, "eps momentum"),
        (c_int64, "counts_padding drops_channels first_channel"),
        (c_void_p, "state_weight state_bias"),
        (c_int64, "is_reversed is_by_steps vocabulary padding_token step"),
    )


class Sgd(Structure):
    _fields_ = _declare(
        (c_void_p, "velocity target shift start origin"), (c_float, "rate momentum decay pull clip_norm shift_decay")
    )


class Adam(Structure):
    _fields_ = _declare(
        (c_void_p, "weights gradient first second roots"),
        (c_int64, "size"),
        (c_float, "decay first_share second_share beta2 shrinkage step_size root_correction eps"),
    )


class Examples(Structure):
    _fields_ = _declare(
        (c_void_p, "x labels rows"),
        (c_int64, "has_bytes has_tokens labeled_steps"),
        (c_double, "divisor"),
        (c_void_p, "mean deviation"),
        (c_int64, "height width augmentations"),
        (c_void_p, "moves fills"),
    )


class Draw(Structure):
    _fields_ = _declare(
        (c_uint64, "low high"),
        (c_int64, "num_clients steps width epochs drops_last"),
        (c_void_p, "clients counts positions sizes scratch"),
    )


class Clients(Structure):
    _fields_ = _declare(
        (c_void_p, "models shifts velocities updates losses"),
        (c_int64, "count size model_stride shift_stride velocity_stride has_pull"),
    )


class Call(Structure):
    _fields_ = _declare(
        (c_void_p, "layers parameters"),
        (c_int64, "num_layers num_parameters"),
        (Tensor, "input"),
        (c_int64, "loads_images"),
        (c_void_p, "scratch"),
        (Examples, "examples"),
        (c_int64, "first batch"),
        (c_void_p, "weights statistics"),
        (c_int64, "mode"),
        (c_void_p, "gradient"),
        (Sgd, "sgd"),
        (c_double, "loss_scale loss"),
        (c_void_p, "rows"),
        (c_int64, "row_size"),
        (c_double, "bound"),
        (c_int64, "steps stride"),
        (c_void_p, "sizes rates initial origin"),
        (Clients, "clients"),
    )
