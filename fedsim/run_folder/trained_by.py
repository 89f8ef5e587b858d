"""Which release trained which rounds of a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from fedsim.core.releases import THIS_RELEASE


@dataclass(frozen=True)
class TrainedBy:
    """A release that trained a run from `first_round` until the next one took over."""

    release: str
    first_round: int


def continue_after(history: Sequence[TrainedBy], round: int) -> tuple[TrainedBy, ...]:
    """Return the history of a run whose rounds after this one are trained by this release."""
    kept = tuple(part for part in history if part.first_round <= round)
    if kept and kept[-1].release == THIS_RELEASE:
        return kept
    return (*kept, TrainedBy(THIS_RELEASE, round + 1))


def describe_releases(history: Sequence[TrainedBy]) -> str:
    """Return a line for the user.

    >>> describe_releases([TrainedBy("0.3", 1), TrainedBy("0.13", 5)])
    'fedsim 0.3 trained rounds 1 to 4; fedsim 0.13 continues from round 5 by its own rules'
    """
    *earlier, last = history
    parts = [
        f"fedsim {part.release} trained rounds {part.first_round} to {following.first_round - 1}"
        for part, following in zip(earlier, history[1:], strict=True)
    ]
    return "; ".join([*parts, f"fedsim {last.release} continues from round {last.first_round} by its own rules"])
