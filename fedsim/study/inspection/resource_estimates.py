"""Estimate a run's cohort sizes, memory, disk space and duration from its scenario and a few trial rounds."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from statistics import median
from typing import Any

from fedsim.core import CapacityError
from fedsim.core.reply_sums import MAX_HELD_BYTES
from fedsim.core.state_serialization import flatten_state
from fedsim.core.strategy_traits import read_traits
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.experiment.privacy_plan import predict_privacy
from fedsim.engine.run.host_count import MIN_HOST_BYTES, MODEL_COPIES_PER_HOST
from fedsim.engine.run.memory_capacity import MAX_USED_FRACTION, estimate_client_state_size, format_bytes
from fedsim.engine.run.run import execute_run
from fedsim.engine.run.temporary_folder import temporary_run_folder
from fedsim.engine.trained.unseen_tests import without_warnings
from fedsim.metrics import Evaluated, Event, MetricsConfig, RoundDone
from fedsim.metrics.peak_rss import peak_rss_bytes
from fedsim.metrics.sinks.base import Sink
from fedsim.participation.buffered.schedule_lookahead import AsyncScheduleSummary, summarize_async_schedule
from fedsim.participation.schedules.statistics import summarize_participation_process
from fedsim.participation.traces.pace import assume_short_rounds
from fedsim.scenario import (
    EvaluationConfig,
    MultiprocessEngine,
    RayEngine,
    Scenario,
    ValueWithSource,
    get_value_sources,
)
from fedsim.strategies.gossip import Gossip
from fedsim.system.process_resources import count_usable_cores, read_free_ram, read_free_shared_memory

SAMPLED_ROUNDS = 1_000
"""The maximum number of rounds of the participation schedule to sample."""

# The approximate bytes per metric value in the database, and the number of values per round.
BYTES_PER_METRIC_VALUE = 60
METRIC_VALUES_PER_ROUND = 27


@dataclass(frozen=True)
class CohortSizeEstimate:
    """How many clients take part per round: the expected number, the observed range, and how often none does."""

    expected: float
    smallest: int
    largest: int
    sampled_rounds: int
    empty_probability: float
    is_exact: bool
    """Whether `empty_probability` is exact, and not just the fraction of empty rounds in a sample."""


@dataclass(frozen=True)
class ResourceRequirement:
    """The bytes of RAM, disk or Ray object store that one part of a run needs, with a note on the calculation."""

    name: str
    nbytes: int
    resource: str
    note: str


@dataclass(frozen=True)
class TrialRunTimings:
    """The timings, in seconds, of the short run from which `fedsim plan` estimates a full run's duration.

    They cover startup, one round, one evaluation, and one estimate of the update's bias and variance.
    """

    rounds: int
    startup_s: float
    round_s: float
    fastest_s: float
    slowest_s: float
    evaluate_s: float
    probe_s: float


@dataclass(frozen=True)
class RunResourceEstimate:
    """The result of `fedsim plan`: a run's estimated cohort sizes, memory, disk space and duration."""

    scenario: Scenario
    num_clients: int
    num_parameters: int
    cohorts: CohortSizeEstimate
    requirements: tuple[ResourceRequirement, ...]
    free_bytes: Mapping[str, int]
    timings: TrialRunTimings | None = None
    privacy: Mapping[str, Any] | None = None

    @property
    def settings(self) -> dict[str, ValueWithSource]:
        """Every setting of the scenario by dotted key, with its source: a file, an override or the default."""
        return get_value_sources(self.scenario)

    @property
    def num_evaluations(self) -> int:
        """How often a run evaluates the model: at round 0, every `evaluate.every` rounds, and after the last round."""
        return 1 + ceil(self.scenario.rounds / self.scenario.evaluate.every)

    @property
    def total_s(self) -> float | None:
        """The estimated duration of the whole run in seconds, or None if no rounds were timed to base it on."""
        if self.timings is None:
            return None
        probes = self.scenario.rounds // self.scenario.probe.every if self.scenario.probe else 0
        rare = self.num_evaluations * self.timings.evaluate_s + probes * self.timings.probe_s
        return self.timings.startup_s + self.scenario.rounds * self.timings.round_s + rare

    def get_required_bytes(self, resource: str) -> int:
        """Return the total bytes that the run needs of one resource: `ram`, `disk` or `object store`."""
        return sum(need.nbytes for need in self.requirements if need.resource == resource)

    def check_memory_and_disk_suffice(self) -> None:
        """Check that this machine has enough memory and disk space for the run.

        Raises
        ------
        CapacityError : a resource is too small. The message names the resource and its largest use.
        """
        lines = []
        for resource, free in self.free_bytes.items():
            if self.get_required_bytes(resource) > MAX_USED_FRACTION * free:
                largest = max(
                    (need for need in self.requirements if need.resource == resource), key=lambda need: need.nbytes
                )
                lines.append(
                    f"{resource}: {format_bytes(self.get_required_bytes(resource))} needed, {format_bytes(free)} free; "
                    "the largest use is "
                    f"{largest.name}: {format_bytes(largest.nbytes)} ({largest.note})"
                )
        if lines:
            advice = "try fewer clients, a smaller model, `memory: {tier: disk}` or `memory: {dtype: bfloat16}`"
            raise CapacityError("\n".join(["this run does not fit on this machine", *lines, advice]))


