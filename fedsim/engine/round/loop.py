"""The training loop that all strategies share. `RoundLoop` describes the six phases of a round."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from time import perf_counter
from typing import Any, Generic, ParamSpec, Protocol, TypeVar

import numpy as np
import numpy.typing as npt

from fedsim.backends.grid import CollectedReplies, NodeGrid, RoundWork
from fedsim.core import ClientError, Cohort, Failure, NonFiniteError
from fedsim.core.contracts import Parameters
from fedsim.core.messages import BATCH_OF_ONE_ADVICE
from fedsim.core.state_serialization import SAVED_AS
from fedsim.engine.experiment import Experiment
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.clock_drift import ClockDrift
from fedsim.engine.round.early_stopping import EarlyStopping
from fedsim.engine.round.pausable_training import PendingRound, Suspendable
from fedsim.engine.round.privacy import PrivacyAccount
from fedsim.engine.round.unchanged_model import Pause, PauseReporter
from fedsim.metrics.events import Evaluated, Event, Notice, RoundDone, Vectors
from fedsim.metrics.metric import Metric, Round
from fedsim.metrics.rounds_csv import RoundsCsvWriter
from fedsim.participation import ScheduleHash
from fedsim.participation.simulator import ParticipationSimulator, RoundAttendance
from fedsim.privacy.ledger import Spending
from fedsim.scenario.plugins import format_plugin_location
from fedsim.system.signals import StopSignals

P = ParamSpec("P")
T = TypeVar("T")

MAX_TIMINGS = 10_000
"""The timing medians in the summary cover at most this many of the latest rounds."""


class LoopProgress(Protocol):
    """The protocol for a training loop's state between two rounds, which checkpoints store."""

    @property
    def round(self) -> int:
        """The number of the last completed round."""


class AggregationOutcome(Protocol):
    """The protocol for the result of a round's aggregation step: which clients took part, and which failed."""

    @property
    def cohort(self) -> Cohort:
        """The clients whose updates arrived in this round."""

    @property
    def failures(self) -> Sequence[Failure]:
        """The clients that failed in this round, each with the reason."""


ProgressT = TypeVar("ProgressT", bound=LoopProgress)
OutcomeT = TypeVar("OutcomeT", bound=AggregationOutcome)


def noop_round_phase_callback(point: str, round: int) -> None:
    """Do nothing. This is the default for `on_phase`, the function that is called before each phase of a round."""


@dataclass(frozen=True)
class RunState(Generic[ProgressT]):
    """The state that the main process saves in a checkpoint. The workers save the clients' state separately."""

    progress: ProgressT
    early_stopping: EarlyStopping = field(metadata={SAVED_AS: "watch"})
    privacy: Spending | None = None
    pause: Pause | None = None


@dataclass(frozen=True)
class CompletedRound(Generic[OutcomeT]):
    """A round whose updates are aggregated: the invited clients, the strategy's result, and each worker's busy time."""

    attendance: RoundAttendance
    outcome: OutcomeT
    host_seconds: Mapping[str, float]


