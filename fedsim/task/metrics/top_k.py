"""Top-k accuracy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge, Le

from fedsim.task.loss import Answer
from fedsim.task.metric import MeanMetric, Measured, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class TopK(MeanMetric):
    """The fraction of labels among the k highest-scoring classes; `top_5` is short for `{kind: top_k, k: 5}`.

    Ties go to the class with the lower index.
    """

    kind: Literal["top_k"] = "top_k"
    k: Annotated[int, Ge(1), Le(999_999)] = 5
    """The number of highest-scoring classes that count as a hit."""
    meaning: ClassVar[str] = "share of the held-out split whose label is among the k classes with the highest scores"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    most: ClassVar[float] = 1.0
    of: ClassVar[tuple[Answer, ...]] = ("classes",)

    @property
    def name(self) -> str:
        """Return top_<k>."""
        return f"top_{self.k}"

    @property
    def told(self) -> str:
        """The one-line description, with the value of k."""
        return self.meaning.replace("the k classes", f"the {self.k} classes")

    def measure(self, output: Tensor, y: Tensor) -> Measured:
        """Return the number of hits and the number of labels."""
        import torch

        own = output.gather(1, y[:, None])
        later = torch.arange(output.shape[1], device=y.device) > y[:, None]
        # counts worse classes, so that a NaN score is never a hit
        worse = ((output < own) | ((output == own) & later)).sum(1)
        return to_float_arrays((output.shape[1] - worse <= self.k).sum(), len(y))
