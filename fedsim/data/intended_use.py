"""What a scenario's other sections mean for its data.

A dataset's `load` is public and takes only a seed and a folder, so these facts reach the readers as a context.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask
from fedsim.data.class_names import ClassName
from fedsim.data.partitioned import Partitioned


@dataclass(frozen=True)
class IntendedUse:
    """How a run uses its data.

    Attributes
    ----------
    ignores_targets : whether `task.ignore_index` is set.
    mark_held_out : marks the clients of `evaluate.held_out`, given the number of all clients.
    positive : the class in `task.positive`.
    earlier_ids : by column, the IDs in the order in which the initial weights embed them.
    """

    ignores_targets: bool = False
    mark_held_out: Callable[[int], Mask] | None = None
    positive: ClassName | None = None
    earlier_ids: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


_use: ContextVar[IntendedUse | None] = ContextVar("intended use", default=None)


@contextmanager
def reading_for(use: IntendedUse) -> Iterator[None]:
    """Read and check data for this use."""
    token = _use.set(use)
    try:
        yield
    finally:
        _use.reset(token)


def allows_unknown_targets() -> bool:
    """Return whether a row may train on some of its labels."""
    return (_use.get() or IntendedUse()).ignores_targets


def get_positive() -> ClassName | None:
    """Return the class that must be the second of two."""
    return (_use.get() or IntendedUse()).positive


def get_earlier_ids() -> Mapping[str, tuple[str, ...]]:
    """Return the numberings that the data must keep."""
    return (_use.get() or IntendedUse()).earlier_ids


def mark_fitting_clients(num_clients: int) -> Mask | None:
    """Return the clients that may shape the preprocessing and the loss, or None if all may."""
    mark_held_out = (_use.get() or IntendedUse()).mark_held_out
    if mark_held_out is None:
        return None
    return ~mark_held_out(num_clients)


def list_rows_of_clients(data: Partitioned, clients: Mask | None) -> Ids:
    """Return the training examples of these clients, or of all."""
    return data.order if clients is None else data.order[np.repeat(clients, data.num_examples)]


def list_fitting_rows(data: Partitioned) -> Ids:
    """Return the examples that may shape the preprocessing: the training examples of the clients that train."""
    return list_rows_of_clients(data, mark_fitting_clients(data.num_clients))
