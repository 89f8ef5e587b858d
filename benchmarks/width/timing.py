"""Time one case on one model, in turns with its plain loop if it has one."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from torch.nn.utils import parameters_to_vector

import fedsim
from benchmarks.plain_process import get_plain_process
from benchmarks.width.cases import CLASSES, CLIENTS, EXAMPLES, WORK, Case, Network, build_scenario, write_data
from benchmarks.width.plain_loops import LOOPS, DpSgd, Draw, FedProto, Fisher, PerFedAvg
from fedsim import models
from fedsim.clients.batches import draw_batches
from fedsim.core import LocalTrainingConfig
from fedsim.core.rng import create_generator
from fedsim.models.modules.building import build_parameter_layout

TURNS = 3
ATTEMPTS = 5
COMPARED_STEPS = 2
"""Over more steps, FedDecorr on LeNet-5 magnifies rounding until nothing can be compared."""
MAX_ERROR = 1e-4


@dataclass
class Timing:
    """The CPU seconds of a round in each turn, and the distance between the two sides' weights over their movement.

    `whole_speed` also counts the first turn, in which fedsim records the hooks.
    """

    ours: list[float] = field(default_factory=list)
    plain: list[float] = field(default_factory=list)
    error: float = 0.0
    whole_speed: float = 0.0

    @property
    def seconds(self) -> float:
        return float(np.median(self.ours))

    @property
    def speed(self) -> float:
        return float(np.median(np.divide(self.plain, self.ours)))


def measure(name: str, case: Case, network: Network, cohort: int, folder: Path, turns: int = TURNS) -> Timing:
    kind = LOOPS.get(name)
    length = 1 if kind is Fisher else network.rounds
    generator = np.random.default_rng(1)
    # The first turn warms up, and the round after the last turn evaluates.
    rounds = (1 + turns) * length + 1
    cohorts = [sorted(generator.choice(CLIENTS, cohort, replace=False).tolist()) for _ in range(rounds)]
    data = write_data(folder, network.shape, case.targets)
    timing = Timing(error=0.0 if kind is None else compare_weights(kind, case, network, data))
    loop = None if kind is None else PlainLoop(kind, network, data, cohorts)
    mark = 0.0

    def end_round(round: int, metrics: Mapping[str, Any]) -> None:
        nonlocal mark
        if not round:
            mark = time.process_time()
        if round % length or not 0 < round < rounds:
            return
        timing.ours.append((time.process_time() - mark) / length)
        mark = time.process_time()
        # The time of fedsim's background threads still counts for fedsim.
        began = time.thread_time()
        if loop is not None:
            timing.plain.append(sum(map(loop.run_round, range(round - length + 1, round + 1))) / length)
        mark += time.thread_time() - began

    with tempfile.TemporaryDirectory(dir=folder) as out:
        run = fedsim.run(build_scenario(case, network, data, cohorts), out=Path(out, "run"), callbacks=end_round)
    assert run.status == "completed", (name, run.status)
    return Timing(timing.ours[1:], timing.plain[1:], timing.error, sum(timing.plain) / sum(timing.ours))


def compare_weights(kind: type, case: Case, network: Network, data: Path) -> float:
    """Return the error after two short rounds.

    Rounding can flip a ReLU, which moves the weights far. So other clients get a try, whereas a fault shows in all.
    """
    errors = [np.inf]
    for client in range(0, 2 * ATTEMPTS, 2):
        if min(errors) >= MAX_ERROR:
            errors.append(_compare_client(kind, case, network, data, client))
    return min(errors)


def _compare_client(kind: type, case: Case, network: Network, data: Path, client: int) -> float:
    cohorts = [[client, client + 1], [client]]
    loop = PlainLoop(kind, network, data, cohorts)
    loop.run_round(1, COMPARED_STEPS)
    loop.run_round(2, COMPARED_STEPS)
    theirs = get_plain_process().call("read_weights", client).result
    with tempfile.TemporaryDirectory(dir=data.parent) as out:
        scenario = build_scenario(case, network, data, cohorts)
        run = fedsim.run(scenario, out=Path(out, "run"), client__local_steps=COMPARED_STEPS)
        ours = parameters_to_vector(run.load_model(client if kind is FedProto else None).parameters())
    return float(np.linalg.norm(ours.detach().numpy() - theirs) / np.linalg.norm(theirs - loop.start))


class PlainLoop:
    """Starts a plain loop in its process, and hands it fedsim's draws."""

    def __init__(self, kind: type, network: Network, data: Path, cohorts: list[list[int]]) -> None:
        self.start = create_initial_weights(network)
        self._kind = kind
        self._cohorts = cohorts
        get_plain_process().create(kind, data, network.model.get("hidden"), self.start, WORK["lr"])

    def run_round(self, round: int, steps: int | None = None) -> float:
        """Return the CPU seconds."""
        cohort = self._cohorts[round - 1]
        draws = {client: draw_steps(self._kind, round, client, len(self.start))[:steps] for client in cohort}
        return get_plain_process().call("run_round", draws).cpu_s


def create_initial_weights(network: Network) -> np.ndarray:
    model = models.get_catalog()[network.model["name"]](**network.model)
    layout = build_parameter_layout(model.build_module(network.shape, CLASSES), model.buffer_mode)
    return model.create_initial_parameters(layout, 0)


def draw_steps(kind: type, round: int, client: int, size: int) -> list[Draw]:
    """Repeat the random draws of a client's round in fedsim."""
    work = LocalTrainingConfig(**WORK)
    batches = draw_batches(work, 0, round, np.array([client]), np.array([EXAMPLES])).positions[0]
    first = client * EXAMPLES
    steps = []
    for number, positions in enumerate(batches, 1):
        key = client, round, number
        extra = None
        if kind is PerFedAvg:
            generator = create_generator(0, "step hook LookAhead 0 ", *key)
            extra = first + generator.choice(EXAMPLES, work.batch_size, replace=False)
        elif kind is DpSgd:
            chances = create_generator(0, "step hook DpSgd 0 batch", *key).random(EXAMPLES)
            positions = np.flatnonzero(chances < work.batch_size / EXAMPLES)
            extra = create_generator(0, "step hook DpSgd 0 noise", *key).standard_normal(size, np.float32)
        steps.append(Draw(first + positions, extra))
    return steps
