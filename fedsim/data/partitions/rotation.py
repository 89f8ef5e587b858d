"""The partition `rotation`, which turns each client's images."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
from annotated_types import MinLen

from fedsim.data.partitions.division import Division, Pool
from fedsim.data.partitions.nested import NestedPartition


@dataclass(frozen=True, kw_only=True)
class Rotation(NestedPartition):
    """Feature shift: of N clients, client i sees its images turned by the angle at index floor(i len(angles) / N).

    A client's local test set has its angle. The global test set takes the angles in turn, and `domain_accuracy.90` is
    the accuracy on those of its images that are turned by 90 degrees. Masks and maps turn with their images.
    """

    kind: Literal["rotation"] = "rotation"
    angles: Annotated[tuple[int, ...], MinLen(1)] = (0, 90, 180, 270)
    """Counterclockwise angles in degrees, which must be multiples of 90. Repeat one to give it more clients."""

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Divide the examples, and turn them."""
        division = self.of.divide(pool, clients, seed)
        quarters = [angle // 90 % 4 for angle in self.angles]
        turns = division.spread(np.array(quarters)[np.arange(clients) * len(quarters) // clients])
        if division.turns is not None:
            turns = (turns + division.turns) % 4
        test_turns = tuple((inner + outer) % 4 for inner in division.test_turns for outer in quarters)
        return replace(division, turns=turns, test_turns=test_turns)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for an angle that is no multiple of 90."""
        if wrong := [angle for angle in self.angles if angle % 90]:
            yield "angles", f"must be multiples of 90, got {wrong[0]}"
