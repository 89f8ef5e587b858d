"""Estimate a run's cohort sizes, memory, disk space and duration from its scenario and a few trial rounds."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from statistics import median

from fedsim.core import CapacityError
from fedsim.core.state import flatten
from fedsim.engine.experiment import Experiment, build
from fedsim.engine.run.capacity import HEADROOM, estimate_client_state, format_bytes
from fedsim.engine.run.run import execute
from fedsim.metrics import Evaluated, Event, MetricsConfig, RoundDone
from fedsim.metrics.peak_rss import peak_rss_bytes
from fedsim.metrics.sinks.base import Sink
from fedsim.participation.buffered.forecast import ScheduleSummary, summarize_arrivals
from fedsim.participation.schedules.statistics import summarize_process
from fedsim.scenario import Evaluate, Ray, Scenario, Sourced, sources
from fedsim.strategies.gossip import Gossip
from fedsim.system.portable import free_ram, free_shared

SAMPLED_ROUNDS = 1_000
"""The maximum number of rounds of the participation schedule to sample."""
VALUE_BYTES, NUM_VALUES = 60, 27
"""The approximate bytes per metric value in the database, and the number of values per round."""


@dataclass(frozen=True)
class CohortSizes:
    """How many clients take part per round: the expected number, the observed range, and how often none does."""

    expected: float
    smallest: int
    largest: int
    rounds: int
    empty: float
    exact: bool
    """Whether `empty_probability` is exact, and not just the fraction of empty rounds in a sample."""


@dataclass(frozen=True)
class ResourceRequirement:
    """The bytes of RAM, disk or Ray object store that one part of a run needs, with a note on the calculation."""

    name: str
    count: int
    place: str
    note: str


@dataclass(frozen=True)
class TrialTimings:
    """The seconds that a short trial run took to start, run a round, evaluate, and estimate bias and variance."""

    rounds: int
    startup_s: float
    round_s: float
    fastest_s: float
    slowest_s: float
    evaluate_s: float
    probe_s: float


@dataclass(frozen=True)
class RunEstimate:
    """The result of `fedsim plan`: a run's estimated cohort sizes, memory, disk space and duration."""

    scenario: Scenario
    num_clients: int
    num_parameters: int
    cohorts: CohortSizes
    needs: tuple[ResourceRequirement, ...]
    free: Mapping[str, int]
    speed: TrialTimings | None = None

    @property
    def values(self) -> dict[str, Sourced]:
        """Every setting of the scenario by dotted key, with its source: a file, an override or the default."""
        return sources(self.scenario)

    @property
    def evaluations(self) -> int:
        """The number of evaluations: at round 0, every `evaluate.every` rounds, and after the last round."""
        return 1 + ceil(self.scenario.rounds / self.scenario.evaluate.every)

    @property
    def total_s(self) -> float | None:
        """The estimated total duration in seconds, or None if no trial rounds were run."""
        if self.speed is None:
            return None
        probes = self.scenario.rounds // self.scenario.probe.every if self.scenario.probe else 0
        rare = self.evaluations * self.speed.evaluate_s + probes * self.speed.probe_s
        return self.speed.startup_s + self.scenario.rounds * self.speed.round_s + rare

    def get_required_bytes(self, resource: str) -> int:
        """Return the total bytes that the run needs of one resource: `ram`, `disk` or `object store`."""
        return sum(need.count for need in self.needs if need.place == resource)

    def check(self) -> None:
        """Check that this machine has enough memory and disk space for the run.

        Raises
        ------
        CapacityError : a resource is too small. The message names the resource and its largest use.
        """
        lines = []
        for resource, free in self.free.items():
            if self.get_required_bytes(resource) > HEADROOM * free:
                largest = max((need for need in self.needs if need.place == resource), key=lambda need: need.count)
                lines.append(
                    f"{resource}: {format_bytes(self.get_required_bytes(resource))} needed, {format_bytes(free)} free; "
                    "the largest use is "
                    f"{largest.name}: {format_bytes(largest.count)} ({largest.note})"
                )
        if lines:
            advice = "try fewer clients, a smaller model, `memory: {tier: disk}` or `memory: {dtype: bfloat16}`"
            raise CapacityError("\n".join(["this run does not fit on this machine", *lines, advice]))


