"""Select the clients that were selected longest ago. Those that were never selected come first.

This needs no messages and no p_i, and favors rare clients. With everybody available, it is round robin.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.participation.selector import Selector


@dataclass(frozen=True, kw_only=True)
class Oldest(Selector):
    """Select the available clients that were selected longest ago."""

    privacy_kinds = ("dp_sgd", "local", "central")
    is_adaptive: ClassVar[bool] = False
    paper_name: ClassVar[str] = "Oldest first"

    how: Literal["oldest"] = "oldest"

    def start(self, num_clients: int) -> Ids:
        """Return the round in which each client was last selected; 0 means never."""
        return np.zeros(num_clients, np.int64)

    def select(self, state: Ids, round: SelectionRound) -> Ids:
        return round.take_highest(round.available, -state[round.available], round.size)

    def observe(self, state: Ids, round: SelectionRound, feedback: Feedback) -> Ids:
        last_selected = state.copy()
        last_selected[feedback.selected] = round.number
        return last_selected
