"""Turn each client's text into examples for next-token prediction."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.data.partitioned import Partitioned, build_partitioned

Ints = npt.NDArray[np.int64]


@dataclass(frozen=True)
class OverlappingWindows(Partitioned):
    """Client data of overlapping windows, in the order of each client's text.

    Attributes
    ----------
    overlap : the number of preceding windows with which a window shares targets.
    """

    overlap: int = 0


@dataclass(frozen=True)
class Windows:
    """How a client's tokens are cut into examples.

    Attributes
    ----------
    window : T, the number of tokens in an example.
    stride : the distance between the starts of two windows.
    test_fraction : the share at the end of each client's tokens that is held out. No window crosses the cut.
    """

    window: int
    stride: int
    test_fraction: float

    def cut(self, parts: Sequence[Ints], size: int, source: str) -> Partitioned:
        """Return the windows of each client's tokens. `size` is the vocabulary size; errors name the `source`.

        Raises
        ------
        ScenarioError : a client has no training window, or there is no test window.
        """
        kept, held = zip(
            *(self._train_and_test(part, number, source) for number, part in enumerate(parts)), strict=True
        )
        if not sum(map(len, held)):
            raise ScenarioError(
                f"data.test_fraction: {self.test_fraction} of each client's part is too short for a window of "
                f"{self.window} tokens plus the next token; raise test_fraction, or shorten data.window"
            )
        owners = np.repeat(np.arange(len(kept)), [len(windows) for windows in kept])
        (x, y), test = _split_inputs_and_targets(np.concatenate(kept)), _split_inputs_and_targets(np.concatenate(held))
        data, overlap = build_partitioned(x, y, owners, len(kept), size, test=test), (self.window - 1) // self.stride
        return OverlappingWindows(**vars(data), overlap=overlap) if overlap else data

    def _train_and_test(self, part: Ints, number: int, source: str) -> tuple[Ints, Ints]:
        """Return one client's training and test windows, each with the following token: (n, T + 1)."""
        train = len(part) - int(len(part) * self.test_fraction)
        kept, held = self._cut_windows(part[:train]), self._cut_windows(part[train:])
        if not len(kept):
            raise ScenarioError(
                f"data.window: client {number} has {len(part)} tokens of {source}, {train} of them to train on, but a "
                f"window of {self.window} needs {self.window + 1}; shorten the window"
            )
        return kept, held

    def _cut_windows(self, tokens: Ints) -> Ints:
        if len(tokens) <= self.window:
            return np.zeros((0, self.window + 1), np.int64)
        return np.lib.stride_tricks.sliding_window_view(tokens, self.window + 1)[:: self.stride]


def encode_characters(texts: Sequence[str]) -> tuple[list[Ints], int]:
    """Return each text as token ids, and the vocabulary size. Characters are numbered in sorted order.

    >>> [part.tolist() for part in encode_characters(["ca", "b"])[0]]
    [[2, 0], [1]]
    """
    codes = [np.frombuffer(text.encode("utf-32-le"), np.uint32) for text in texts]
    alphabet = np.unique(np.concatenate(codes))
    return [np.searchsorted(alphabet, part).astype(np.int64) for part in codes], len(alphabet)


def _split_inputs_and_targets(windows: Ints) -> tuple[Ints, Ints]:
    """Return windows without their last token, and without their first."""
    # Copy, because the windows are overlapping views.
    return np.ascontiguousarray(windows[:, :-1]), np.ascontiguousarray(windows[:, 1:])