def estimate_run(scenario: Scenario, *, probe_rounds: int = 5) -> RunEstimate:
    """Estimate a run's resources, and time `probe_rounds` trial rounds in a temporary folder.

    The trial is skipped if `probe_rounds` is 0 or the run does not fit. `check_capacity` reports what does not fit.

    Raises
    ------
    ScenarioError : the scenario is invalid, as it would be for a real run.
    """
    experiment = build(scenario)
    free = {"ram": free_ram(), "disk": shutil.disk_usage(Path.cwd()).free}
    if isinstance(scenario.engine, Ray) and scenario.engine.address == "local":
        # Ray's object store takes 30% of RAM, limited by the available shared memory.
        free["object store"] = min(free_shared(), int(0.3 * free["ram"]))
    cohorts = estimate_cohort_sizes(experiment)
    estimate = RunEstimate(
        scenario=scenario,
        num_clients=experiment.population.num_clients,
        num_parameters=experiment.trainer.layout.size,
        cohorts=cohorts,
        needs=tuple(list_requirements(experiment, cohorts)),
        free=free,
    )
    fits = all(estimate.get_required_bytes(resource) <= HEADROOM * available for resource, available in free.items())
    return replace(estimate, speed=time_trial_rounds(experiment, probe_rounds)) if probe_rounds and fits else estimate


def estimate_cohort_sizes(experiment: Experiment) -> CohortSizes:
    """Estimate how many clients take part per round, ignoring clients that miss a deadline or crash."""
    rounds = min(experiment.scenario.rounds, SAMPLED_ROUNDS)
    if experiment.scenario.buffered is not None:
        sizes = _summarize_arrivals(experiment).sizes
        return CohortSizes(
            float(sizes.mean()), int(sizes.min()), int(sizes.max()), rounds, float((sizes == 0).mean()), False
        )
    summary = summarize_process(experiment.process, rounds)
    p = summary.probabilities
    return CohortSizes(
        expected=float(summary.sizes.mean() if p is None else p.sum()),
        smallest=int(summary.sizes.min()),
        largest=int(summary.sizes.max()),
        rounds=rounds,
        empty=float((summary.sizes == 0).mean()) if summary.empty_probability is None else summary.empty_probability,
        exact=summary.empty_probability is not None,
    )


def _summarize_arrivals(experiment: Experiment) -> ScheduleSummary:
    server = experiment.scenario.buffered
    assert server is not None
    return summarize_arrivals(
        experiment.arrivals, min(experiment.scenario.rounds, SAMPLED_ROUNDS), server.max_staleness
    )


def _list_async_requirements(experiment: Experiment) -> Iterator[ResourceRequirement]:
    """Yield the memory that an asynchronous run needs for the client jobs that are still in progress."""
    if experiment.scenario.buffered is None:
        return
    summary, layout = _summarize_arrivals(experiment), experiment.trainer.layout
    sampled = f"at most, in the first {len(summary.sizes):,} steps"
    note = f"{summary.most_versions:,} versions x {4 * layout.total:,} bytes {sampled}"
    yield ResourceRequirement("model versions", summary.most_versions * 4 * layout.total, "ram", note)
    if experiment.trainer.plan.lane > 1:
        note = f"{summary.most_jobs:,} jobs x {4 * layout.size:,} bytes {sampled}"
        yield ResourceRequirement("updates in flight", summary.most_jobs * 4 * layout.size, "ram", note)


