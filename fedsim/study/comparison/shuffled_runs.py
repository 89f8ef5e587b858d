"""Plan the runs that repeat a finished run on the schedules of `fedsim.participation.schedules.shuffles`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.topology import EdgeList
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import FACTS
from fedsim.metrics.registry import get_metric_or_placeholder
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.participation.processes.schedule import CohortListReplayProcess
from fedsim.participation.schedules.file import write_schedule
from fedsim.participation.schedules.shuffles import shuffle_cohorts, shuffle_probabilities
from fedsim.participation.selector import get_adaptive_selector
from fedsim.participation.simulator import schedule_hash
from fedsim.run_folder.formats.population import read_population
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import Scenario, to_mapping
from fedsim.scenario.checks.needs import walk_configs
from fedsim.scenario.default_nodes import unset_gpu_nodes
from fedsim.scenario.loading import rebuild
from fedsim.strategies.peers.asynchronous_gossip import AsynchronousGossip
from fedsim.strategies.stock import StockFlowerStrategy, WrappedFlowerStrategy

_SPENT_SECTIONS = ("devices", "faults", "stop", "probe")
_SPENT_GROUP_KEYS = ("participation", "devices", "joins_at", "leaves_at")
"""These have had their effect on the actual run, and must not remove a client or a round again."""
_SPENT_FACTS = ("clock", "dropouts", "selection", "probe", "deciles")


def list_obstacles(scenario: Scenario) -> Iterator[tuple[str, str]]:
    """Yield a key and a reason wherever a shuffle would change more than who takes part when."""
    if get_adaptive_selector(scenario.participation) is not None:
        yield "participation.select", "the selector depends on training, so it would choose others; use `how: uniform`"
    if scenario.devices is not None and scenario.devices.late == "partial":
        yield "devices.late", "with partial work, that would also change the local steps; use `late: drop`"
    if scenario.buffered_server is not None:
        yield "server.kind", "under a buffered server, that would also change the updates' age; use `kind: rounds`"
    if (privacy := scenario.effective_privacy) is not None and privacy.delta is not None:
        key = "strategy.dp_delta" if scenario.privacy is None else "privacy.delta"
        yield key, "privacy accounting depends on who takes part, so epsilon or the noise would change; remove this key"
    for path, config in walk_configs(scenario.strategy, ("strategy",)):
        key = ".".join(path)
        match config:
            case EdgeList() if config.round_s is not None:
                yield f"{key}.round_s", "with timed contacts, that would also change who meets; use a fixed graph"
            case AsynchronousGossip() if config.interval[1] > 1:
                yield f"{key}.interval", "clients would miss their turns a second time; use [1, 1]"
            case StockFlowerStrategy() | WrappedFlowerStrategy() if config.options.get("fraction_train", 1) != 1:
                yield f"{key}.options", "`fraction_train` would sample them a second time; use `participation.select`"


def explain_lost_metric(name: str) -> str | None:
    """Return why a metric of the actual run cannot score its shuffles, or None if it can."""
    remedy = "choose a score of the model, such as test_loss"
    if name == SAMPLING_VARIANCE:
        return (
            f"{name} is not measured on the shuffled schedules, whose cohorts are replayed instead of drawn; {remedy}"
        )
    for fact in get_metric_or_placeholder(name).when:
        if fact in _SPENT_FACTS:
            return f"the shuffled runs do not all measure {name}, which needs {FACTS[fact]}; {remedy}"
    return None


@dataclass(frozen=True)
class ActualRun:
    """A finished run, with the clients that replied in each round, all that may train, and their probabilities."""

    scenario: Scenario
    cohorts: Sequence[Ids]
    num_clients: int
    clients: Ids
    probabilities: Vector | None

    @classmethod
    def read(cls, scenario: Scenario, result: RunResult) -> ActualRun:
        """Read a run's folder. Raise ScenarioError if it lacks the participants."""
        count = result.summary["clients"]
        vectors = read_folder(result.folder, vector_round=0).vectors
        try:
            cohorts = [np.sort(vectors[round]["participants"]) for round in range(1, result.summary["rounds"] + 1)]
        except KeyError:
            text = "does not record who took part in every round; train it again with --overwrite"
            raise ScenarioError(f"{result.folder}: {text}") from None
        clients = np.flatnonzero(
            ~draw_held_out_clients(scenario.evaluate.held_out, count, scenario.effective_data_seed)
        )
        return cls(scenario, cohorts, count, clients, read_population(result.folder, count).get("probability"))

    @property
    def has_absences(self) -> bool:
        """Whether a client missed a round. Otherwise, all schedules are the same."""
        return any(len(cohort) < len(self.clients) for cohort in self.cohorts)

    def shuffle(self, schedule: str, folder: Path) -> Scenario:
        """Write a schedule into a folder, and return the scenario that replays it."""
        scenario = self.scenario
        cohorts = shuffle_cohorts(schedule, self.cohorts, self.clients, scenario.seed)
        process = CohortListReplayProcess(self.num_clients, tuple(cohorts))
        file = folder.absolute() / f"{schedule}-{schedule_hash(process, len(cohorts))[:16]}.npz"
        if file.exists() and not _holds_schedule(file, schedule_hash(process, len(cohorts))):
            raise ScenarioError(f"{file}: fedsim needs this name, but did not write the file; move it away")
        write_schedule(file, process, len(cohorts))

        settings = _omit(to_mapping(unset_gpu_nodes(scenario)), _SPENT_SECTIONS)
        # A name has at most 200 characters.
        settings["name"] = f"{scenario.name[:180]}, {schedule.replace('_', ' ')}"
        settings["rounds"] = len(cohorts)
        settings["participation"] = {"kind": "schedule", "file": str(file)}
        if self.probabilities is not None:
            settings["participation"]["known_probabilities"] = self._tell(schedule, self.probabilities)
        if scenario.groups is not None:
            settings["groups"] = {name: _omit(group, _SPENT_GROUP_KEYS) for name, group in settings["groups"].items()}
        if scenario.attack is not None:
            settings["attack"]["presence"] = "as_others"
        for rule in settings["strategy"], settings["strategy"].get("inner"):
            match rule:
                case {"probabilities": [*listed]} if len(listed) == self.num_clients:
                    rule["probabilities"] = self._tell(schedule, np.array(listed, np.float64))
        return rebuild(settings, scenario.folder, {})

    def _tell(self, schedule: str, probabilities: Vector) -> list[float]:
        return [*shuffle_probabilities(schedule, probabilities, self.clients).tolist()]


def _holds_schedule(file: Path, digest: str) -> bool:
    with suppress(OSError, ValueError, KeyError, TypeError, EOFError, BadZipFile), np.load(file) as arrays:
        return str(arrays["hash"]) == digest
    return False


def _omit(settings: dict[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {key: value for key, value in settings.items() if key not in keys}
