"""All that is needed to train a lane, so that any host can train it for the node that owns its clients."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from itertools import chain
from typing import Any

import numpy as np

from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.kernels import LaneResult
from fedsim.core import ClientHookInputs
from fedsim.core.client_hooks import NO_ADJUSTMENTS, Rows, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters

TrainedLanes = dict[Hashable, LaneResult]
"""The results of lanes that have already trained, by `LaneOrder.key`."""

_ROWS_OF_ADJUSTMENTS = (
    "shift",
    "start",
    "completed_rounds",
    "draw_rounds",
    "buffers",
    "mask",
    "max_steps",
    "completed_steps",
)
_ROWS_OF_INPUTS = ("has_stored", "gradient", "clients", "mask", "initial_losses")


@dataclass(frozen=True, eq=False)
class LaneOrder:
    """The arguments of `Trainer.train` for one lane."""

    params: Parameters
    clients: Ids
    round: int
    optimizer_state: Rows | None
    adjustments: TrainingAdjustments
    custom_inputs: CustomTrainingInputs | None

    @property
    def key(self) -> Hashable:
        """Identifies the lane among those of one task."""
        draws = self.adjustments.draw_rounds
        return self.round, self.clients.tobytes(), None if draws is None else draws.tobytes()

    def select_clients(self, rows: slice) -> LaneOrder:
        """Return the order of some of the clients. It refers to no state of other clients."""
        clients = self.clients[rows]
        custom = self.custom_inputs
        adjustments = self.adjustments
        if custom is not None:
            custom = replace(custom, states={c: custom.states[c] for c in clients.tolist() if c in custom.states})
        if adjustments is not NO_ADJUSTMENTS:
            hooks = tuple((hook, _select_inputs(inputs, rows)) for hook, inputs in adjustments.step_hooks)
            arrays = {name: _select(getattr(adjustments, name), rows) for name in _ROWS_OF_ADJUSTMENTS}
            adjustments = replace(adjustments, step_hooks=hooks, **arrays)
        params = _select_models(self.params, rows)
        return LaneOrder(params, clients, self.round, _select(self.optimizer_state, rows), adjustments, custom)


def _select(array: Any, rows: slice) -> Any:
    return None if array is None else array[rows]


def _select_models(models: Rows, rows: slice) -> Rows:
    return models if models.ndim == 1 else models[rows]


def _select_inputs(inputs: ClientHookInputs, rows: slice) -> ClientHookInputs:
    return replace(
        inputs,
        params=_select_models(inputs.params, rows),
        buffers=_select_models(inputs.buffers, rows),
        stored={name: array[rows] for name, array in inputs.stored.items()},
        per_client={name: array[rows] for name, array in inputs.per_client.items()},
        **{name: _select(getattr(inputs, name), rows) for name in _ROWS_OF_INPUTS},
    )


def join_lane_results(parts: Sequence[LaneResult]) -> LaneResult:
    """Return the result of a lane whose clients have trained in several parts.

    >>> ones = np.ones(1, np.int64)
    >>> parts = [LaneResult(np.array([c]), np.full((1, 2), c, np.float32), np.zeros(1), ones, ones) for c in (4, 7)]
    >>> join_lane_results(parts).deltas.tolist()
    [[4.0, 4.0], [7.0, 7.0]]
    """
    if len(parts) == 1:
        return parts[0]
    joined: dict[str, Any] = {"reports": _join_reports(parts)}
    for name in {field.name for field in fields(LaneResult)} - {"reports"}:
        values = [getattr(part, name) for part in parts]
        if isinstance(values[0], tuple):
            joined[name] = tuple(chain.from_iterable(values))
        elif values[0] is not None:
            joined[name] = np.concatenate(values)
    return LaneResult(**joined)


def _join_reports(parts: Sequence[LaneResult]) -> Mapping[str, Rows] | None:
    """Join what the parts report. A client that does not report a name has zeros, as within one lane."""
    joined: dict[str, Rows] = {}
    count = sum(len(part.clients) for part in parts)
    first = 0
    for part in parts:
        for name, rows in (part.reports or {}).items():
            if name not in joined:
                joined[name] = np.zeros((count, *rows.shape[1:]), rows.dtype, like=rows)
            joined[name][first : first + len(rows)] = rows
        first += len(part.clients)
    return joined or None
