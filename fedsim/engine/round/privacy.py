"""Keep a run's privacy spending up to date, with or without a server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from fedsim.clients.update_validation import is_injected
from fedsim.core import Failure
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.metrics.events import Notice
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.tenths import by_tenth
from fedsim.privacy.ledger import Ledger, Spending


@dataclass
class PrivacyAccount(RoundFeature):
    """Charges each round, and reports epsilon until a failure that was not injected makes it invalid."""

    loop: AnyRoundLoop
    ledger: Ledger
    _spending: Spending = field(default_factory=dict)

    def restore(self, state: RunState[Any]) -> None:
        spending = state.privacy or self.ledger.start()
        if state.privacy is None:
            for cohort in map(self.loop.experiment.process.cohort, range(1, state.progress.round + 1)):
                spending = self.ledger.add_round(spending, cohort, cohort)
        self._keep(spending)

    def _keep(self, spending: Spending) -> None:
        self._spending = spending
        # With `strategy.dp_delta`, the process alone gives the spending.
        self.loop.state.privacy = None if self.loop.experiment.scenario.privacy is None else spending or None

    @property
    def _is_withheld(self) -> bool:
        return bool(self._spending.get("withheld"))

    def on_failures(self, round: int, failures: Sequence[Failure]) -> None:
        failure = next((failure for failure in failures if not is_injected(failure)), None)
        if failure is None or self._is_withheld:
            return
        reason = f"client {failure.client} failed in round {round}, and a failure can depend on its data"
        self._keep({**self._spending, "withheld": reason})
        self.after_evaluation(round, self.loop.latest_results["final"])
        text = f"no epsilon is reported: {reason}"
        self.loop.emit(Notice(run=self.loop.run_id, round=round, kind="privacy", text=text))

    def after_step(self, record: AnyRecord) -> None:
        started = self.loop.list_started_clients(record.attendance, record.outcome)
        scheduled = record.attendance.scheduled
        steps = record.attendance.steps
        # In asynchronous gossip, only some of the scheduled clients train.
        if steps is not None and started is not scheduled:
            steps = steps[scheduled.searchsorted(started)]
        self._keep(self.ledger.add_round(self._spending, started, record.outcome.cohort.clients, steps))

    def describe_clients(self) -> dict[str, Any]:
        return {} if self._is_withheld else {"dp_epsilon": self.ledger.compute_epsilons(self._spending)}

    def before_evaluation(self, round: int) -> dict[str, float]:
        if self._is_withheld:
            return {}
        epsilons = self.ledger.compute_epsilons(self._spending)
        metrics = {"dp_epsilon": float(epsilons.max()), "dp_epsilon_mean": float(epsilons.mean())}
        return metrics | by_tenth("dp_epsilon", epsilons, self.ledger.probabilities)

    def after_evaluation(self, round: int, values: dict[str, float]) -> None:
        for name in [name for name in values if self._is_withheld and name.startswith("dp_epsilon")]:
            del values[name]

    def summarize(self) -> Summary:
        return {"privacy": self.ledger.summarize(self._spending, self.loop.last_round)} if self._spending else {}
