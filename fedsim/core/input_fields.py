"""Inputs that are a dict of arrays, such as a tokenizer's output.

The arrays of an example are stored side by side in one row, so that partitions, batches and hosts handle a single
array. The row is split again when it reaches the model (`fedsim.models.modules.calling`).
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
    """One array of the dict: its name, the shape of one example, and the dtype that the model receives."""

    name: str
    shape: tuple[int, ...]
    dtype: Literal["int64", "float32", "bool"]


@dataclass(frozen=True)
class InputFields:
    """The arrays that make up a row of inputs, in order.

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
        """The columns of each array in a row, by name."""
        found, start = {}, 0
        for field in self.fields:
            found[field.name] = slice(start, start + prod(field.shape))
            start += prod(field.shape)
        return found


def find_fields(data: object) -> InputFields | None:
    """Return the fields of a dataset whose inputs are a dict of arrays, and None for any other dataset."""
    found = getattr(data, "input_fields", None)
    return found if isinstance(found, InputFields) else None
