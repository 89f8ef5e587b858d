"""The round loop that all strategies share.

A round has six phases, each with a metric such as `choose_s`:

1. choose: choose the participants and build the nodes' tasks. This is Flower's `configure_train`, and the rule's `ask`.
2. send: pass the tasks to the nodes.
3. collect: wait while the clients train, and receive one reply per node.
4. step: add up the replies and update the model. This is Flower's `aggregate_train`, and the rule's `step`.
5. record: report the round's metrics, and evaluate the model if that is due.
6. save: write a checkpoint if one is due.

Whatever is optional joins as a `RoundFeature`.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any, Generic, ParamSpec, Protocol, TypeVar

import numpy.typing as npt

from fedsim.backends.grid import CollectedReplies, NodeGrid, RoundWork
from fedsim.clients.update_validation import NO_EXAMPLES, is_injected
from fedsim.core import ClientError, Cohort, Failure, NonFiniteError
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.messages import BATCH_OF_ONE_ADVICE
from fedsim.data.table import Table
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.client_evaluation import ServerModels
from fedsim.engine.round.feature import RoundFeature, RoundRecord, RunState
from fedsim.engine.round.plugin_metrics import PluginMetrics
from fedsim.metrics.class_scores import CLASSES
from fedsim.metrics.events import Evaluated, Event, Notice, RoundDone, Vectors
from fedsim.metrics.limits import LIMITS
from fedsim.metrics.summary_types import Summary
from fedsim.participation import ScheduleHash
from fedsim.participation.simulator import ParticipationSimulator, RoundAttendance
from fedsim.run_folder.formats.rounds import RoundsCsvWriter
from fedsim.scenario import Scenario
from fedsim.system.signals import StopSignals

log = logging.getLogger("fedsim")

P = ParamSpec("P")
T = TypeVar("T")

MAX_TIMINGS = 10_000
"""The timing medians in the summary cover at most this many of the latest rounds."""


class LoopProgress(Protocol):
    """A loop's state between two rounds."""

    @property
    def round(self) -> int:
        """The last completed round."""


class AggregationOutcome(Protocol):
    """The result of a round's step."""

    @property
    def cohort(self) -> Cohort:
        """The clients whose updates arrived."""

    @property
    def failures(self) -> Sequence[Failure]:
        """The clients that failed."""


ProgressT = TypeVar("ProgressT", bound=LoopProgress)
OutcomeT = TypeVar("OutcomeT", bound=AggregationOutcome)


def noop_round_phase_callback(point: str, round: int) -> None:
    """Do nothing; the default of `on_phase`."""


@dataclass(frozen=True)
class CompletedRound(Generic[OutcomeT]):
    """A round after its step: the invited clients, the strategy's result, and each host's busy time."""

    attendance: RoundAttendance
    outcome: OutcomeT
    host_seconds: Mapping[str, float]


@dataclass(frozen=True)
class Evaluation:
    """An evaluation's metrics, its duration, the scores of single clients, and metrics for the summary alone."""

    values: Mapping[str, float]
    seconds: float
    vectors: Vectors
    for_summary: Mapping[str, float] = field(default_factory=dict)
    class_counts: Vector | None = None


PendingEvaluation = Evaluation | Future[Evaluation]