def estimate_run_resources(scenario: Scenario, *, probe_rounds: int = 5) -> RunResourceEstimate:
    """Estimate the memory, disk space and time that a run of a scenario needs, for `fedsim plan`.

    To estimate the time, fedsim trains `probe_rounds` rounds in a temporary folder. This is skipped if `probe_rounds`
    is 0, or if the machine has too little memory or disk space. Call `check_memory_and_disk_suffice` on the result to
    report such a shortage.

    Raises
    ------
    ScenarioError : the scenario is invalid, as it would be for a real run.
    """
    experiment = build_experiment(scenario)
    free = {"ram": read_free_ram(), "disk": shutil.disk_usage(Path.cwd()).free}
    if isinstance(scenario.engine, RayEngine) and scenario.engine.address == "local":
        # Ray's object store takes 30% of RAM, limited by the available shared memory.
        free["object store"] = min(read_free_shared_memory(), int(0.3 * free["ram"]))
    cohorts = estimate_cohort_sizes(experiment)
    estimate = RunResourceEstimate(
        scenario=scenario,
        num_clients=experiment.population.num_clients,
        num_parameters=experiment.trainer.layout.size,
        privacy=predict_privacy(experiment),
        cohorts=cohorts,
        requirements=tuple(list_memory_and_disk_needs(experiment, cohorts)),
        free_bytes=free,
    )
    fits = all(
        estimate.get_required_bytes(resource) <= MAX_USED_FRACTION * available for resource, available in free.items()
    )
    return replace(estimate, timings=time_trial_rounds(experiment, probe_rounds)) if probe_rounds and fits else estimate


def estimate_cohort_sizes(experiment: Experiment) -> CohortSizeEstimate:
    """Estimate how many clients take part per round, ignoring clients that miss a deadline or crash."""
    rounds = min(experiment.scenario.rounds, SAMPLED_ROUNDS)
    if experiment.scenario.buffered_server is not None:
        sizes = _summarize_async_update_arrivals(experiment).buffer_sizes
        return CohortSizeEstimate(
            float(sizes.mean()), int(sizes.min()), int(sizes.max()), rounds, float((sizes == 0).mean()), False
        )
    assume_short_rounds(experiment.process, rounds)
    summary = summarize_participation_process(experiment.process, rounds)
    p = summary.probabilities
    return CohortSizeEstimate(
        expected=float(summary.cohort_sizes.mean() if p is None else p.sum()),
        smallest=int(summary.cohort_sizes.min()),
        largest=int(summary.cohort_sizes.max()),
        sampled_rounds=rounds,
        empty_probability=float((summary.cohort_sizes == 0).mean())
        if summary.empty_round_probability is None
        else summary.empty_round_probability,
        is_exact=summary.empty_round_probability is not None,
    )


def _summarize_async_update_arrivals(experiment: Experiment) -> AsyncScheduleSummary:
    server = experiment.scenario.buffered_server
    assert server is not None
    return summarize_async_schedule(
        experiment.arrival_schedule, min(experiment.scenario.rounds, SAMPLED_ROUNDS), server.max_staleness
    )


def _list_async_training_ram_needs(experiment: Experiment) -> Iterator[ResourceRequirement]:
    """Yield the RAM that an asynchronous run needs for clients whose updates have not yet reached the server."""
    if experiment.scenario.buffered_server is None:
        return
    summary = _summarize_async_update_arrivals(experiment)
    layout = experiment.trainer.layout
    sampled = f"at most, in the first {len(summary.buffer_sizes):,} steps"
    note = f"{summary.max_model_versions:,} versions x {4 * layout.num_param_and_buffer_elements:,} bytes {sampled}"
    yield ResourceRequirement(
        "model versions", summary.max_model_versions * 4 * layout.num_param_and_buffer_elements, "ram", note
    )
    if experiment.trainer.kernel_choice.prefers_groups:
        note = f"{summary.max_jobs:,} jobs x {4 * layout.size:,} bytes {sampled}"
        yield ResourceRequirement("updates in flight", summary.max_jobs * 4 * layout.size, "ram", note)


