"""Warn if the devices' clock and an availability trace's clock part.

In synchronous rounds, a trace advances by its `round_s`, however long the devices need.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from fedsim.engine.round.feature import RoundFeature, RoundRecord
from fedsim.scenario import Scenario
from fedsim.scenario.checks.features import has_dropouts
from fedsim.scenario.checks.idle_settings import list_trace_clocks

log = logging.getLogger("fedsim")

MIN_ROUNDS = 10
"""The rounds over which the durations are averaged, unless the run is shorter."""

# The tolerated durations of a round, as multiples of `round_s`. A server may well idle between rounds.
SLOWEST = 1.25
FASTEST = 0.5


@dataclass
class ClockDrift(RoundFeature):
    """Compares the mean duration of the rounds that have participants with each trace's `round_s`."""

    traces: dict[str, float] = field(default_factory=dict)
    """The values of `round_s` that have caused no warning yet, by key."""
    has_dropouts: bool = False
    _now_s: float | None = None
    _busy_s: float = 0.0
    _rounds: int = 0

    @classmethod
    def create(cls, scenario: Scenario) -> ClockDrift:
        """Watch a scenario's traces. A buffered server has one clock, which validation checks."""
        if scenario.effective_devices is None or scenario.buffered_server is not None:
            return cls()
        clocks = {".".join(path): round_s for path, round_s in list_trace_clocks(scenario)}
        return cls(clocks, has_dropouts(scenario.effective_participation))

    def after_step(self, record: RoundRecord) -> None:
        virtual_s = record.values.get("virtual_s")
        if not self.traces or virtual_s is None:
            return
        start_s = 0.0 if record.number == 1 else self._now_s
        self._now_s = virtual_s
        if start_s is not None and start_s <= virtual_s and len(record.outcome.cohort):
            self._busy_s += virtual_s - start_s
            self._rounds += 1
        if self._rounds >= MIN_ROUNDS:
            self.finish()

    def finish(self) -> None:
        """Warn once about each trace that does not keep pace with the rounds so far."""
        if not self._rounds:
            return
        mean_s = self._busy_s / self._rounds
        for key, round_s in list(self.traces.items()):
            if FASTEST * round_s <= mean_s <= SLOWEST * round_s:
                continue
            del self.traces[key]
            fact = f"a round takes {mean_s:.3g} simulated seconds under `devices`, but {round_s:g} s of the trace"
            if mean_s > round_s:
                harm = "the rounds overlap" if self.has_dropouts else "clients deliver updates after they have left"
                effect = f"{harm}; raise round_s, or set devices.deadline_s"
            else:
                effect = "virtual_s leaves out the wait between rounds; lower round_s if the server does not wait"
            log.warning("%s: warning: %s, so %s", key, fact, effect)
