"""The keys `data.split_by` and `data.gap`: hold out the end of each recording instead of random examples.

A recording is a client's examples, in the order in which they are stored. If a partition deals the examples out, all
clients share one recording, or one for each domain. Otherwise one client would train on another's test period.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.rng import Mask
from fedsim.data.partitions.assignment import Ints
from fedsim.data.partitions.config import Partition
from fedsim.data.partitions.indices import find_indices

log = logging.getLogger(__name__)

SplitBy = Literal["random", "time"] | None

_MAX_CLASS_SHIFT = 0.2
"""The total variation distance between the training and the held-out classes that is tolerated beyond chance."""


class LeakError(ScenarioError):
    """A run would be scored on what its model has seen."""


@dataclass(frozen=True)
class TimeSplit:
    """The number of unused examples before a held-out part, and each example's recording unless that is its client."""

    gap: int = 0
    recordings: Ints | None = None

    def hold_out(self, examples: Ints, owners: Ints, fraction: float, key: str) -> tuple[Mask, Mask]:
        """Return which of these examples train, and which are held out. `owners` are their clients.

        >>> [mask.astype(int).tolist() for mask in TimeSplit(1).hold_out(np.arange(5), np.zeros(5, int), 0.4, "")]
        [[1, 1, 0, 0, 0], [0, 0, 0, 1, 1]]
        """
        recordings = owners if self.recordings is None else self.recordings[examples]
        counts = np.bincount(recordings)
        sizes = np.floor(counts * fraction + 1e-9).astype(np.int64)
        is_short = (sizes > 0) & (counts - sizes <= self.gap)
        sizes[is_short] = 0
        if is_short.any():
            short = ", ".join(map(str, np.flatnonzero(is_short)[:12]))
            who = f"the clients numbered {short}" if self.recordings is None else "a recording"
            problem = f"{self.gap} and {key} would leave {who} no training example"
            if not sizes.any():
                raise ScenarioError(f"data.gap: {problem}; lower one of them")
            log.warning("data.gap: warning: %s, so nothing is held out there", problem)
        if not sizes.any():
            raise ScenarioError(
                f"{key}: {fraction:g} of at most {counts.max()} examples rounds down to none; give a larger fraction"
            )
        from_end = np.empty(len(examples), np.int64)
        from_end[np.lexsort((examples, recordings))] = np.repeat(np.cumsum(counts), counts) - np.arange(len(examples))
        is_train = from_end > np.where(sizes > 0, sizes + self.gap, 0)[recordings]
        untrained = np.setdiff1d(owners, owners[is_train])
        if len(untrained):
            client = untrained[0]
            raise ScenarioError(
                f"{key}: all examples of client {client} lie at the end of the recording, which is held out; give a "
                "smaller fraction, or choose another partition"
            )
        return is_train, from_end <= sizes[recordings]


def compare_held_out_labels(y: Any, rows: Ints, held_out: Any, num_classes: int) -> str | None:
    """Say how the held-out labels differ from the training labels `y[rows]`, if by much. Only single labels count.

    >>> compare_held_out_labels(np.arange(100) % 2, np.arange(100), np.zeros(50, int), 2)
    'one class has 50% of the training labels and 100% of the held-out ones'
    """
    if not isinstance(y, np.ndarray) or y.ndim != 1:
        return None
    train = y[rows]
    if not num_classes:
        shift = abs(held_out.mean(dtype=np.float64) - train.mean(dtype=np.float64)) / (train.std() or np.inf)
        if shift > 1 + 2 / np.sqrt(len(held_out)):
            return (
                f"the mean of the held-out labels lies {shift:.1f} standard deviations from that of the training ones"
            )
        return None
    before, after = (np.bincount(part[part >= 0], minlength=num_classes) / len(part) for part in (train, held_out))
    chance = np.sqrt(num_classes / len(held_out)) / 2
    if np.abs(after - before).sum() / 2 <= _MAX_CLASS_SHIFT + chance:
        return None
    worst = np.abs(after - before).argmax()
    return f"one class has {before[worst]:.0%} of the training labels and {after[worst]:.0%} of the held-out ones"


def find_split_problems(split_by: SplitBy, gap: int | None, partition: Partition) -> Iterator[tuple[str, str]]:
    """Yield (key under `data`, error message) for settings that contradict each other."""
    if gap and split_by != "time":
        yield "gap", "applies only to a split by time; set `split_by: time`, or remove this key"
    if split_by == "time" and find_indices(partition) is not None:
        yield "partition", "a split file does not say which examples form a recording; give client IDs to split by time"