def list_memory_and_disk_needs(experiment: Experiment, cohorts: CohortSizeEstimate) -> Iterator[ResourceRequirement]:
    """Yield the RAM and disk space that a run will need, beyond what its data, model and process already use."""
    scenario = experiment.scenario
    population = experiment.population
    size = experiment.trainer.layout.size
    nodes = experiment.num_nodes
    data = experiment.data.nbytes
    rule = scenario.strategy
    need = estimate_client_state_size(experiment, Path.cwd())
    if rule.rule is not None:
        params = experiment.trainer.create_initial_model()[:size]
        states = [rule.rule.start(params, population)]
        if rule.rule.server_optimizer is not None:
            states.append(rule.rule.server_optimizer.init(params))
        server_bytes = sum(array.nbytes for state in states for array in flatten_state(state).values())
        yield ResourceRequirement("server state", server_bytes, "ram", f"of {read_traits(scenario.strategy).name}")
    if isinstance(rule, Gossip):
        size_note = f"{population.num_clients:,} clients x {4 * size:,} bytes"
        resource = "ram" if need is None else need.tier
        yield ResourceRequirement("client models", 4 * size * population.num_clients, resource, size_note)
        if rule.asynchronous is not None and (limit := rule.asynchronous.max_waiting):
            note = f"at most {limit:,} for each of {size_note}"
            yield ResourceRequirement("waiting models", 4 * size * population.num_clients * limit, "ram", note)
    else:
        if scenario.server.average_rounds is not None:
            values = experiment.trainer.layout.num_param_and_buffer_elements
            yield ResourceRequirement("average model", 4 * values, "ram", f"{values:,} float32 values")
        # Large replies are added as they arrive, and the driver then holds the totals and one reply.
        held = min(nodes, max(2, MAX_HELD_BYTES // max(1, 16 * size)))
        yield ResourceRequirement(
            "aggregated updates", 2 * 8 * size * held, "ram", f"{held} replies x 2 sums x {size:,} float64 values"
        )
    if need is not None:
        note = f"{need.num_clients:,} clients with state x {need.bytes_per_client:,} bytes"
        yield ResourceRequirement("stored client state", need.total_bytes, need.tier, note)
    in_flight = list(_list_async_training_ram_needs(experiment))
    yield from in_flight
    hosts = scenario.count_hosts(population.num_clients)
    count = min(population.num_clients, hosts if isinstance(hosts, int) else count_usable_cores())
    if isinstance(scenario.engine, MultiprocessEngine):
        each = MIN_HOST_BYTES + MODEL_COPIES_PER_HOST * 4 * size
        yield ResourceRequirement("host processes", count * each, "ram", f"{count} x about {format_bytes(each)}")
    if isinstance(scenario.engine, RayEngine) and scenario.engine.address == "local":
        base = max(0, peak_rss_bytes() - data)
        yield ResourceRequirement(
            "host processes", count * base, "ram", f"{count} x {format_bytes(base)}, the size of this process"
        )
        yield ResourceRequirement("training data", data, "object store", "one copy for all hosts")
        yield ResourceRequirement(
            "parameters in transit", 2 * 4 * size, "object store", "the current and the previous round"
        )
    stored = int(scenario.rounds * (BYTES_PER_METRIC_VALUE * METRIC_VALUES_PER_ROUND + 8 * cohorts.expected))
    yield ResourceRequirement("metrics", stored, "disk", f"{scenario.rounds:,} rounds in the database and rounds.csv")
    if scenario.checkpoint is not None:
        state_bytes = 0 if need is None else need.total_bytes
        each_bytes = 4 * size + state_bytes + sum(requirement.nbytes for requirement in in_flight)
        # One extra, because the oldest checkpoint is deleted only after the new one is complete.
        note = f"{scenario.checkpoint.keep + 1} x {format_bytes(each_bytes)}"
        yield ResourceRequirement("checkpoints", each_bytes * (scenario.checkpoint.keep + 1), "disk", note)


def time_trial_rounds(experiment: Experiment, rounds: int) -> TrialRunTimings:
    """Time a few rounds of the scenario. The first round is a warm-up and is not counted."""
    scenario = experiment.scenario
    short = replace(
        scenario,
        rounds=min(rounds, scenario.rounds),
        metrics=MetricsConfig(),
        evaluate=EvaluationConfig(every=rounds),
        checkpoint=None,
        stop=None,
        # Probe once, after the warm-up round.
        probe=None if scenario.probe is None else replace(scenario.probe, every=max(2, rounds)),
    )
    collector = _InMemoryMetricSink()
    # What such a short run warns of, such as clients that never train, need not hold for the whole run.
    with temporary_run_folder("fedsim-plan-") as folder, without_warnings():
        run = execute_run(short, out=folder, sinks=[collector], data=experiment.data)
    seconds = collector.get_values("round_s")
    steady = seconds[1:] or seconds
    record_seconds = collector.get_values("record_s")
    return TrialRunTimings(
        rounds=len(seconds),
        startup_s=float(run.summary["timing"]["startup_s"]),
        round_s=median(steady) + median(record_seconds or [0.0]),
        fastest_s=min(steady),
        slowest_s=max(steady),
        evaluate_s=min(collector.get_values("evaluate_s"), default=0.0),
        probe_s=max(collector.get_values("probe_s"), default=0.0),
    )


class _InMemoryMetricSink(Sink):
    """A metrics sink that keeps in memory the metrics of the short run that `fedsim plan` uses to measure speed."""

    def __init__(self) -> None:
        self._values: list[Mapping[str, float]] = []

    def write(self, events: Sequence[Event]) -> None:
        self._values += [event.values for event in events if isinstance(event, RoundDone | Evaluated)]

    def get_values(self, metric: str) -> list[float]:
        """Return all values of one metric, in order, from the short run that `fedsim plan` uses to measure speed."""
        return [values[metric] for values in self._values if metric in values]
