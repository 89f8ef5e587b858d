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


@dataclass
class Timing:
    """The CPU seconds of a round in each turn, and the distance between the two final models over their movement."""

    ours: list[float] = field(default_factory=list)
    plain: list[float] = field(default_factory=list)
    error: float = 0.0

    @property
    def seconds(self) -> float:
        return float(np.median(self.ours))

    @property
    def speed(self) -> float:
        return float(np.median(np.divide(self.plain, self.ours)))


def measure(name: str, case: Case, network: Network, cohort: int, folder: Path, **overrides: Any) -> Timing:
    """Run a case. `overrides` are those of `fedsim.run`."""
    kind = LOOPS.get(name)
    length = 1 if kind is Fisher else network.rounds
    generator = np.random.default_rng(1)
    # The first turn warms up, and the round after the last turn evaluates.
    rounds = (1 + TURNS) * length + 1
    cohorts = [sorted(generator.choice(CLIENTS, cohort, replace=False).tolist()) for _ in range(rounds)]
    data = write_data(folder, network.shape, case.targets)
    start = create_initial_weights(network)
    if kind is not None:
        get_plain_process().create(kind, data, network.model.get("hidden"), start, WORK["lr"])
    timing = Timing()
    mark = 0.0

    def run_plain_round(round: int) -> float:
        draws = {client: draw_steps(kind, round, client, len(start)) for client in cohorts[round - 1]}
        return get_plain_process().call("run_round", draws).cpu_s

    def end_round(round: int, metrics: Mapping[str, Any]) -> None:
        nonlocal mark
        if round % length or not 0 < round < rounds:
            return
        timing.ours.append((time.process_time() - mark) / length)
        mark = time.process_time()
        # The time of fedsim's background threads still counts for fedsim.
        began = time.thread_time()
        if kind is not None:
            timing.plain.append(sum(map(run_plain_round, range(round - length + 1, round + 1))) / length)
        mark += time.thread_time() - began

    with tempfile.TemporaryDirectory(dir=folder) as out:
        scenario = build_scenario(case, network, data, cohorts)
        run = fedsim.run(scenario, out=Path(out, "run"), callbacks=end_round, **overrides)
        assert run.status == "completed", (name, run.status)
        if kind is not None:
            run_plain_round(rounds)
            client = cohorts[-1][0]
            theirs = get_plain_process().call("read_weights", client).result
            ours = parameters_to_vector(run.load_model(client if kind is FedProto else None).parameters())
            timing.error = float(np.linalg.norm(ours.detach().numpy() - theirs) / np.linalg.norm(theirs - start))
    return Timing(timing.ours[1:], timing.plain[1:], timing.error)


def create_initial_weights(network: Network) -> np.ndarray:
    model = models.get_catalog()[network.model["name"]](**network.model)
    layout = build_parameter_layout(model.build_module(network.shape, CLASSES), model.buffer_mode)
    return model.create_initial_parameters(layout, 0)


def draw_steps(kind: type | None, round: int, client: int, size: int) -> list[Draw]:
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
