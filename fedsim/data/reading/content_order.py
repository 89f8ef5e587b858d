"""The key `data.order`, which makes a run independent of the order of the examples in its files."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import numpy.typing as npt

ExampleOrder = Literal["file", "content"]


def order_examples(order: ExampleOrder, *arrays: npt.NDArray[Any]) -> tuple[Any, ...]:
    """Return arrays with one row per example in the given order. `content` sorts by the bytes of all these rows.

    >>> x, y = order_examples("content", np.uint8([[2, 0], [1, 9], [1, 9]]), np.array([0, 2, 1]))
    >>> x.tolist(), y.tolist()
    ([[1, 9], [1, 9], [2, 0]], [1, 2, 0])
    """
    if order == "file" or not len(arrays[0]):
        return arrays
    rows = np.hstack([np.ascontiguousarray(array).reshape(len(array), -1).view(np.uint8) for array in arrays])
    index = np.argsort(rows.view(f"V{rows.shape[1]}").ravel(), kind="stable")
    return tuple(array[index] for array in arrays)