@dataclass(kw_only=True)
class RoundLoop(ABC, Generic[ProgressT, OutcomeT]):
    """The base class of training loops. It runs the rounds of a simulation and reports their metrics.

    A round has six phases. Each phase's duration is reported as a metric, such as `choose_s` for the first phase:

    1. choose: choose the participants and build the nodes' tasks. This is Flower's `configure_train`, and it calls the
       aggregation rule's `ask`.
    2. send: pass the tasks to the nodes.
    3. collect: wait while the clients train, and receive one reply per node.
    4. step: add up the replies and update the model. This is Flower's `aggregate_train`, and it calls the rule's
       `step`.
    5. record: compute and report the round's metrics, and evaluate the model if that is due.
    6. save: write a checkpoint if one is due.

    Parameters
    ----------
    experiment : the components of the run.
    environment : decides which clients are available in each round.
    grid : the back end on which the clients train.
    run_id : the id of the run.
    schedule_hash : a checksum of the participants of all rounds so far.
    emit : receives the run's events.
    csv : the run's rounds.csv.
    signals : defers Ctrl-C and SIGTERM while the state is inconsistent.
    write_checkpoint : is called every `checkpoint.every` rounds.
    on_phase : is called before each phase with the phase's name and the round, to profile or to simulate a crash.
    before_round : is called before each round, and raises an error if the run cannot continue.
    custom_metric_definitions : the user-defined metrics to compute in each round.
    callbacks : the user's callbacks, which may stop the run.
    """

    experiment: Experiment
    environment: ParticipationSimulator
    grid: NodeGrid
    run_id: str
    schedule_hash: ScheduleHash
    emit: Callable[[Event], None]
    csv: RoundsCsvWriter
    signals: StopSignals
    write_checkpoint: Callable[[], None] | None = None
    on_phase: Callable[[str, int], None] = noop_round_phase_callback
    before_round: Callable[[int], None] | None = None
    custom_metric_definitions: Sequence[Metric] = ()
    callbacks: Callbacks = field(default_factory=Callbacks)
    early_stopping: EarlyStopping = field(default_factory=EarlyStopping)
    timing_history: dict[str, deque[float]] = field(default_factory=dict)
    latest_results: dict[str, Any] = field(default_factory=lambda: {"final": {}, "probe": {}})
    """The results of the latest evaluation and the latest probe, for the summary."""
    status: str = "completed"
    stop_reason: str | None = None
    all_rounds_empty: bool = True
    """Whether no client has taken part in any round that this process ran."""
    round_timings: dict[str, float] = field(default_factory=dict)
    last_completed: CompletedRound[OutcomeT] | None = None
    _progress: ProgressT | None = None
    _epsilons: dict[int, dict[str, float]] = field(default_factory=dict)
    """The privacy metrics of the rounds whose evaluation has not been reported yet."""

    @cached_property
    def privacy(self) -> PrivacyAccount:
        """What the clients have spent of their privacy."""
        return PrivacyAccount(self.experiment)

    @cached_property
    def pauses(self) -> PauseReporter:
        """The rounds that have left the model unchanged."""
        return PauseReporter(self.experiment)

    @cached_property
    def _clock_drift(self) -> ClockDrift:
        return ClockDrift.create(self.experiment.scenario)

    @property
    def progress(self) -> ProgressT:
        """The training loop's state after the last completed round."""
        assert self._progress is not None, "`restore` must be called first"
        return self._progress

    @property
    def is_training_state_loaded(self) -> bool:
        """Whether the training loop has been given a state to start from: the initial state or a checkpoint."""
        return self._progress is not None

    @property
    def last_round(self) -> int:
        """The number of the last completed round, or 0 before the first round."""
        return 0 if self._progress is None else self._progress.round

    def train(self, rounds: int, until: int | None = None) -> Suspendable[None]:
        """Run the training rounds up to round number `rounds`, or until early stopping or a callback ends the run.

        This is a generator. It yields in each round while the clients train, and the caller sends it their replies.
        `until` is an earlier round after which to pause, without changing the planned length of the run.
        """
        end = rounds if until is None else until
        if self.progress.round == 0:  # A resumed run has already reported round 0.
            self._begin_evaluation(0)
            self.report_background_evaluations(wait=True)
            self.callbacks.dispatch()
        self.status = self._determine_run_status(rounds)  # A resumed run may already meet a stop condition.
        while self.status == "completed" and self.progress.round < end:
            round = self.progress.round + 1
            self.round_timings = {}
            probe = self.experiment.scenario.probe
            probe_metrics = {} if probe is None else self.run_bias_variance_probe(round)
            if self.before_round is not None:
                self.before_round(round)
            self.on_phase("choose", round)
            work = self.call_and_record_duration("choose_s", self.choose_participants, round)
            self.on_phase("send", round)
            sent = self.call_and_record_duration("send_s", self.grid.send_training_tasks, work)
            self.on_phase("collect", round)
            start = perf_counter()
            # The caller trains the clients now, possibly in one batch with those of other runs.
            replies = yield PendingRound(self.grid, sent)
            self.round_timings["collect_s"] = perf_counter() - start if replies.seconds is None else replies.seconds
            self.on_phase("step", round)
            # Signals are deferred here, so that the step, the record and the checkpoint happen together or not at all.
            with self.signals.defer_signals():
                self.last_completed = completed = self.step(round, replies)
                self.on_phase("record", round)
                self.record_round(round, completed, probe_metrics, last=round == rounds)
                self.on_phase("save", round)
                self.save_checkpoint_if_due(round)
            if self.callbacks.functions:
                self.callbacks.dispatch()  # After saving, so that an error in a callback does not lose the round.
            self.status = self._determine_run_status(rounds)
        self.report_background_evaluations(wait=True)  # The background thread may still be evaluating.
        self.pauses.finish(self.progress.round)
        self._clock_drift.compare()
        self.callbacks.dispatch()

    @property
    def state(self) -> RunState[ProgressT]:
        """The state to save in a checkpoint: the training progress and the early stopping values."""
        return RunState(self.progress, self.early_stopping, self.privacy.state, self.pauses.pause)

    def restore(self, state: RunState[ProgressT]) -> None:
        """Set the state from which training continues: the initial state, or a state loaded from a checkpoint."""
        self._progress, self.early_stopping = state.progress, state.early_stopping
        self.restore_strategy_state(state.progress)
        self.privacy.restore(state.privacy, state.progress.round)
        self.pauses.pause = state.pause or Pause()

    def _determine_run_status(self, rounds: int) -> str:
        """Return the run's status: "diverged", "stopped" (early), or otherwise "completed". Record any stop reason."""
        scenario = self.experiment.scenario
        if not self.early_stopping.finite and scenario.on_divergence == "stop":
            hint = format_plugin_location(scenario.strategy)
            self.stop_reason = f"round {self.progress.round}: the global model is no longer finite{hint}"
            return "diverged"
        if self.progress.round >= rounds:  # A condition that is first met in the last round does not stop anything.
            return "completed"
        condition_met = (
            None if scenario.stop is None else self.early_stopping.find_stop_reason(scenario.stop, self.progress.round)
        )
        self.stop_reason = condition_met or self.callbacks.stop_reason
        return "completed" if self.stop_reason is None else "stopped"

    @abstractmethod
    def create_initial_progress(self) -> ProgressT:
        """Return the training loop's state before round 1."""

    @abstractmethod
    def restore_strategy_state(self, progress: ProgressT) -> None:
        """Restore the strategy's own state, such as the global model, from the saved state of the training loop."""

    def run_bias_variance_probe(self, round: int) -> dict[str, float]:
        """Return metrics of the bias and variance of the next model update. This base implementation returns none."""
        return {}

    @abstractmethod
    def choose_participants(self, round: int) -> RoundWork:
        """Choose the clients that take part in a round, and build the training tasks for their nodes."""

    @abstractmethod
    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[OutcomeT]:
        """Aggregate the clients' replies of a round and update the models."""

    def record_round(
        self, round: int, completed: CompletedRound[OutcomeT], probe_metrics: Mapping[str, float], *, last: bool
    ) -> None:
        """Log a finished round's metrics, and evaluate the model if an evaluation is due.

        After this call, the round counts as completed.
        """
        start, outcome = perf_counter(), completed.outcome
        pause_cause = self.find_pause_cause(outcome)
        values = {**self.update_state_after_round(round, completed), **probe_metrics}
        self.pauses.add_round(round, pause_cause)
        self._clock_drift.add_round(round, values.get("virtual_s"), is_empty=not len(outcome.cohort))
        self.privacy.add_round(self.list_started_clients(completed), outcome.cohort.clients)
        if self.custom_metric_definitions:
            values |= self.compute_custom_metrics(
                self.expose_models_to_custom_metrics(Round(round, outcome.cohort.clients, values), completed)
            )
        self.environment.add_round_to_schedule_hash(self.schedule_hash, completed.attendance)
        self.all_rounds_empty = self.all_rounds_empty and not len(outcome.cohort)
        self.report_background_evaluations(
            wait=False
        )  # Report the evaluations that have finished before reporting this round.
        scenario, finite = self.experiment.scenario, self.is_model_finite()
        if scenario.stop is not None:
            # Runs that began before release 0.6 count every evaluation.
            is_changed = pause_cause is None or self.experiment.began_before_format(5)
            self.early_stopping = self.early_stopping.add_round(scenario.stop, values, is_changed=is_changed)
            # If the run stops in this round, the round is evaluated even if no evaluation is due. No round number is
            # passed here, because `stop.worse_than` is checked after the evaluation.
            last = last or self.early_stopping.find_stop_reason(scenario.stop) is not None
        due = finite and (last or self._is_evaluation_due(round))
        if self.callbacks.functions:
            self.callbacks.enqueue_metrics(round, values)
            if not due:  # The last round is always evaluated, so we must know now whether a callback stops the run.
                self.callbacks.call_callbacks_and_defer_errors()
                due = finite and self.callbacks.stop_reason is not None
        # This excludes the time to write the row, which the row itself cannot contain.
        values["record_s"] = perf_counter() - start
        self.csv.add(round, values, awaits_evaluation=due)
        vectors = {"participants": outcome.cohort.clients}
        if due:
            vectors |= self.build_per_client_metrics(round, completed) | self.privacy.build_vectors()
        self.emit(RoundDone(run=self.run_id, round=round, values=values, vectors=vectors))
        for failure in outcome.failures:
            self.emit(build_client_failure_notice(self.run_id, round, failure))
        if due:
            self._begin_evaluation(round)
            # Wait only if the evaluation could stop the run before the next round.
            self.report_background_evaluations(wait=self._can_evaluation_stop_run)
        # Checked again, because a loop may learn only from an evaluation whether its models are finite.
        finite = finite and (not due or self.is_model_finite())
        if finite != self.early_stopping.finite:
            self.early_stopping = replace(self.early_stopping, finite=finite)
        timings = {name: value for name, value in values.items() if name.endswith("_s")}
        self.record_round_phase_timings({**timings, "updates_per_s": len(outcome.cohort) / values["round_s"]})

    def list_started_clients(self, completed: CompletedRound[OutcomeT]) -> npt.NDArray[np.int64]:
        """Return the client of each training that began in a round, even if it was then lost or late."""
        return completed.attendance.scheduled

    @property
    def _can_evaluation_stop_run(self) -> bool:
        """Whether an evaluation's result can stop the run, through a user callback or through early stopping.

        If so, the next round must wait for the evaluation to finish.
        """
        stop = self.experiment.scenario.stop
        return bool(self.callbacks) or (stop is not None and stop.metric is not None)

    def _is_evaluation_due(self, round: int) -> bool:
        """Return whether the scenario schedules a model evaluation after this round.

        The extra evaluation after a run's last round does not count.
        """
        scenario = self.experiment.scenario
        thresholds = () if scenario.stop is None else scenario.stop.worse_than or ()
        return round % scenario.evaluate.every == 0 or any(round == check_round for check_round, _ in thresholds)

    def expose_models_to_custom_metrics(self, round: Round, completed: CompletedRound[OutcomeT]) -> Round:
        """Add the current models to `round`, the object that user-defined metric functions receive, and return it."""
        return round

    def compute_custom_metrics(self, round: Round) -> dict[str, float]:
        """Compute the user-defined metrics of a round, and return them by name."""
        return {
            metric.name: float(metric.of(round)) for metric in self.custom_metric_definitions if metric.of is not None
        }

    @abstractmethod
    def find_pause_cause(self, outcome: OutcomeT) -> str | None:
        """Return why the step changed no model, or None if it changed one. `progress` still precedes the step."""

    @abstractmethod
    def update_state_after_round(self, round: int, completed: CompletedRound[OutcomeT]) -> dict[str, float]:
        """Update the training loop's state with a completed round, and return the round's metrics."""

    def build_per_client_metrics(self, round: int, completed: CompletedRound[OutcomeT]) -> dict[str, npt.NDArray[Any]]:
        """Return the metrics that have one value per client. They are reported only in rounds with an evaluation."""
        return {}

    @abstractmethod
    def is_model_finite(self) -> bool:
        """Return whether the model is free of NaN and infinity."""

    def _begin_evaluation(self, round: int) -> None:
        self._epsilons[round] = self.privacy.compute_metrics()
        self.evaluate(round)

    @abstractmethod
    def evaluate(self, round: int) -> None:
        """Evaluate the model after a round, either immediately or in the background while the next round trains."""

    def report_background_evaluations(self, *, wait: bool) -> None:
        """Log the metrics of the model evaluations that have finished in a background thread, in round order.

        With `wait`, also wait for the evaluations that are still running.
        """
        return

    def report_evaluation(
        self, round: int, values: Mapping[str, float], seconds: float, vectors: Vectors | None = None
    ) -> None:
        """Pass an evaluation's metrics to rounds.csv, the event listeners, the callbacks and early stopping.

        `vectors` holds the scores of the individually evaluated clients.
        """
        epsilons = self._epsilons.pop(round, {})
        values = values if self.privacy.is_withheld else {**values, **epsilons}
        # A user's metric wins over a later built-in of its name.
        taken = {metric.name for metric in self.custom_metric_definitions if metric.of is not None}
        values = {name: value for name, value in values.items() if name not in taken}
        self.latest_results["final"] = {"round": round, **values}
        self.callbacks.store_latest_evaluation_metrics(round, values)
        # Early stopping ignores an extra evaluation of the last round. Otherwise an extended run could stop in a
        # different round than a run that was planned longer from the start.
        if self._is_evaluation_due(round):
            self.early_stopping = self.early_stopping.observe_metrics(self.experiment.scenario.stop, values)
        values = {**values, "evaluate_s": seconds}
        self.record_round_phase_timings({"evaluate_s": seconds})
        self.csv.add_evaluation(round, values)
        self.emit(Evaluated(run=self.run_id, round=round, values=values, vectors=vectors or {}))

    def cancel_background_evaluations(self) -> None:
        """Discard the background evaluations that are not reported yet, because the run rolls back to a checkpoint."""
        return

    def save_checkpoint_if_due(self, round: int) -> None:
        """Write a checkpoint if the round is a multiple of `checkpoint.every`."""
        every = self.experiment.scenario.checkpoint and self.experiment.scenario.checkpoint.every
        if self.write_checkpoint is not None and every and round % every == 0:
            self.report_background_evaluations(wait=True)  # A resumed run would not evaluate these rounds again.
            start = perf_counter()
            self.write_checkpoint()
            self.record_round_phase_timings({"save_s": perf_counter() - start})

    @abstractmethod
    def collect_final_models(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Return the final model in two forms: as a dict of arrays to save, and as one flat array for a checksum."""

    def check_client_failures(self, round: int, failures: Sequence[Failure]) -> None:
        """Raise an error if a client failed and the scenario has `on_client_error: fail`."""
        if failures and (reason := self.privacy.withhold_after_error(round, failures)):
            final = self.latest_results["final"]
            self.latest_results["final"] = {name: final[name] for name in final if not name.startswith("dp_epsilon")}
            self.emit(Notice(run=self.run_id, round=round, kind="privacy", text=f"no epsilon is reported: {reason}"))
        if failures and self.experiment.scenario.on_client_error == "fail":
            raise build_client_error(round, failures)

    def record_round_phase_timings(self, seconds: Mapping[str, float]) -> None:
        """Record how long the phases of a round took, for the median timings in the run's summary.

        Only the latest rounds are kept, so that memory use is bounded.
        """
        for name, value in seconds.items():
            if name not in self.timing_history:
                self.timing_history[name] = deque(maxlen=MAX_TIMINGS)
            self.timing_history[name].append(value)

    def call_and_record_duration(self, phase: str, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function, and add its duration to the timing metric `phase` of the current round, such as `send_s`."""
        start = perf_counter()
        result = function(*args, **kwargs)
        self.round_timings[phase] = self.round_timings.get(phase, 0.0) + perf_counter() - start
        return result

    def compute_round_timings(self, host_seconds: Mapping[str, float]) -> dict[str, float]:
        """Return the timing metrics of a round, in seconds.

        They cover each phase of the round, the slowest worker's training, data transfer, and the workers' idle time.
        """
        timings, hosts = dict(self.round_timings), list(host_seconds.values())
        slowest = max(hosts, default=0.0)
        timings["train_s"] = slowest
        timings["ship_s"] = max(0.0, timings["collect_s"] - slowest)  # Two clocks may give a negative difference.
        timings["reduce_s"] = timings["step_s"]
        timings["idle_s"] = sum(slowest - host for host in hosts)
        # This sums only the measured phases, because `train_s` and `ship_s` are parts of `collect_s`.
        timings["round_s"] = sum(self.round_timings.values())
        return timings


AnyRoundLoop = RoundLoop[Any, Any]
"""The type of any training loop, with or without a server."""


def build_client_failure_notice(run: str, round: int, failure: Failure) -> Notice:
    """Return the log event that reports that a client failed in a round, with one line of its error message."""
    line = _extract_error_line(failure.text) or failure.kind
    return Notice(run=run, round=round, kind=failure.kind, text=line, client=failure.client)


def _extract_error_line(text: str) -> str:
    """Return the most useful line of an error: the line before its traceback, or else the last line."""
    lines = text.splitlines() or [""]
    return lines[0] if lines[1:] and lines[1].startswith("Traceback ") else lines[-1]


def build_client_error(round: int, failures: Sequence[Failure]) -> Exception:
    """Build the exception that ends a run when a client fails and the scenario has `on_client_error: fail`."""
    first = failures[0]
    others = f" (and {len(failures) - 1} more)" if len(failures) > 1 else ""
    advice = "set `on_client_error: drop` to continue without failed clients"
    line, _, trace = first.text.partition("\n")
    if first.kind in ("non-finite", "shape"):
        return NonFiniteError(f"round {round}, client {first.client}{others}: {line}; {advice}")
    if trace.startswith("Traceback "):  # The first line names the location in the user's code.
        line = line if BATCH_OF_ONE_ADVICE in line else f"{line}; {advice}"
        error = ClientError(f"round {round}, client {first.client}{others}: {line}")
        error.details = trace
        return error
    detail = f"{first.kind}: {first.text}\n" if trace else f"{first.text}; "
    return ClientError(f"round {round}, client {first.client}{others}: {detail}{advice}")
