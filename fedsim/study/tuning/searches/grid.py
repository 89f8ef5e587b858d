"""Tuning without a budget: try exactly the listed values."""

from __future__ import annotations

from dataclasses import replace

from fedsim.study.tuning.searches.search import Conclusion, Search
from fedsim.study.tuning.searches.space import Point, Scale, Scores, Space


class Grid(Search):
    """The fixed grid."""

    def propose(self, space: Space, scores: Scores, budget: int, scale: Scale) -> list[Point]:
        return [] if scores else space.grid

    def conclude(self, space: Space, scores: Scores, scale: Scale) -> Conclusion:
        # The grid has the spacing that the user asked for.
        return replace(super().conclude(space, scores, scale), untried=())
