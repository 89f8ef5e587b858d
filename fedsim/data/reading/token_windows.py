"""Turn each client's text into examples for next-token prediction."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core import Examples, ScenarioError
from fedsim.core.rng import Mask
from fedsim.data.partitioned import Partitioned, assign_test_examples, build_partitioned_dataset
from fedsim.data.window_array import WindowArray

log = logging.getLogger(__name__)

Ints = npt.NDArray[np.int64]
TokenTargets = Literal["all", "last"]
Alphabet = Literal["leaf"] | None
LEAF_ALPHABET = "".join(sorted(ascii_lowercase + ascii_uppercase + digits + "\n !\"&'(),-.:;>?[]}"))
"""The 80 characters of LEAF's Shakespeare, in the order of their token ids."""


@dataclass(frozen=True)
class OverlappingTokenWindowData(Partitioned):
    """Client data for next-token prediction whose examples overlap, because the stride is shorter than the window.

    Attributes
    ----------
    overlap : how many earlier examples (windows) have target tokens in common with each example.
    """

    overlap: int = 0


@dataclass(frozen=True)
class TokenWindowSplitter:
    """Splits each client's token sequence into fixed-length examples (windows) for next-token prediction.

    Attributes
    ----------
    window : the number of tokens in an example.
    stride : the distance between the starts of two windows.
    test_fraction : the share at the end of each client's tokens that is held out. No window spans both parts.
    targets : whether each position has a target, or only the last.
    """

    window: int
    stride: int
    test_fraction: float
    targets: TokenTargets = "all"

    def build_client_data(self, parts: Sequence[Ints], size: int, source: str) -> Partitioned:
        """Split each client's tokens into training and test windows, and return them as client data.

        `size` is the vocabulary size, and `source` names the text in error messages.

        Raises
        ------
        ScenarioError : a client has no training window, or there is no test window.
        """
        starts = []
        first = 0
        for number, part in enumerate(parts):
            train = len(part) - int(len(part) * self.test_fraction)
            if train <= self.window:
                raise ScenarioError(
                    f"data.window: client {number} has only {train} training tokens ({len(part)} in total) in "
                    f"{source}, but a window of {self.window} needs {self.window + 1}; shorten the window"
                )
            starts.append(first + np.arange(0, train - self.window, self.stride))
            starts.append(first + np.arange(train, len(part) - self.window, self.stride))
            first += len(part)
        owners, is_test = np.divmod(np.repeat(np.arange(len(starts)), list(map(len, starts))), 2)
        if not is_test.any():
            raise ScenarioError(
                f"data.test_fraction: {self.test_fraction} of each client's text is too short for a window of "
                f"{self.window} tokens plus the next token; raise test_fraction, or shorten data.window"
            )
        return self.gather_windows(np.concatenate(parts), np.concatenate(starts), owners, is_test == 0, size)

    def gather_windows(
        self, tokens: npt.NDArray[Any], starts: Ints, owners: Ints, is_train: Mask, size: int
    ) -> Partitioned:
        """Return client data of the windows that begin at `starts`."""
        windows: Any = WindowArray(tokens, self.window, np.dtype(np.int64))
        train = starts[is_train]
        test = starts[~is_train]
        clients = int(owners.max()) + 1
        if self.targets == "all":
            x = windows[train]
            y = windows[train + 1]
            data = build_partitioned_dataset(
                x, y, owners[is_train], clients, size, test=(windows[test], windows[test + 1])
            )
        else:
            # This task is usually posed at a stride of 1, where copies would take `window` times the memory.
            y, y_test = (tokens[part + self.window].astype(np.int64) for part in (train, test))
            data = build_partitioned_dataset(train, y, owners[is_train], clients, size, test=(test, y_test))
            x_test = replace(windows, starts=test, borrows_rows=True)
            data = replace(data, x=replace(windows, starts=train), test=Examples(x_test, y_test))
        data = assign_test_examples(data, owners[~is_train])
        overlap = (self.window - 1) // self.stride
        return OverlappingTokenWindowData(**vars(data), overlap=overlap) if overlap else data


def encode_characters(texts: Sequence[str], fixed: Alphabet = None) -> tuple[list[Ints], int]:
    """Return each text as token ids, and the vocabulary size. Characters are numbered in sorted order.

    >>> [part.tolist() for part in encode_characters(["ca", "b"])[0]]
    [[2, 0], [1]]
    """
    if fixed == "leaf":
        return [encode_leaf_characters(text).astype(np.int64) for text in texts], len(LEAF_ALPHABET)
    codes = [np.frombuffer(text.encode("utf-32-le"), np.uint32) for text in texts]
    alphabet = np.unique(np.concatenate(codes))
    return [np.searchsorted(alphabet, part).astype(np.int64) for part in codes], len(alphabet)


def encode_leaf_characters(text: str) -> npt.NDArray[np.uint8]:
    """Return LEAF's token ids. A character outside its alphabet becomes a space.

    >>> encode_leaf_characters("A}é ").tolist()
    [25, 79, 1, 1]
    """
    ids = np.full(128, LEAF_ALPHABET.index(" "), np.uint8)
    ids[list(LEAF_ALPHABET.encode())] = np.arange(len(LEAF_ALPHABET))
    return ids.take(np.frombuffer(text.encode("utf-32-le", "surrogatepass"), np.uint32), mode="clip")


def warn_about_unknown_characters(texts: Sequence[str], key: str) -> None:
    """Name the characters that LEAF's alphabet lacks."""
    known = dict.fromkeys(LEAF_ALPHABET.encode())
    if unknown := "".join(text.translate(known) for text in texts):
        examples = "".join(sorted(set(unknown))[:12])
        message = "data.%s: warning: %d characters, such as %r, are not in LEAF's alphabet, and are read as spaces"
        log.warning(message, key, len(unknown), examples)
