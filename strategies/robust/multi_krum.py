"""Multi-Krum: the mean of the `keep` rows with the best Krum scores. It needs n > 2f + 2.

Blanchard et al., "Machine learning with adversaries: Byzantine tolerant gradient descent", NeurIPS 2017.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.core.row_blocks import RowMatrix
from fedsim.strategies.robust.base import Aggregate, AggregationContext, RobustRule
from fedsim.strategies.robust.krum import average_best_rows


@dataclass(frozen=True, kw_only=True)
class MultiKrum(RobustRule):
    """Average the rows with the best Krum scores (Blanchard et al. 2017)."""

    paper_name: ClassVar[str] = "Multi-Krum"
    uses_f: ClassVar[bool] = True
    privacy_kinds = ("dp_sgd", "local")

    name: Literal["multi_krum"] = "multi_krum"
    keep: Annotated[int, Ge(1)] | None = None
    """The number of rows to average. The default is n - f. A round with fewer rows is skipped."""

    @property
    def averages_without_f(self) -> bool:  # type: ignore[override]  # It depends on an option.
        return self.keep is None

    def count_required_rows(self, f: int) -> int:
        """Return 2f + 3, or `keep` if that is more."""
        return max(2 * f + 3, self.keep or 0)

    def aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate:
        """Return the mean of the best rows."""
        return average_best_rows(rows, context.f, self.keep or len(rows) - context.f)
