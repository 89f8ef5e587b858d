"""Early stopping: track a metric, the simulated time and the traffic, and apply the scenario's `stop` conditions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import isnan, nan
from typing import Any

from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.metrics.summary_types import Summary
from fedsim.scenario import EarlyStoppingConfig, Scenario
from fedsim.scenario.plugins import build_run_catalog, format_plugin_location


@dataclass(frozen=True)
class EarlyStopping:
    """The values that early stopping depends on. They are saved in checkpoints, so a resumed run stops identically.

    The methods' `higher` says whether higher values of the monitored metric are better.

    Attributes
    ----------
    latest_value, best_value : the latest and the best value of the monitored metric; NaN before the first value.
    values_since_best : the number of values that were observed after the best one.
    sent_bytes, virtual_s : the bytes sent and the simulated seconds of the whole run so far.
    finite : whether the model is free of NaN and infinity.
    is_model_counted : whether the latest value is of the current model, so that patience ignores the next one.
        None until the first round or value.
    next_start_s : the simulated time at which the next round starts, if it may have to wait for clients.
    """

    latest_value: float = nan
    best_value: float = nan
    values_since_best: int = 0
    sent_bytes: float = 0.0
    virtual_s: float = 0.0
    finite: bool = True
    is_model_counted: bool | None = None
    next_start_s: float | None = None

    def add_round(
        self, stop: EarlyStoppingConfig, values: Mapping[str, float], *, is_changed: bool, higher: bool
    ) -> EarlyStopping:
        """Return the state after a round with these metrics, which may have changed the model."""
        state = self.add_round_traffic_and_time(values)
        if is_changed:
            return replace(state, is_model_counted=False).observe_metrics(stop, values, higher=higher)
        # The update of an empty round is 0, which is no sign of convergence.
        if stop.metric == "update_norm" and values.get("empty_round"):
            return state
        return state.observe_metrics(stop, values, higher=higher)

    def add_round_traffic_and_time(self, values: Mapping[str, float]) -> EarlyStopping:
        """Return the early stopping state with a round's traffic and simulated time added to the totals."""
        down_and_up = values.get("bytes_down", 0.0) + values.get("bytes_up", 0.0)
        # Between peers, one client's upload is another's download, and counts once.
        sent = self.sent_bytes + values.get("bytes_exchanged", down_and_up)
        # `virtual_s` is already cumulative, but the bytes are per round.
        return replace(self, sent_bytes=sent, virtual_s=values.get("virtual_s", self.virtual_s))

    def observe_metrics(
        self, stop: EarlyStoppingConfig | None, values: Mapping[str, float], *, higher: bool
    ) -> EarlyStopping:
        """Return the early stopping state updated with the monitored metric, if `values` contains that metric.

        >>> stopping, stop = EarlyStopping(), EarlyStoppingConfig(metric="test_loss", patience=2)
        >>> for loss in (3.0, 2.0, 2.5):
        ...     stopping = stopping.add_round(stop, {}, is_changed=True, higher=False)
        ...     stopping = stopping.observe_metrics(stop, {"test_loss": loss}, higher=False)
        >>> stopping.best_value, stopping.latest_value, stopping.values_since_best
        (2.0, 2.5, 1)
        """
        if stop is None or stop.metric is None or stop.metric not in values:
            return self
        value = float(values[stop.metric])
        is_better = value > self.best_value if higher else value < self.best_value
        state = replace(self, latest_value=value, is_model_counted=True)
        if is_better or isnan(self.best_value):
            return replace(state, best_value=value, values_since_best=0)
        return replace(state, values_since_best=self.values_since_best + (not self.is_model_counted))

    def is_stopping_for_lack_of_progress(self, stop: EarlyStoppingConfig, round: int, *, higher: bool) -> bool:
        """Return whether the run stops because its metric does not improve, rather than at a target or a budget.

        >>> stopping = EarlyStopping(latest_value=0.3, values_since_best=5)
        >>> stop = EarlyStoppingConfig(metric="test_accuracy", patience=5)
        >>> stopping.is_stopping_for_lack_of_progress(stop, round=20, higher=True)
        True
        """
        stop = replace(stop, target=None, max_virtual_s=None, max_bytes=None)
        return self.find_stop_reason(stop, round, higher=higher) is not None

    def find_stop_reason(
        self, stop: EarlyStoppingConfig | None, round: int | None = None, *, higher: bool
    ) -> str | None:
        """Return why the run should stop now, or None to continue. `round` is the round that was just evaluated.

        >>> stop = EarlyStoppingConfig(metric="test_accuracy", target=0.9)
        >>> EarlyStopping(latest_value=0.91).find_stop_reason(stop, higher=True)
        'test_accuracy has reached 0.91, the target is 0.9'
        >>> stop = EarlyStoppingConfig(metric="test_accuracy", worse_than=((20, 0.5),))
        >>> EarlyStopping(latest_value=0.3).find_stop_reason(stop, round=20, higher=True)
        'test_accuracy is 0.3 in round 20, worse than 0.5'
        """
        if stop is None:
            return None
        if stop.metric is not None and stop.target is not None:
            # Both comparisons are false for NaN, so no target is reached before the first evaluation.
            reached = self.latest_value >= stop.target if higher else self.latest_value <= stop.target
            if reached:
                return f"{stop.metric} has reached {self.latest_value:g}, the target is {stop.target:g}"
        if stop.patience is not None and self.values_since_best >= stop.patience:
            return f"{stop.metric} has not improved on {self.best_value:g} in {self.values_since_best} evaluations"
        if stop.metric is not None:
            for check_round, value in stop.worse_than or ():
                worse = self.latest_value < value if higher else self.latest_value > value
                if check_round == round and worse:
                    return f"{stop.metric} is {self.latest_value:g} in round {round}, worse than {value:g}"
        if stop.max_virtual_s is not None and self.virtual_s >= stop.max_virtual_s:
            return f"the simulated time is {self.virtual_s:g} s, stop.max_virtual_s is {stop.max_virtual_s:g}"
        if stop.max_virtual_s is not None and (self.next_start_s or 0.0) >= stop.max_virtual_s:
            return (
                f"the next round would start at {self.next_start_s:g} s, stop.max_virtual_s is {stop.max_virtual_s:g}"
            )
        if stop.max_bytes is not None and self.sent_bytes >= stop.max_bytes:
            return f"{self.sent_bytes:.0f} bytes have been sent, stop.max_bytes is {stop.max_bytes}"
        return None


