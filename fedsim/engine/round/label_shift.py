"""Put the label shift of a run's own cohorts into its summary; see `fedsim.participation.label_shift`."""

from __future__ import annotations

from math import prod
from typing import Any

import numpy as np

from fedsim.data import Partitioned
from fedsim.data.client_labels import read_client_labels
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.metrics.summary_types import Summary
from fedsim.participation.label_shift import add_round, compute_shift

MAX_VALUES = 20_000_000
"""The most targets, and the most pairs of a client and a class, that a run counts."""


def _count_values(data: Partitioned) -> int:
    return max(len(data.order) * prod(data.target_shape), data.num_clients * data.num_classes)


class ReportLabelShift(RoundFeature):
    """Sums the weights that plain averaging gives the clients that reply, whatever the strategy is."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self.loop = loop
        self._data = loop.experiment.data
        self._weights = loop.experiment.population.weights
        # Data that are generated on demand would have to create all their examples.
        self._is_cheap = isinstance(self._data, Partitioned) and _count_values(self._data) <= MAX_VALUES

    def restore(self, state: RunState[Any]) -> None:
        if state.plain_weights is not None:
            state.plain_weights = state.plain_weights.copy()

    def after_step(self, record: AnyRecord) -> None:
        state = self.loop.state
        if record.number == 1 and self._is_cheap:
            state.plain_weights = np.zeros(len(self._weights))
        if state.plain_weights is not None:
            add_round(state.plain_weights, self._weights, record.outcome.cohort.clients)

    def summarize(self) -> Summary:
        plain_weights = self.loop.state.plain_weights
        if plain_weights is None or (labels := read_client_labels(self._data)) is None:
            return {}
        shift = compute_shift(labels, self._weights, plain_weights)
        # The last bits of a matrix product depend on the processor and its threads.
        return {} if shift is None else {"label_shift": {"value": round(shift.value, 9)}}
