"""Measure the time that the main process (driver) and each worker process (host) spend in each phase of a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from time import perf_counter

from fedsim.engine.experiment import build_experiment
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.engine.run.folder import create_run_folder
from fedsim.engine.run.node_count import choose_node_count
from fedsim.engine.run.session import RunSession
from fedsim.metrics import MetricsConfig, new_run_id
from fedsim.metrics.events import Evaluated, Event
from fedsim.metrics.sinks.base import Sink
from fedsim.scenario import Scenario
from fedsim.system.signals import get_stop_signals

PHASES = ("choose", "train", "reduce", "ship", "step", "record", "evaluate", "save", "idle")
"""The phases of a round in display order. `PHASE_DESCRIPTIONS` describes them."""
PHASE_DESCRIPTIONS = {
    "choose": "selecting clients and building their tasks",
    "train": "local training",
    "reduce": "other host work: reading tasks, checking, summing and storing updates",
    "ship": "communication time beyond the slowest host: transport, copies, wake-ups",
    "step": "combining the nodes' sums and updating the model",
    "record": "computing metrics, writing rounds.csv and logging",
    "evaluate": "evaluating the global model, if the round waits for it",
    "save": "writing a checkpoint",
    "idle": "waiting for other processes",
}


@dataclass(frozen=True)
class RoundTimeProfile:
    """The wall time of one round, and the seconds that each process spent in each phase of that round."""

    round: int
    wall_s: float
    phases: Mapping[str, Mapping[str, float]]


@dataclass(frozen=True)
class RunTimeProfile:
    """The result of `fedsim profile`: the time that each process spent in each phase of each round.

    `rounds` excludes the first round, which is a warm-up.
    """

    name: str
    training_description: str
    rounds: Sequence[RoundTimeProfile]

    @property
    def process_names(self) -> list[str]:
        """The names of the profiled processes: the main process, then the workers. A serial run has only one."""
        return list(self.rounds[0].phases)

    @property
    def median_round_seconds(self) -> float:
        """The median wall time of the profiled rounds, in seconds."""
        return median(timing.wall_s for timing in self.rounds)

    @property
    def round_with_median_duration(self) -> RoundTimeProfile:
        """The profiled round with the median duration. For an even number of rounds, the longer of the middle two."""
        return sorted(self.rounds, key=lambda timing: timing.wall_s)[len(self.rounds) // 2]

    def compute_mean_phase_seconds(self, process: str, phase: str) -> float:
        """Return the mean seconds per round that a process spent in a phase, such as training or evaluation."""
        return sum(timing.phases.get(process, {}).get(phase, 0.0) for timing in self.rounds) / len(self.rounds)


@dataclass
class _RoundPhaseTimestamps:
    """The raw timings of one profiled round: when each phase started, and how long each worker was busy and trained."""

    times: dict[str, float] = field(default_factory=dict)
    hosts: dict[str, float] = field(default_factory=dict)
    trained: dict[str, float] = field(default_factory=dict)


class RoundPhaseProfiler(Sink):
    """Records when each phase of a round starts, and how long evaluations take, during a profiled run."""

    def __init__(self) -> None:
        self.session: RunSession | None = None
        self.phase_times: dict[int, _RoundPhaseTimestamps] = {}
        self.evaluation_seconds: dict[int, float] = {}
        self.end_time = 0.0

    def mark_phase_start(self, phase: str, round: int) -> None:
        """Record the current time as the start of one phase of a round, such as training or evaluation.

        A profiled run calls this method whenever it enters a new phase.
        """
        marks = self.phase_times.setdefault(round, _RoundPhaseTimestamps())
        marks.times[phase] = perf_counter()
        loop = None if self.session is None else self.session.loop
        if phase == "record" and loop is not None:
            completed = loop.last_completed
            assert completed is not None, "a round is recorded only after it has run"
            marks.hosts = dict(completed.host_seconds)
            replies = completed.outcome.replies if isinstance(loop, ServerLoop) else ()
            nodes = {reply.node: reply.seconds["train"] for reply in replies}
            for host, served in loop.grid.nodes_run_by_host.items():
                host_seconds = marks.hosts.get(host, 0.0)  # Less than its nodes' time if another host helped.
                marks.trained[host] = min(
                    host_seconds, sum(nodes.get(node, 0.0) for node in set(served)) or host_seconds
                )

    def write(self, events: Sequence[Event]) -> None:
        """Receive a profiled run's metric events, and record the time that each model evaluation took."""
        self.evaluation_seconds |= {e.round: e.values["evaluate_s"] for e in events if isinstance(e, Evaluated)}

    def build_profile(self, serial: bool) -> list[RoundTimeProfile]:
        """Return the time per phase of every round except the first, which is a warm-up."""
        numbers = sorted(self.phase_times)
        # A round ends when the next one starts, so that no time is unaccounted for.
        ends = [self.phase_times[number].times["choose"] for number in numbers[1:]] + [self.end_time]
        profiles = [
            _split_round_time_by_phase(
                number,
                self.phase_times[number],
                end,
                self.evaluation_seconds.get(number, 0.0) if serial else 0.0,
                serial,
            )
            for number, end in zip(numbers, ends, strict=True)
        ]
        return profiles[1:] or profiles


def _split_round_time_by_phase(
    round: int, marks: _RoundPhaseTimestamps, end: float, evaluated: float, serial: bool
) -> RoundTimeProfile:
    """Compute from a round's timestamps how long each process spent in each phase, including time spent waiting."""
    starts = marks.times
    wall = end - starts["choose"]
    slowest = max(marks.hosts.values(), default=0.0)
    shared = {
        "choose": starts["send"] - starts["choose"],
        "ship": max(0.0, starts["step"] - starts["send"] - slowest),
        "step": starts["record"] - starts["step"],
        "record": starts["save"] - starts["record"] - evaluated,  # In a serial run, this phase includes evaluation.
        "evaluate": evaluated,
        "save": end - starts["save"],
    }
    hosts = {
        host: {"train": marks.trained.get(host, seconds), "reduce": seconds - marks.trained.get(host, seconds)}
        for host, seconds in marks.hosts.items()
    }
    if serial:
        host_phases = hosts.get("serial", {})
        return RoundTimeProfile(round, wall, {"this process": {**shared, **host_phases}})
    processes: dict[str, dict[str, float]] = {"driver": {**shared, "idle": wall - sum(shared.values())}}
    for host, host_phases in hosts.items():
        processes[host] = {
            **host_phases,
            "ship": shared["ship"],
            "idle": wall - sum(host_phases.values()) - shared["ship"],
        }
    return RoundTimeProfile(round, wall, processes)


def profile_run(scenario: Scenario, folder: Path) -> RunTimeProfile:
    """Run a scenario in `folder` and profile its rounds. Nothing is written to the scenario's database."""
    scenario = replace(choose_node_count(scenario), metrics=MetricsConfig())
    experiment = build_experiment(scenario)
    run = create_run_folder(folder, "profile", overwrite=False)
    profiler = RoundPhaseProfiler()
    try:
        session = RunSession(
            experiment, run, new_run_id(), get_stop_signals(), sinks=[profiler], on_phase=profiler.mark_phase_start
        )
        profiler.session = session
        session.run()
        assert session.loop is not None
        profiler.end_time = max(profiler.phase_times[max(profiler.phase_times)].times.values())
        rounds = profiler.build_profile(session.engine_description.get("kind") == "serial")
        return RunTimeProfile(scenario.name, str(session.engine_description.get("training", "")), rounds)
    finally:
        run.release()