def list_requirements(experiment: Experiment, cohorts: CohortSizes) -> Iterator[ResourceRequirement]:
    """Yield the memory and disk space that a run needs in addition to its loaded data, model and process."""
    scenario, population = experiment.scenario, experiment.population
    size, nodes, data = experiment.trainer.layout.size, experiment.num_nodes, experiment.data.nbytes
    rule, need = scenario.strategy, estimate_client_state(experiment, Path.cwd())
    if rule.rule is not None:
        state = flatten(rule.rule.start(experiment.trainer.create_initial_model()[:size], population))
        yield ResourceRequirement(
            "server state", sum(array.nbytes for array in state.values()), "ram", f"of {scenario.strategy.name}"
        )
    if isinstance(rule, Gossip):
        size_note = f"{population.num_clients:,} clients x {4 * size:,} bytes"
        resource = "ram" if need is None else need.tier
        yield ResourceRequirement("client models", 4 * size * population.num_clients, resource, size_note)
    else:
        yield ResourceRequirement(
            "aggregated updates", 2 * 8 * size * nodes, "ram", f"{nodes} nodes x {size:,} parameters, in float64"
        )
    if need is not None:
        note = f"{need.clients:,} participating clients x {need.each:,} bytes"
        yield ResourceRequirement("stored client state", need.total, need.tier, note)
    in_flight = list(_list_async_requirements(experiment))
    yield from in_flight
    if isinstance(scenario.engine, Ray) and scenario.engine.address == "local":
        hosts = scenario.hosts_for(population.num_clients)
        count = hosts if isinstance(hosts, int) else nodes
        base = max(0, peak_rss_bytes() - data)
        yield ResourceRequirement(
            "host processes", count * base, "ram", f"{count} x {format_bytes(base)}, the size of this process"
        )
        yield ResourceRequirement("training data", data, "object store", "one copy for all hosts")
        yield ResourceRequirement(
            "parameters in transit", 2 * 4 * size, "object store", "the current and the previous round"
        )
    stored = int(scenario.rounds * (VALUE_BYTES * NUM_VALUES + 8 * cohorts.expected))
    yield ResourceRequirement("metrics", stored, "disk", f"{scenario.rounds:,} rounds in the database and rounds.csv")
    if scenario.checkpoint is not None:
        state_bytes = 0 if need is None else need.total
        each_bytes = 4 * size + state_bytes + sum(requirement.count for requirement in in_flight)
        # One extra, because the oldest checkpoint is deleted only after the new one is complete.
        note = f"{scenario.checkpoint.keep + 1} x {format_bytes(each_bytes)}"
        yield ResourceRequirement("checkpoints", each_bytes * (scenario.checkpoint.keep + 1), "disk", note)


def time_trial_rounds(experiment: Experiment, rounds: int) -> TrialTimings:
    """Time a few rounds of the scenario. The first round is a warm-up and is not counted."""
    scenario = experiment.scenario
    short = replace(
        scenario,
        rounds=min(rounds, scenario.rounds),
        metrics=MetricsConfig(),
        evaluate=Evaluate(every=rounds),
        checkpoint=None,
        stop=None,
        # Probe once, after the warm-up round.
        probe=None if scenario.probe is None else replace(scenario.probe, every=max(2, rounds)),
    )
    collector = _MetricCollector()
    with tempfile.TemporaryDirectory(prefix="fedsim-plan-") as folder:
        run = execute(short, out=Path(folder) / "run", sinks=[collector], data=experiment.data)
    seconds = collector.get_values("round_s")
    steady = seconds[1:] or seconds
    record_seconds = collector.get_values("record_s")
    return TrialTimings(
        rounds=len(seconds),
        startup_s=float(run.summary["timing"]["startup_s"]),
        round_s=median(steady) + median(record_seconds or [0.0]),
        fastest_s=min(steady),
        slowest_s=max(steady),
        evaluate_s=min(collector.get_values("evaluate_s"), default=0.0),
        probe_s=max(collector.get_values("probe_s"), default=0.0),
    )


class _MetricCollector(Sink):
    """A sink that collects the trial run's metrics in memory."""

    def __init__(self) -> None:
        self._values: list[Mapping[str, float]] = []

    def write(self, events: Sequence[Event]) -> None:
        self._values += [event.values for event in events if isinstance(event, RoundDone | Evaluated)]

    def get_values(self, metric: str) -> list[float]:
        """Return all values of a metric that the trial run reported, in order."""
        return [values[metric] for values in self._values if metric in values]
