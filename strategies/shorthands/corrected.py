"""Base class for FedAvg with a correction: `{name: scaffold}` means `{name: fedavg, correction: {name: scaffold}}`."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass

from fedsim.core import Correction
from fedsim.strategies.shorthands.base import Shorthand


@dataclass(frozen=True, kw_only=True)
class CorrectedFedAvg(Shorthand):
    """FedAvg over the participants, with a built-in correction."""

    @abstractmethod
    def corrected_by(self) -> Correction:
        """Return the correction, built from this strategy's options."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Reject a second correction."""
        if self.correction is not None:
            yield (
                "correction",
                "this strategy is already fedavg with a correction; to use another correction, set name: fedavg",
            )
