"""Count the late replies and the clients that never contributed, and put a run's limits into its summary."""

from __future__ import annotations

from dataclasses import dataclass

from fedsim.engine.round.feature import AnyRecord, RoundFeature
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.metrics.limits import ATTENDANCE, LATE, LIMITS, NEVER_CONTRIBUTED
from fedsim.metrics.summary_types import Summary


@dataclass
class ReportLimits(RoundFeature):
    """Writes the summary's sections `attendance` and `limits`."""

    loop: AnyRoundLoop

    def after_step(self, record: AnyRecord) -> None:
        if "num_late" not in record.values:
            return
        saved = self.loop.latest_results
        if record.number == 1:
            saved[ATTENDANCE] = {LATE.part: 0, LATE.whole: 0}
        # A checkpoint of an earlier release has no counts to continue.
        if counts := saved.get(ATTENDANCE):
            saved[ATTENDANCE] = {
                LATE.part: counts[LATE.part] + int(record.values["num_late"]),
                LATE.whole: counts[LATE.whole] + int(record.values["num_invited"]),
            }

    def summarize(self) -> Summary:
        loop = self.loop
        counts = dict(loop.latest_results.get(ATTENDANCE, {}))
        has_trained = loop.progress.totals.last_seen > 0 if isinstance(loop, ServerLoop) else loop.progress.has_trained
        if has_trained is not None and loop.last_round:
            is_unused = ~has_trained[loop.experiment.population.training_clients]
            counts[NEVER_CONTRIBUTED.part] = int(is_unused.sum())
            counts[NEVER_CONTRIBUTED.whole] = len(is_unused)
        return {ATTENDANCE: counts, LIMITS: loop.latest_results.get(LIMITS, {}) | loop.whole_run_limits}
