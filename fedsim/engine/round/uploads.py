"""Count what each device uploads."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.metrics.measured.traffic import BUSIEST_UPLOAD, MEDIAN_UPLOAD


@dataclass
class ReportUploads(RoundFeature):
    """Reports the total upload of the median and of the busiest client, in the rounds with an evaluation."""

    loop: AnyRoundLoop

    def restore(self, state: RunState[Any]) -> None:
        if state.uploads is not None:
            state.uploads = state.uploads.copy()

    def after_step(self, record: AnyRecord) -> None:
        state = self.loop.state
        if record.number == 1:
            state.uploads = np.zeros(self.loop.experiment.population.num_clients)
        # A checkpoint without the totals cannot be continued with them.
        if state.uploads is None:
            return
        np.add.at(state.uploads, *self.loop.uploads)
        if record.is_evaluated:
            totals = {MEDIAN_UPLOAD: float(np.median(state.uploads)), BUSIEST_UPLOAD: float(state.uploads.max())}
            record.values |= self.loop.plugin_metrics.drop_replaced(totals)