@dataclass(kw_only=True)
class RoundLoop(ABC, Generic[ProgressT, OutcomeT]):
    """Runs the rounds of a simulation, with or without a server, and reports their metrics.

    Parameters
    ----------
    environment : decides which clients are available in each round.
    grid : the back end on which the clients train.
    schedule_hash : a checksum of the participants of all rounds so far.
    emit : receives the run's events.
    signals : defers Ctrl-C and SIGTERM while the state is inconsistent.
    on_phase : is called before each phase with its name and the round, to profile or to simulate a crash.
    check_folder : is called before each round, and raises an error if the run cannot continue.
    """

    experiment: Experiment
    environment: ParticipationSimulator
    grid: NodeGrid
    run_id: str
    schedule_hash: ScheduleHash
    emit: Callable[[Event], None]
    csv: RoundsCsvWriter
    signals: StopSignals
    write_checkpoint: Callable[[], None]
    on_phase: Callable[[str, int], None]
    check_folder: Callable[[int], None]
    features: Sequence[RoundFeature] = ()
    timing_history: dict[str, deque[float]] = field(default_factory=dict)
    latest_results: dict[str, Any] = field(default_factory=lambda: {"final": {}})
    """The latest evaluation, and what features keep for the summary. Checkpoints save it."""
    whole_run_limits: dict[str, str] = field(default_factory=dict)
    """The limits that further rounds could remove. Checkpoints do not save them."""
    status: str = "completed"
    stop_reason: str | None = None
    all_rounds_empty: bool = True
    """Whether no client has taken part in any round that this process ran."""
    round_timings: dict[str, float] = field(default_factory=dict)
    simulated_s: float | None = None
    """The simulated duration of the latest round, which `advance` sets if the run has `devices`."""
    uploads: tuple[Ids, Vector] = field(init=False)
    """The clients that sent something in the latest round, and their bytes. `advance` sets it."""
    last_completed: CompletedRound[OutcomeT] | None = None
    _state: RunState[ProgressT] | None = None
    _evaluations: list[tuple[int, PendingEvaluation, dict[str, float]]] = field(default_factory=list)

    def train(self, rounds: int, until: int | None = None) -> None:
        """Run up to round `rounds`, unless a feature ends the run. `until` is an earlier round after which to pause."""
        if self.progress.round == 0:  # A resumed run has already reported round 0.
            self._begin_evaluation(0, wait=True)
        while self._may_continue(rounds) and self.progress.round < (rounds if until is None else until):
            round = self.progress.round + 1
            self.round_timings = {}
            self.check_folder(round)
            self.grid.update_hosts(round - 1)
            for feature in self.features:
                feature.before_round(round)
            self.on_phase("choose", round)
            work = self.call_and_record_duration("choose_s", self._choose, round)
            self.on_phase("send", round)
            sent = self.call_and_record_duration("send_s", self.grid.send_training_tasks, work)
            self.on_phase("collect", round)
            replies = self.call_and_record_duration("collect_s", self.grid.collect, sent)
            self.on_phase("step", round)
            # The step, the record and the checkpoint happen together or not at all.
            with self.signals.defer_signals():
                self.last_completed = self.step(round, replies)
                self.on_phase("record", round)
                self.record_round(round, self.last_completed, last=round == rounds)
                self.on_phase("save", round)
                self.save_checkpoint_if_due(round)
            # The next round reuses the memory of this one's sums.
            self.last_completed = None
            del work, sent, replies
        self.report_background_evaluations(wait=True)
        for feature in self.features:
            feature.finish()

    def _may_continue(self, rounds: int) -> bool:
        ends = [end for feature in self.features if (end := feature.between_rounds())]
        if self.progress.round >= rounds:  # A condition that is first met in the last round stops nothing.
            ends = [end for end in ends if end[0] != "stopped"]
        self.status, self.stop_reason = ends[0] if ends else ("completed", None)
        return not ends

    def _choose(self, round: int) -> RoundWork:
        work = self.choose_participants(round)
        for feature in self.features:
            work = feature.after_choice(round, work)
        return work

    @abstractmethod
    def choose_participants(self, round: int) -> RoundWork:
        """Choose the clients of a round, and build the tasks for their nodes."""

    @abstractmethod
    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[OutcomeT]:
        """Aggregate the replies and update the models."""

    def check_client_failures(self, round: int, failures: Sequence[Failure]) -> None:
        """Raise an error if a client failed and the scenario has `on_client_error: fail`."""
        if not failures:
            return
        for feature in self.features:
            feature.on_failures(round, failures)
        errors = [failure for failure in failures if failure.kind != NO_EXAMPLES]
        if errors and self.experiment.scenario.on_client_error == "fail":
            raise build_client_error(self.experiment.scenario, round, errors)

    def record_round(self, round: int, completed: CompletedRound[OutcomeT], *, last: bool) -> None:
        """Count a round as completed, report its metrics, and evaluate the model if that is due."""
        start = perf_counter()
        outcome = completed.outcome
        before = self.progress
        self.state.progress, values = self.advance(round, completed)
        values |= self.compute_round_timings(completed.host_seconds)
        self.environment.add_round_to_schedule_hash(self.schedule_hash, completed.attendance)
        self.all_rounds_empty = self.all_rounds_empty and not len(outcome.cohort)
        self.report_background_evaluations(wait=False)
        due = last or round % self.experiment.scenario.evaluate.every == 0
        record = RoundRecord(round, completed.attendance, outcome, before, values, due, self.is_model_finite())
        for feature in self.features:
            feature.after_step(record)
        due = record.is_evaluated and record.is_finite
        # This excludes the time to write the row, which the row itself cannot contain.
        values |= self.plugin_metrics.drop_replaced({"record_s": perf_counter() - start})
        reported = self.plugin_metrics.resolve_round(values)
        self.csv.add(round, reported, awaits_evaluation=due)
        vectors = {"participants": outcome.cohort.clients}
        if due:
            vectors |= self.build_per_client_metrics(round, completed)
            for feature in self.features:
                vectors |= feature.describe_clients()
        self.emit(RoundDone(run=self.run_id, round=round, values=reported, vectors=vectors))
        for failure in outcome.failures:
            self.emit(build_client_failure_notice(self.run_id, round, failure))
        if due:
            self._begin_evaluation(round, wait=self.awaits_evaluations)
        timings = {name: value for name, value in values.items() if name.endswith("_s")}
        round_s = sum(self.round_timings.values())
        self.record_round_phase_timings({**timings, "updates_per_s": len(outcome.cohort) / round_s})

    @property
    @abstractmethod
    def plugin_metrics(self) -> PluginMetrics:
        """Makes room for the metrics that the user's code returns."""

    @abstractmethod
    def advance(self, round: int, completed: CompletedRound[OutcomeT]) -> tuple[ProgressT, dict[str, float]]:
        """Return the progress after a round, and the round's metrics."""

    @abstractmethod
    def is_model_finite(self) -> bool:
        """Return whether the model is free of NaN and infinity."""

    def list_started_clients(self, attendance: RoundAttendance, outcome: OutcomeT) -> Ids:
        """Return the client of each training that began in a round, even if it was then lost or late."""
        return attendance.scheduled

    def build_per_client_metrics(self, round: int, completed: CompletedRound[OutcomeT]) -> dict[str, npt.NDArray[Any]]:
        """Return the metrics that have one value per client. They are reported only in rounds with an evaluation."""
        return {}

    @property
    def awaits_evaluations(self) -> bool:
        """Whether each round waits for the evaluation before it."""
        return any(feature.awaits_evaluations for feature in self.features)

    def _begin_evaluation(self, round: int, *, wait: bool) -> None:
        added = {name: value for feature in self.features for name, value in feature.before_evaluation(round).items()}
        self._evaluations.append((round, self.evaluate(round), added))
        self.report_background_evaluations(wait=wait)

    @abstractmethod
    def evaluate(self, round: int) -> PendingEvaluation:
        """Evaluate the model, at once or while the next round trains."""

    def score_clients(self, round: int, models: ServerModels) -> Any:
        """Return what a feature has scored on the nodes, or None."""
        return next(filter(None, (feature.score_clients(round, models) for feature in self.features)), None)

    def report_background_evaluations(self, *, wait: bool) -> None:
        """Report the evaluations that have finished, in the order of their rounds. With `wait`, wait for all."""
        while self._evaluations:
            round, evaluation, added = self._evaluations[0]
            if not isinstance(evaluation, Evaluation):
                if not (wait or evaluation.done()):
                    return
                evaluation = evaluation.result()  # A signal can interrupt the wait, so the entry is removed afterward.
            with self.signals.defer_signals():
                del self._evaluations[0]
                self.report_evaluation(round, evaluation, added)

    def report_evaluation(self, round: int, evaluation: Evaluation, added: Mapping[str, float]) -> None:
        """Pass an evaluation, with the metrics that features `added`, to the features and the run's outputs."""
        values = self.plugin_metrics.resolve_evaluation(round, {**evaluation.values, **added})
        for feature in self.features:
            feature.after_evaluation(round, values)
        self.latest_results["final"] = {"round": round, **values, **evaluation.for_summary}
        if evaluation.class_counts is not None:
            self.latest_results[CLASSES] = evaluation.class_counts.ravel().tolist()
        values |= self.plugin_metrics.drop_replaced({"evaluate_s": evaluation.seconds})
        self.record_round_phase_timings({"evaluate_s": evaluation.seconds})
        self.csv.add_evaluation(round, values)
        self.emit(Evaluated(run=self.run_id, round=round, values=values, vectors=evaluation.vectors))

    def cancel_background_evaluations(self) -> None:
        """Discard the evaluations that are not reported yet, because the run rolls back to a checkpoint."""
        for _, evaluation, _ in self._evaluations:
            if not isinstance(evaluation, Evaluation):
                evaluation.cancel()  # One that has started continues, and its result is ignored.
        self._evaluations.clear()

    def save_checkpoint_if_due(self, round: int) -> None:
        """Write a checkpoint if the round is a multiple of `checkpoint.every`."""
        every = self.experiment.scenario.checkpoint and self.experiment.scenario.checkpoint.every
        if every and round % every == 0:
            self.report_background_evaluations(wait=True)  # A resumed run would not evaluate these rounds again.
            start = perf_counter()
            self.write_checkpoint()
            self.record_round_phase_timings({"save_s": perf_counter() - start})

    def create_initial_state(self) -> RunState[ProgressT]:
        """Return the state before round 1, which is also the template for reading a checkpoint."""
        state = RunState(self.create_initial_progress())
        for feature in self.features:
            feature.start(state)
        return state

    @abstractmethod
    def create_initial_progress(self) -> ProgressT:
        """Return the loop's own state before round 1."""

    def restore(self, state: RunState[ProgressT]) -> None:
        """Continue from the initial state or a checkpoint."""
        self._state = state
        self.restore_strategy_state(state.progress)
        for feature in self.features:
            feature.restore(state)

    @abstractmethod
    def restore_strategy_state(self, progress: ProgressT) -> None:
        """Give the strategy its part of the state."""

    @property
    def state(self) -> RunState[ProgressT]:
        """What a checkpoint saves. The hosts save the clients' state separately."""
        assert self._state is not None, "`restore` must be called first"
        return self._state

    @property
    def progress(self) -> ProgressT:
        """The loop's state after the last completed round."""
        return self.state.progress

    @property
    def is_training_state_loaded(self) -> bool:
        """Whether `restore` has been called."""
        return self._state is not None

    @property
    def last_round(self) -> int:
        """The last completed round, or 0."""
        return 0 if self._state is None else self.progress.round

    def warn(self, kind: str, text: str) -> None:
        """Log what limits the result, and keep the first text of each kind for the summary."""
        log.warning("%s", text)
        self.keep_limit(kind, text)

    def keep_limit(self, kind: str, text: str) -> None:
        """Keep a limit for the summary without logging it."""
        kept = self.latest_results.get(LIMITS, {})
        if kind not in kept:
            self.latest_results[LIMITS] = {**kept, kind: text}

    def warn_of_whole_run(self, kind: str, text: str) -> None:
        """Log and keep a limit that a resumed run must find anew."""
        log.warning("%s", text)
        self.whole_run_limits[kind] = text

    def summarize_features(self) -> Summary:
        """Return the features' entries of the run's summary."""
        features = self.features if self.is_training_state_loaded else ()
        summary: Summary = {}
        for feature in features:
            summary |= feature.summarize()
        return summary

    @abstractmethod
    def collect_final_models(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Return the final model as the arrays to save, and as one array for a checksum."""

    def record_round_phase_timings(self, seconds: Mapping[str, float]) -> None:
        """Keep the durations of the latest rounds, for the medians in the summary."""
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
        """Return the seconds of each phase, of the slowest host's training, of transfers, and of idle hosts."""
        timings = dict(self.round_timings)
        hosts = list(host_seconds.values())
        slowest = max(hosts, default=0.0)
        timings["train_s"] = slowest
        timings["ship_s"] = max(0.0, timings["collect_s"] - slowest)  # Two clocks may give a negative difference.
        timings["reduce_s"] = timings["step_s"]
        timings["idle_s"] = sum(slowest - host for host in hosts)
        # This sums only the measured phases, because `train_s` and `ship_s` are parts of `collect_s`.
        timings["round_s"] = sum(self.round_timings.values())
        return timings


AnyRoundLoop = RoundLoop[Any, Any]


def build_client_failure_notice(run: str, round: int, failure: Failure) -> Notice:
    """Return the log event that reports that a client failed in a round, with one line of its error message."""
    line = _extract_error_line(failure.text) or failure.kind
    return Notice(run=run, round=round, kind=failure.kind, text=line, client=failure.client)


def _extract_error_line(text: str) -> str:
    """Return the most useful line of an error: the line before its traceback, or else the last line."""
    lines = text.splitlines() or [""]
    return lines[0] if lines[1:] and lines[1].startswith("Traceback ") else lines[-1]


def has_overflowed(failure: Failure) -> bool:
    """Return whether a client's training ended in NaN or infinity by itself."""
    return failure.kind == "non-finite" and not is_injected(failure)


def advise_against_overflow(scenario: Scenario) -> str:
    """Return what to change if local training diverges."""
    if scenario.client.app is not None:
        return "lower `client.lr`, or the app's own learning rate if it ignores that"
    if isinstance(scenario.data, Table) and not scenario.data.scale_label:
        return "lower `client.lr`, or set `data.scale_label: true` if the label is a large number"
    return "lower `client.lr`"


def build_client_error(scenario: Scenario, round: int, failures: Sequence[Failure]) -> Exception:
    """Build the exception that ends a run when a client fails and the scenario has `on_client_error: fail`."""
    first = failures[0]
    others = f" (and {len(failures) - 1} more)" if len(failures) > 1 else ""
    advice = "set `on_client_error: drop` to continue without failed clients"
    line, _, trace = first.text.partition("\n")
    if has_overflowed(first):
        advice = f"{advise_against_overflow(scenario)}; if only some clients are faulty, set `on_client_error: drop`"
    if first.kind in ("non-finite", "shape"):
        return NonFiniteError(f"round {round}, client {first.client}{others}: {line}; {advice}")
    if trace.startswith("Traceback "):  # The first line names the location in the user's code.
        line = line if BATCH_OF_ONE_ADVICE in line else f"{line}; {advice}"
        error = ClientError(f"round {round}, client {first.client}{others}: {line}")
        error.details = trace
        return error
    detail = f"{first.kind}: {first.text}\n" if trace else f"{first.text}; "
    return ClientError(f"round {round}, client {first.client}{others}: {detail}{advice}")
