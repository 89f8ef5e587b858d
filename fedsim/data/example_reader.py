"""The interface of what reads the examples of a lazy dataset."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any, Protocol

import numpy.typing as npt


class ExampleReader(Protocol):
    """The interface for reading one example at a time from disk. Readers are pickled and sent to the workers."""

    @property
    def uses_global_generators(self) -> bool:
        """Whether reading runs user code that may use the global random generators of Python, NumPy or PyTorch."""

    @property
    def augments(self) -> bool:
        """Whether the reader itself transforms training examples at random."""

    def batch_reading_context(self) -> AbstractContextManager[Any]:
        """Return a context manager that is entered while the examples of one batch are read from disk.

        A reader can use it to save and restore the global random generators once per batch.
        """

    def read(self, row: int, key: int, *, training: bool) -> npt.NDArray[Any]:
        """Return the features of example number `row`, or raise `ExampleError`. `key` seeds any random transforms."""

    def describe_example_location(self, row: int) -> str:
        """Return text that tells the user which example failed, such as `data.path` and an image's file name."""
