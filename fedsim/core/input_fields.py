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
    """The named arrays of a model's dict input, in the order in which they are packed into one row per example.

    Attributes
    ----------
    padded : whether some sequences end in padding that no target needs. A batch is then cut to its longest row.

    Examples
    --------
    >>> ids, mask = InputField("input_ids", (3,), "int64"), InputField("attention_mask", (3,), "int64")
    >>> InputFields((ids, mask)).columns
    {'input_ids': slice(0, 3, None), 'attention_mask': slice(3, 6, None)}
    """

    fields: tuple[InputField, ...]
    padded: bool = False

    @property
    def columns(self) -> dict[str, slice]:
        """For a model with dict inputs, the columns of each array, such as `input_ids`, in an example's flat row.

        The arrays of one example are flattened and concatenated for storage. The result maps each name to its slice.
        """
        slices, start = {}, 0
        for field in self.fields:
            slices[field.name] = slice(start, start + prod(field.shape))
            start += prod(field.shape)
        return slices


def find_input_fields(data: object) -> InputFields | None:
    """Return the names, shapes and dtypes of a dataset's inputs if they are a dict of arrays, and otherwise None."""
    fields = getattr(data, "input_fields", None)
    return fields if isinstance(fields, InputFields) else None
