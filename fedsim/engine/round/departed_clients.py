"""Warn if a rule keeps applying the stored updates of clients that have left for good."""

from __future__ import annotations

from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.server_loop import ServerLoop, ServerRecord
from fedsim.participation.departures import Departures


class WarnOfDepartedClients(RoundFeature):
    """Warns once. Nothing renews such an update, so it pushes the model in one direction for ever."""

    def __init__(self, loop: ServerLoop) -> None:
        self.loop = loop
        scenario = loop.experiment.scenario
        self._departures = Departures(loop.experiment.process, None if scenario.buffered_server else scenario.rounds)
        self._is_watching = self._departures.are_possible

    def after_step(self, record: ServerRecord) -> None:
        if not self._is_watching or record.outcome.update is None:
            return
        totals = self.loop.progress.totals
        server = self.loop.experiment.scenario.buffered_server
        # Under a buffered server, availability follows the simulated time.
        round = record.number if server is None else int(totals.virtual_s // server.round_s) + 1
        is_applied = self._departures.find_departed(round) & (totals.last_seen > 0)
        if (coefficients := record.outcome.coefficients) is not None:
            is_applied &= coefficients.stale is not None and coefficients.stale != 0
        if count := int(is_applied.sum()):
            self._is_watching = False
            self.loop.warn(
                "departed_clients",
                f"strategy: warning: in round {record.number}, the rule applies the stored updates of clients that "
                f"have left for good ({count} of {len(is_applied)}), as after `leaves_at`; these can push the model "
                "beyond every client's optimum, which objective_tv does not show; compare with a rule that stores no "
                "updates, such as fedavg or fedau",
            )
