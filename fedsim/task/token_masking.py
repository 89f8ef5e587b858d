"""Helpers for masked token targets. A target of -100, such as padding, is ignored by all losses and metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.core.model_input_fields import IGNORE_INDEX

if TYPE_CHECKING:
    from torch import Tensor


def are_targets_token_sequences(y: Tensor) -> bool:
    """Return whether a batch of targets consists of integer sequences, such as token ids."""
    return y.ndim > 1 and not y.is_floating_point()


def trim_target_padding(output: Tensor, y: Tensor) -> Tensor:
    """Trim trailing padding from token targets, so that they are as long as the model's output sequences.

    The outputs can be shorter than the targets, because fedsim trims each batch of inputs to its longest sequence. If
    trimming would remove a target that is not padding, the targets are returned unchanged.
    """
    if y.ndim > 2 and output.shape[2:] == y.shape[1:]:
        # These are masks, and axis 1 of the outputs holds the classes.
        return y
    shorter = are_targets_token_sequences(y) and output.ndim == y.ndim + 1 and output.shape[1] < y.shape[1]
    return y[:, : output.shape[1]] if shorter and bool((y[:, output.shape[1] :] == IGNORE_INDEX).all()) else y


def compute_unmasked_token_fraction(y: Tensor) -> Tensor:
    """Return, for each example in a batch, the fraction of its targets that are not masked with -100."""
    counts = (y != IGNORE_INDEX).reshape(len(y), -1).sum(1)
    return counts / y.shape[1:].numel()


def select_unmasked_tokens(output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Flatten a batch of sequences, and return the logits and targets of the tokens that are not masked with -100."""
    scores = output.flatten(0, -2)
    tokens = trim_target_padding(output, y).flatten()
    is_unmasked = tokens != IGNORE_INDEX
    return (scores, tokens) if bool(is_unmasked.all()) else (scores[is_unmasked], tokens[is_unmasked])
