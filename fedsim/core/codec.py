"""The interface for compressing client updates."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from math import floor
from typing import Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

Row = npt.NDArray[Any]
"""A (d,) vector. Runs use float32, but a codec preserves the precision of its input."""

# Bytes per transmitted float32 value and per uint32 index.
VALUE_BYTES = 4
INDEX_BYTES = 4


@dataclass(frozen=True, kw_only=True)
class Codec(ABC):
    """Base class of codecs, the methods that compress the vectors that clients upload.

    A subclass is a frozen dataclass that implements `compress` and `count_bytes`. A built-in codec also has a field
    `codec`, its name in a scenario.

    Examples
    --------
    >>> class Half(Codec):
    ...     def compress(self, vector, chance):
    ...         return vector.astype(np.float16).astype(vector.dtype)
    ...
    ...     def count_bytes(self, size):
    ...         return 2 * size
    >>> Half().compress(np.array([0.1]), np.random.default_rng(0)).tolist()
    [0.0999755859375]
    """

    feedback: Literal["none", "ef14", "ef21"] = "none"
    """Error feedback. `none` discards the compression error. `ef14` adds it to the client's next update (Seide et al.
    2014). `ef21` compresses the difference from the client's stored update h_i (Richtarik et al. 2021); a client's
    first update is then sent uncompressed.
    """
    weights: Literal["smoothness"] | tuple[float, ...] | None = None
    """Client weights w_i for EF21-W, in which client i compresses a_i/w_i times its difference. Give one positive
    number per client (only the ratios matter), or `smoothness` for the smoothness constant L_i of each client's
    objective, which is available for quadratic data and linear models.
    """

    unbiased: ClassVar[bool] = False
    """Whether the decoded vector equals the input in expectation."""

    @abstractmethod
    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Compress and decompress a vector.

        Parameters
        ----------
        vector : (d,) the vector that the client sends.
        generator : a random generator that is specific to the seed, round, client and vector.

        Returns
        -------
        The (d,) vector that the server receives.
        """
        raise NotImplementedError

    @abstractmethod
    def count_bytes(self, size: int) -> int:
        """Return the compressed size in bytes of a vector with `size` entries."""
        raise NotImplementedError

    def is_lossless(self, size: int) -> bool:
        """Return whether compression is lossless for vectors with `size` entries."""
        return False

    def get_variance_bound(self, size: int) -> float | None:
        """Return a bound omega on the compression error of this codec C, or None if no bound is known.

        The bound satisfies E ||C(x) - x||^2 <= omega ||x||^2. An unbiased codec must provide it to be used with error
        feedback.
        """
        return None

    def get_contraction_factor(self, size: int) -> float | None:
        """Return the contraction factor delta in (0, 1] of this codec C, or None if it has none.

        It satisfies E ||C(x) - x||^2 <= (1 - delta) ||x||^2.
        """
        return None

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each invalid or conflicting option of this codec."""
        if self.weights is not None and self.feedback != "ef21":
            yield "weights", "is only used with feedback: ef21 (EF21-W); set feedback: ef21, or remove this key"
        if isinstance(self.weights, tuple) and not all(0 < weight < float("inf") for weight in self.weights):
            yield "weights", "every client weight must be positive and finite"

    def find_length_problem(self, size: int) -> str | None:
        """Return an error message if this codec cannot compress a vector with `size` entries, and otherwise None.

        The message has the form `<option name>: <what is wrong>`.
        """
        return None


def count_entries_after_sparsifying(k: float, size: int) -> int:
    """Return how many of a vector's `size` entries a sparsifier such as top-k keeps.

    An int `k` is a count, and a float is a fraction.

    >>> count_entries_after_sparsifying(3, 10)
    3
    >>> count_entries_after_sparsifying(0.25, 10)
    3
    >>> count_entries_after_sparsifying(1.0, 10)
    10
    >>> count_entries_after_sparsifying(0.001, 10)
    1
    """
    return k if isinstance(k, int) else max(1, floor(k * size + 0.5))  # `round` would round halves to even


def check_top_k_fits_vector(k: float, size: int) -> str | None:
    """Return an error message if `k`, the number of entries that a sparsifier keeps, exceeds the vector's length.

    Return None if `k` is valid.
    """
    return f"k: must be at most the vector's length, {size}, got {k}" if isinstance(k, int) and k > size else None
