"""The metric `perplexity`, for language models."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Perplexity(TaskMetric):
    """Perplexity: the exponential of the mean cross-entropy per token."""

    kind: Literal["perplexity"] = "perplexity"
    meaning: ClassVar[str] = "perplexity of the global model on the held-out split: exp of a token's mean cross-entropy"
    better: ClassVar[Literal["higher", "lower"]] = "lower"
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes",)

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's summed token cross-entropy and its number of tokens, from which perplexity is computed."""
        from torch.nn.functional import cross_entropy

        return to_float_arrays(cross_entropy(output, y, reduction="none").double().sum(), len(y))

    def value(self, totals: BatchStatistics) -> float:
        """Return the perplexity, exp(mean cross-entropy per token), or infinity if it overflows."""
        total, count = totals
        with np.errstate(over="ignore"):
            return float(np.exp(total / count))