def maximizes_stop_metric(scenario: Scenario) -> bool:
    """Return whether higher values of `stop.metric` are better."""
    if scenario.stop is None or scenario.stop.metric is None:
        return False
    return build_run_catalog(scenario).higher_is_better(scenario.stop.metric)


class StopConditions(RoundFeature):
    """Ends a run that has diverged, or that meets a condition of `stop`."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self._loop = loop
        self._stop = stop = loop.experiment.scenario.stop
        self._higher = maximizes_stop_metric(loop.experiment.scenario)
        self._checked_rounds = {round for round, _ in (stop and stop.worse_than) or ()}
        self.awaits_evaluations = stop is not None and stop.metric is not None

    def start(self, state: RunState[Any]) -> None:
        state.early_stopping = EarlyStopping()

    def after_step(self, record: AnyRecord) -> None:
        state = self._loop.state
        if record.is_finite != state.early_stopping.finite:
            state.early_stopping = replace(state.early_stopping, finite=record.is_finite)
        if self._stop is not None:
            state.early_stopping = state.early_stopping.add_round(
                self._stop, record.values, is_changed=record.is_changed, higher=self._higher
            )
            # A run's last round is evaluated. `stop.worse_than` is checked after the evaluation.
            is_last = state.early_stopping.find_stop_reason(self._stop, higher=self._higher) is not None
            record.is_evaluated |= is_last or record.number in self._checked_rounds

    def after_evaluation(self, round: int, values: dict[str, float]) -> None:
        state = self._loop.state
        # The last round's extra evaluation does not count, or an extended run could stop in another round than a run
        # that was planned longer.
        if round % self._loop.experiment.scenario.evaluate.every == 0 or round in self._checked_rounds:
            state.early_stopping = state.early_stopping.observe_metrics(self._stop, values, higher=self._higher)
        # Without a server, only an evaluation shows whether the models are finite.
        if round and not self._loop.is_model_finite():
            state.early_stopping = replace(state.early_stopping, finite=False)

    def between_rounds(self) -> tuple[str, str] | None:
        scenario = self._loop.experiment.scenario
        stopping = self._loop.state.early_stopping
        round = self._loop.last_round
        if not stopping.finite and scenario.on_divergence == "stop":
            hint = format_plugin_location(scenario.strategy)
            return "diverged", f"round {round}: the global model is no longer finite{hint}"
        reason = stopping.find_stop_reason(self._stop, round, higher=self._higher)
        return None if reason is None else ("stopped", reason)

    def summarize(self) -> Summary:
        stop = self._stop if self._loop.status == "stopped" else None
        gave_up = stop and self._loop.state.early_stopping.is_stopping_for_lack_of_progress(
            stop, self._loop.last_round, higher=self._higher
        )
        return {"gave_up": True} if gave_up else {}
