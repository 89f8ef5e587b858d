"""View a model's tensors as matrices with one row or column for each filter, whichever library has laid them out."""

from __future__ import annotations

from functools import lru_cache
from math import prod
from typing import NamedTuple

from fedsim.core.errors import ScenarioError
from fedsim.core.model_layout import Layout
from fedsim.core.server_optimizer import ServerStepInfo

Shape = tuple[int, ...]
_WIDEST_KERNEL = 11


class Matrix(NamedTuple):
    """The two sides to which a tensor is reshaped, and how many filters or output units it has."""

    sides: tuple[int, int]
    rows: int


def list_tensors(server: ServerStepInfo, stated: str | None) -> list[tuple[slice, Matrix | None]]:
    """Return each tensor's place in the flat vector, with its form as a matrix if it has two or more axes."""
    layout = server.layout or Layout(("",), ((len(server.params),),))
    matrices = _list_matrices(layout.names, layout.shapes, stated)
    return [(slice(*layout.offsets[index : index + 2]), matrix) for index, matrix in enumerate(matrices)]


@lru_cache(maxsize=8)
def _list_matrices(names: tuple[str, ...], shapes: tuple[Shape, ...], stated: str | None) -> list[Matrix | None]:
    is_last = _has_filters_last(names, shapes) if stated is None else stated == "filters_last"
    matrices: list[Matrix | None] = []
    for index, (name, shape) in enumerate(zip(names, shapes, strict=True)):
        if len(shape) < 2 or 0 in shape:
            matrices.append(None)
        elif is_last and (stated or _is_unclear(name)):
            rows = prod(shape[-2:]) if _is_depthwise(name, shape, _list_neighbors(shapes, index)) else shape[-1]
            matrices.append(Matrix((-1, rows), rows))
        else:
            matrices.append(Matrix((shape[0], -1), shape[0]))
    return matrices


def _is_unclear(name: str) -> bool:
    """Flower numbers the arrays of a list, and PyTorch calls no kernel so."""
    return name.isdecimal() or "kernel" in name


def _list_neighbors(shapes: tuple[Shape, ...], index: int) -> tuple[Shape, ...]:
    """Flax puts a bias before its kernel."""
    return shapes[max(0, index - 1) : index + 2]


def _is_depthwise(name: str, shape: Shape, neighbors: tuple[Shape, ...]) -> bool:
    """Keras stores such a kernel as (height, width, channels, filters of each channel)."""
    if len(shape) < 3:
        return False
    if "depthwise" in name:
        return True
    return shape[-1:] not in neighbors and (shape[-1] == 1 or (prod(shape[-2:]),) == neighbors[-1])


def _has_filters_last(names: tuple[str, ...], shapes: tuple[Shape, ...]) -> bool:
    unclear = [index for index, name in enumerate(names) if _is_unclear(name)]
    convolutions = [index for index in unclear if len(shapes[index]) > 2]
    tensors = convolutions or [index for index in unclear if len(shapes[index]) == 2]
    signs = {_read_sign(shapes, index) for index in tensors} - {None}
    if len(signs) == 1:
        return bool(signs.pop())
    if any(names[index].isdecimal() for index in convolutions):
        problem = f"Muon cannot tell which axis of the array {names[convolutions[0]]} holds the filters"
        advice = "set filters_first for PyTorch, or filters_last for Keras and Flax"
        raise ScenarioError(f"strategy.server_optimizer.layout: {problem}; {advice}")
    return any(names[index].endswith("kernel") for index in convolutions)


def _read_sign(shapes: tuple[Shape, ...], index: int) -> bool | None:
    """Return whether a tensor looks as if its filters were last, or None if it shows nothing."""
    shape = shapes[index]
    if len(shape) >= 4:
        is_square_first = shape[0] == shape[1] <= _WIDEST_KERNEL
        is_square_last = shape[-2] == shape[-1] <= _WIDEST_KERNEL
        if is_square_first != is_square_last:
            return is_square_first
    for bias in reversed(_list_neighbors(shapes, index)):
        if shape[0] != shape[-1] and bias in (shape[:1], shape[-1:]):
            return bias == shape[-1:]
    return None
