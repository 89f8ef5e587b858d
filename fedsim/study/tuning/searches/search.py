"""The interface of a search. `tune.search: NAME` is the class `Name` in the file `NAME.py` beside this one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from importlib import import_module
from math import isfinite
from typing import Protocol

import numpy as np

from fedsim.analysis.results.tuning_margin import estimate_margin
from fedsim.study.tuning.searches.marks import find_edge_axes, find_open_axes, find_untried_steps
from fedsim.study.tuning.searches.space import Point, Scale, Scores, Space, rank_points
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions

DEFAULT = "careful"
GRID = "grid"


@dataclass(frozen=True)
class Conclusion:
    """A search's choice, with the marks that `marks.py` defines."""

    choice: Point
    open_axes: Sequence[int]
    edge_axes: Sequence[int]
    untried: Sequence[tuple[int, float]] = ()
    ending: str = ""
    """Why a search ended, if it aims at a margin."""


class Search(Protocol):
    """A pure function of the scores so far. It therefore replays from stored runs, however they were executed."""

    late_evaluations: int = 1
    """The most evaluations from the second half of a trial that are averaged into its score."""

    @property
    def name(self) -> str:
        """The name in scenarios and in the records of cards."""
        return type(self).__name__.lower()

    def score(self, late: Sequence[float], scale: Scale) -> float:
        """Return a run's score, given its late evaluations."""
        return float(np.mean(late))

    def propose(self, space: Space, scores: Scores, budget: int, scale: Scale) -> list[Point]:
        """Return the points to train next, each on the first seed that it has not had. None are left at the end."""

    def conclude(self, space: Space, scores: Scores, scale: Scale) -> Conclusion:
        """Choose a point. By default, that is the best of those with the most seeds."""
        return self.mark(space, scores, rank_points(scores)[0])

    def measure_margin(self, space: Space, scores: Scores, choice: Point, scale: Scale) -> float | None:
        """Return the choice's tuning margin, or None if it is unknown."""
        return estimate_margin(scores, choice, space.list_near, scale.perfect)

    @staticmethod
    def mark(space: Space, scores: Scores, choice: Point) -> Conclusion:
        """Return a choice with its marks."""
        edge_axes = sorted(find_edge_axes(space, scores, choice))
        open_axes = sorted({*edge_axes, *find_open_axes(space, scores, choice)})
        is_bracketed = not open_axes and all(map(isfinite, scores[choice]))
        untried = find_untried_steps(space, scores, choice) if is_bracketed else ()
        return Conclusion(choice, open_axes, edge_axes, untried)


def choose_search(request: HyperparameterTuningOptions) -> Search:
    """Return the search that a request names, or else the default."""
    return load_search(GRID if request.budget is None else request.search or DEFAULT)


def load_search(name: str) -> Search:
    """Return the search of this name."""
    search: Search = getattr(import_module(f"{__package__}.{name}"), name.capitalize())()
    return search
