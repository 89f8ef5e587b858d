"""Describe model inputs that are a dict of arrays, such as a tokenizer's output.

The arrays of an example are stored side by side in one row, so that partitions, batches and workers handle a single
array. The row is split again when it reaches the model.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Literal

IGNORE_INDEX = -100
"""A target that counts in no loss and no metric, as in PyTorch and transformers."""
ATTENTION_MASK = "attention_mask"
"""The input that is 0 at the padding of a sequence."""


@dataclass(frozen=True)
class InputField:
    """One named array of a model's dict input, such as `input_ids`, with its shape per example and its dtype."""

    name: str
    shape: tuple[int, ...]
    dtype: Literal["int64", "float32", "bool"]


@dataclass(frozen=True)
class InputFields:
    """The arrays of a model that takes a dict as input, such as `input_ids` and `attention_mask`.

    fedsim stores each example as one flat vector, in which these arrays are concatenated in order.

    Attributes
    ----------
    padded : whether some token sequences end in padding that can be removed without losing a target. If so, each batch
        is truncated to its longest sequence.
    padding_side : where that padding stands.

    Examples
    --------
    >>> ids, mask = InputField("input_ids", (3,), "int64"), InputField("attention_mask", (3,), "int64")
    >>> InputFields((ids, mask)).columns
    {'input_ids': slice(0, 3, None), 'attention_mask': slice(3, 6, None)}
    """

    fields: tuple[InputField, ...]
    padded: bool = False
    padding_side: Literal["left", "right"] = "right"

    @property
    def columns(self) -> dict[str, slice]:
        """The slice that each named model input, such as `input_ids`, occupies in a stored example.

        If a model takes a dict of arrays, fedsim concatenates the arrays of each example into one flat vector.
        """
        slices = {}
        start = 0
        for field in self.fields:
            slices[field.name] = slice(start, start + prod(field.shape))
            start += prod(field.shape)
        return slices


def find_input_fields(data: object) -> InputFields | None:
    """Return the names, shapes and dtypes of a dataset's inputs if they are a dict of arrays, and otherwise None."""
    fields = getattr(data, "input_fields", None)
    return fields if isinstance(fields, InputFields) else None
