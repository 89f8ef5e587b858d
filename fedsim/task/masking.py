"""Token targets of -100, which count in no loss and no metric, and outputs that are shorter than their targets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.core.input_fields import IGNORE_INDEX

if TYPE_CHECKING:
    from torch import Tensor


def holds_tokens(y: Tensor) -> bool:
    """Return whether targets (B, ...) are sequences of integers, which may be masked."""
    return y.ndim > 1 and not y.is_floating_point()


def cut_padding(output: Tensor, y: Tensor) -> Tensor:
    """Return token targets (B, T) without the positions that the outputs (B, L, V) lack, if all of those are masked.

    A model's inputs are cut to the longest row of the batch, so L may be less than T.
    """
    shorter = holds_tokens(y) and output.ndim == y.ndim + 1 and output.shape[1] < y.shape[1]
    return y[:, : output.shape[1]] if shorter and bool((y[:, output.shape[1] :] == IGNORE_INDEX).all()) else y


def share_unmasked(y: Tensor) -> Tensor:
    """Return the share (B,) of each example's targets (B, ...) that are not masked."""
    counts = (y != IGNORE_INDEX).reshape(len(y), -1).sum(1)
    return counts / y.shape[1:].numel()


def select_unmasked(output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return the scores (n, V) and the tokens (n,) of the targets (B, T) that are not masked."""
    scores, tokens = output.flatten(0, -2), cut_padding(output, y).flatten()
    kept = tokens != IGNORE_INDEX
    return (scores, tokens) if bool(kept.all()) else (scores[kept], tokens[kept])
