"""Measure the time that the driver and each host spend in each phase of a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from time import perf_counter

from fedsim.engine.experiment import build
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.engine.run.folder import create
from fedsim.engine.run.session import RunSession
from fedsim.metrics import MetricsConfig, new_run_id
from fedsim.metrics.events import Evaluated, Event
from fedsim.metrics.sinks.base import Sink
from fedsim.scenario import Scenario
from fedsim.system.signals import get_stop_signals

PHASES = ("choose", "train", "reduce", "ship", "step", "record", "evaluate", "save", "idle")
"""The phases of a round in display order. `MEANING` describes them."""
MEANING = {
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
class RoundProfile:
    """One round's wall time, and its split into phases for each actor (the driver and each host)."""

    round: int
    wall_s: float
    phases: Mapping[str, Mapping[str, float]]


@dataclass(frozen=True)
class Profile:
    """The result of profiling a run. `rounds` excludes the first round, which is a warm-up."""

    name: str
    training: str
    rounds: Sequence[RoundProfile]

    @property
    def actors(self) -> list[str]:
        """The driver, followed by the hosts. A serial run has a single actor."""
        return list(self.rounds[0].phases)

    @property
    def wall_s(self) -> float:
        """Median seconds of a round."""
        return median(one.wall_s for one in self.rounds)

    @property
    def median_round(self) -> RoundProfile:
        """The round with the median duration. Of two middle rounds, it is the longer one."""
        return sorted(self.rounds, key=lambda one: one.wall_s)[len(self.rounds) // 2]

    def compute_mean_seconds(self, actor: str, phase: str) -> float:
        """Return an actor's mean seconds per round in a phase. Unlike medians, these add up to the mean round."""
        return sum(one.phases.get(actor, {}).get(phase, 0.0) for one in self.rounds) / len(self.rounds)


@dataclass
class _PhaseTimes:
    """The start time of each phase of one round, and the durations that the hosts reported."""

    times: dict[str, float] = field(default_factory=dict)
    hosts: dict[str, float] = field(default_factory=dict)
    trained: dict[str, float] = field(default_factory=dict)


class Profiler(Sink):
    """Records a session's phases, through the `at` callback, and its evaluation times, as a metrics sink."""

    def __init__(self) -> None:
        self.session: RunSession | None = None
        self.marks: dict[int, _PhaseTimes] = {}
        self.evaluations: dict[int, float] = {}
        self.end = 0.0

    def at(self, point: str, round: int) -> None:
        """Note the time at which a phase begins."""
        marks = self.marks.setdefault(round, _PhaseTimes())
        marks.times[point] = perf_counter()
        loop = None if self.session is None else self.session.loop
        if point == "record" and loop is not None:
            completed = loop.completed
            assert completed is not None, "a round is recorded only after it has run"
            marks.hosts = dict(completed.host_seconds)
            replies = completed.outcome.replies if isinstance(loop, ServerLoop) else ()
            nodes = {reply.node: reply.seconds["train"] for reply in replies}
            for host, served in loop.grid.served.items():
                whole = marks.hosts.get(host, 0.0)  # can be less than its nodes' time if another host shared their work
                marks.trained[host] = min(whole, sum(nodes.get(node, 0.0) for node in set(served)) or whole)

    def write(self, events: Sequence[Event]) -> None:
        """Note how long evaluations took."""
        self.evaluations |= {e.round: e.values["evaluate_s"] for e in events if isinstance(e, Evaluated)}

    def build_profile(self, serial: bool) -> list[RoundProfile]:
        """Return the profile of every round except the warm-up round."""
        numbers = sorted(self.marks)
        # A round ends when the next one starts, so that no time is unaccounted for.
        ends = [self.marks[number].times["choose"] for number in numbers[1:]] + [self.end]
        found = [
            _split_into_phases(
                number, self.marks[number], end, self.evaluations.get(number, 0.0) if serial else 0.0, serial
            )
            for number, end in zip(numbers, ends, strict=True)
        ]
        return found[1:] or found


def _split_into_phases(round: int, marks: _PhaseTimes, end: float, evaluated: float, serial: bool) -> RoundProfile:
    """Split one round into phases. A serial run has one actor; otherwise, driver and hosts wait for each other."""
    at = marks.times
    wall = end - at["choose"]
    slowest = max(marks.hosts.values(), default=0.0)
    shared = {
        "choose": at["send"] - at["choose"],
        "ship": max(0.0, at["step"] - at["send"] - slowest),
        "step": at["record"] - at["step"],
        "record": at["save"] - at["record"] - evaluated,  # in one process, `record` evaluates as well
        "evaluate": evaluated,
        "save": end - at["save"],
    }
    hosts = {
        host: {"train": marks.trained.get(host, seconds), "reduce": seconds - marks.trained.get(host, seconds)}
        for host, seconds in marks.hosts.items()
    }
    if serial:
        own = hosts.get("serial", {})
        return RoundProfile(round, wall, {"this process": {**shared, **own}})
    actors: dict[str, dict[str, float]] = {"driver": {**shared, "idle": wall - sum(shared.values())}}
    for host, own in hosts.items():
        actors[host] = {**own, "ship": shared["ship"], "idle": wall - sum(own.values()) - shared["ship"]}
    return RoundProfile(round, wall, actors)


def profile_run(scenario: Scenario, folder: Path) -> Profile:
    """Run a scenario in `folder` and profile its rounds. Nothing is written to the scenario's database."""
    scenario = replace(scenario, metrics=MetricsConfig())
    experiment = build(scenario)
    run = create(folder, "profile", overwrite=False)
    profiler = Profiler()
    try:
        session = RunSession(experiment, run, new_run_id(), get_stop_signals(), sinks=[profiler], at=profiler.at)
        profiler.session = session
        session.run()
        assert session.loop is not None
        profiler.end = max(profiler.marks[max(profiler.marks)].times.values())
        rounds = profiler.build_profile(session.place.get("kind") == "serial")
        return Profile(scenario.name, str(session.place.get("training", "")), rounds)
    finally:
        run.release()
