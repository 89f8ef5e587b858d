"""The metric `top_k`: top-k accuracy for classification."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge, Le

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, MeanMetric, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class TopK(MeanMetric):
    """Top-k accuracy: the fraction of examples whose true label is among the k highest-scoring classes.

    In a scenario, `top_5` is short for `{kind: top_k, k: 5}`.

    Ties go to the class with the lower index.
    """

    kind: Literal["top_k"] = "top_k"
    k: Annotated[int, Ge(1), Le(999_999)] = 5
    """The number of highest-scoring classes that count as a hit."""
    meaning: ClassVar[str] = "share of the held-out split whose label is among the k classes with the highest scores"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes",)

    @property
    def name(self) -> str:
        """The metric's name with the value of k, such as `top_5`."""
        return f"top_{self.k}"

    @property
    def formatted_description(self) -> str:
        """A one-line description of top-k accuracy that includes the value of k."""
        return self.meaning.replace("the k classes", f"the {self.k} classes")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return the number of examples whose label is among the k highest scores, and the number of examples."""
        import torch

        label_score = output.gather(1, y[:, None])
        later = torch.arange(output.shape[1], device=y.device) > y[:, None]
        # Count the classes with lower scores, so that a NaN score is never a hit.
        worse = ((output < label_score) | ((output == label_score) & later)).sum(1)
        return to_float_arrays((output.shape[1] - worse <= self.k).sum(), len(y))
