"""Tell divergence from faulty clients, where clients whose training overflows are dropped.

The global model then stays finite, but no client can train from it.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite

from fedsim.engine.round.feature import AnyRecord, RoundFeature
from fedsim.engine.round.loop import AnyRoundLoop, advise_against_overflow, has_overflowed

OVERFLOWED = "overflowed"
"""The entry of `latest_results` with the clients that have overflowed since the last valid update."""
MANY_CLIENTS = 20


@dataclass
class StopAfterOverflows(RoundFeature):
    """Ends a run as diverged if no update arrives any more, and a few faulty clients cannot be the cause."""

    loop: AnyRoundLoop

    def after_step(self, record: AnyRecord) -> None:
        saved = self.loop.latest_results
        if len(record.outcome.cohort):
            saved.pop(OVERFLOWED, None)
        elif clients := [failure.client for failure in record.outcome.failures if has_overflowed(failure)]:
            saved[OVERFLOWED] = sorted({*saved.get(OVERFLOWED, ()), *clients})

    def between_rounds(self) -> tuple[str, str] | None:
        loop = self.loop
        scenario = loop.experiment.scenario
        count = len(loop.latest_results.get(OVERFLOWED, ()))
        if not count or scenario.on_divergence != "stop":
            return None
        loop.report_background_evaluations(wait=True)
        are_many = count >= MANY_CLIENTS or 2 * count > len(loop.experiment.population.training_clients)
        has_finite_loss = isfinite(loop.latest_results["final"].get("test_loss", 0.0))
        ends_untrained = loop.all_rounds_empty and loop.last_round == scenario.rounds
        if has_finite_loss and not (are_many or ends_untrained):
            return None
        fact = f"round {loop.last_round}: the training of every client ends in NaN or infinity"
        return "diverged", f"{fact}; {advise_against_overflow(scenario)}"
