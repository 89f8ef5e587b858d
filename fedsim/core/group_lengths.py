"""Groups of clients that train for their own number of epochs or steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.core.local_training import LocalTrainingConfig
from fedsim.core.personalization import override_epochs_or_steps


def split_by_length(work: LocalTrainingConfig, clients: Ids) -> Iterator[tuple[LocalTrainingConfig, Ids]]:
    """Yield the settings of each group among `clients`, and the positions of its clients."""
    assert work.group_lengths is not None
    labels = work.group_lengths.labels[clients]
    common = replace(work, group_lengths=None)
    for group, length in enumerate(work.group_lengths.lengths):
        if len(rows := np.flatnonzero(labels == group)):
            yield override_epochs_or_steps(common, *length), rows


def count_by_group(
    count: Callable[[LocalTrainingConfig, Ids], Ids], work: LocalTrainingConfig, sizes: Ids, clients: Ids | None = None
) -> Ids:
    """Return `count(settings, sizes)` with each client's own settings. `sizes` are those of `clients`, or of all."""
    if work.group_lengths is None:
        return count(work, sizes)
    counts = np.zeros(len(sizes), np.int64)
    for own, rows in split_by_length(work, np.arange(len(sizes)) if clients is None else clients):
        counts[rows] = count(own, sizes[rows])
    return counts


def count_planned_steps(work: LocalTrainingConfig, sizes: Ids, clients: Ids | None = None) -> Ids:
    """Return the local steps that each client takes if it has the time."""
    return count_by_group(type(work).count_steps, work, sizes, clients)
