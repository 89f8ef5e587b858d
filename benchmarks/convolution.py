"""Compare fedsim with a plain PyTorch loop, Flower and pfl-research on convolutional networks.

    PFL=FOLDER python -m benchmarks.convolution [--save] [--only NETWORK ...] [--cpu-time] [--rounds 3]

Every client takes 5 SGD steps. Each system runs in its own process, and the systems take turns round by round. A
speedup is the median over the rounds of the plain loop's time divided by the system's. Flower runs after the others,
because it keeps polling while it waits. PFL is the folder where pfl-research is installed.

`--cpu-time` measures CPU time, for tuning on a busy machine. It leaves out the systems that use two cores.
"""

from __future__ import annotations

import argparse
import io
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch

from benchmarks import contestants
from benchmarks.report import circumstances, save, table
from benchmarks.workloads import CLASSES, Workload
from fedsim.api import read
from fedsim.core import FedsimError, LocalTrainingConfig
from fedsim.engine.run.run import execute_run
from fedsim.metrics.summary import peak_rss_bytes
from fedsim.models import Model
from fedsim.models.cnn import Cnn
from fedsim.models.lenet import LeNet
from fedsim.models.resnet18_gn import ResNet18

STEPS = 5
PLAIN, ONE_CORE, TWO_CORES, CUSTOM = "plain loop", "fedsim", "fedsim, 2 cores", "fedsim, custom module"
SEQUENTIAL, PFL, FLOWER = "fedsim, `lane: 1`", "pfl-research", "Flower, 2 cores"

CUSTOM_LENET = """
from torch import nn


class Net(nn.Sequential):
    def __init__(self):
        first = nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)
        second = nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)
        dense = nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)
        super().__init__(*first, *second, nn.Flatten(), *dense)
"""


def make_workload(model: Model, shape: tuple[int, ...], clients: int, batch: int) -> Workload:
    """Return a workload in which all clients train in every round."""
    return Workload(
        model, shape, clients, clients, STEPS * batch, LocalTrainingConfig(batch_size=batch, lr=0.01), ("auto",)
    )


NETWORKS = {
    "lenet-32": ("LeNet-5", make_workload(LeNet(), (1, 28, 28), 12, 32)),
    "lenet-10": ("LeNet-5", make_workload(LeNet(), (1, 28, 28), 16, 10)),
    "cnn": ("`cnn`, 3x32x32", make_workload(Cnn(), (3, 32, 32), 4, 32)),
    "mcmahan": ("McMahan's CNN", make_workload(Cnn(channels=(32, 64), kernel=5, dense=(512,)), (1, 28, 28), 4, 20)),
    "resnet": ("`resnet18-gn`, 3x32x32", make_workload(ResNet18(), (3, 32, 32), 2, 8)),
}


class FinishedError(FedsimError):
    """Ends a system's training after the last measured round."""


@dataclass
class Turns:
    """Measures a system's rounds. The system calls `pause` before each round, and waits there for its turn."""

    driver: Connection
    clock: Callable[[], float]
    began: float = 0.0

    def pause(self) -> None:
        """Report the seconds since the last call and the peak memory, and wait."""
        self.driver.send((self.clock() - self.began, peak_rss_bytes()))
        if not self.driver.recv():
            raise FinishedError
        self.began = self.clock()


@dataclass
class Measured:
    """The seconds of each round of a system, and its peak memory."""

    seconds: list[float] = field(default_factory=list)
    peak_bytes: int = 0


def run_fedsim(
    workload: Workload, rounds: int, data: Path, pause: Callable[[], None], changes: Mapping[str, Any]
) -> None:
    """Run a whole scenario, with aggregation and logging. `changes` overrides its keys."""
    scenario = read(workload.scenario(data, rounds, {"kind": "serial"}), changes)
    with tempfile.TemporaryDirectory(dir=data.parent) as folder:
        execute_run(
            scenario, out=Path(folder) / "run", on_phase=lambda phase, _: pause() if phase == "choose" else None
        )


def list_systems(workload: Workload, folder: Path, *, cpu_time: bool) -> dict[str, Callable[..., object]]:
    """Return the functions that run a workload in each compared system, by the system's name."""
    changes: dict[str, dict[str, Any]] = {ONE_CORE: {}, SEQUENTIAL: {"client.lane": 1}}
    if isinstance(workload.model, LeNet):
        (folder / "net.py").write_text(CUSTOM_LENET)
        changes[CUSTOM] = {"model": {"name": f"{folder / 'net.py'}:Net"}}
    if not cpu_time:
        changes[TWO_CORES] = {"engine": {"kind": "processes", "hosts": 2}}
    ours = {name: partial(run_fedsim, changes=keys) for name, keys in changes.items()}
    return {PLAIN: contestants.plain, **ours, PFL: contestants.pfl}


def serve(system: Callable[..., object], turns: Turns) -> None:
    with suppress(FinishedError), redirect_stdout(io.StringIO()):  # pfl-research prints its metrics.
        system(pause=turns.pause)


def measure_in_turns(workload: Workload, rounds: int, data: Path, *, cpu_time: bool) -> dict[str, Measured]:
    """Start each system in a process, and let them train one round each, `rounds` times."""
    context, clock = multiprocessing.get_context("fork"), time.process_time if cpu_time else time.perf_counter
    pipes, processes = {}, []
    for name, system in list_systems(workload, data.parent, cpu_time=cpu_time).items():
        pipes[name], child_end = context.Pipe()
        bound = partial(system, workload, rounds + 1, data)
        # pfl-research takes a process with any other name for a worker of its data loader.
        processes.append(context.Process(target=serve, name="MainProcess", args=(bound, Turns(child_end, clock))))
        processes[-1].start()
        child_end.close()
    results = {name: Measured() for name in pipes}
    try:
        for pipe in pipes.values():
            pipe.recv()  # The system is ready.
        for _ in range(rounds):
            for name, pipe in pipes.items():
                pipe.send(True)
                seconds, results[name].peak_bytes = pipe.recv()
                results[name].seconds.append(seconds)
    finally:
        for pipe in pipes.values():
            with suppress(OSError):  # A system that failed has printed its error.
                pipe.send(False)
        for process in processes:
            process.join()
    return results


def call_in_process(function: Callable[..., Any], *arguments: object) -> Any:
    """Return the result of a call in a new process. This process must not compute, because the systems inherit it."""
    context = multiprocessing.get_context("fork")
    parent_end, child_end = context.Pipe()
    process = context.Process(target=lambda: child_end.send(function(*arguments)))
    process.start()
    child_end.close()
    result = parent_end.recv()
    process.join()
    return result


def measure_limit(workload: Workload) -> float:
    """Return a lower bound on a round's seconds: its operations at the speed of a large matrix product."""
    torch.set_num_threads(1)
    module, products = workload.model.build_module(workload.shape, CLASSES), []
    for layer in module.modules():
        if isinstance(layer, torch.nn.Conv2d | torch.nn.Linear):
            layer.register_forward_hook(lambda one, _, output: products.append(one.weight[0].numel() * output.numel()))
    module(torch.zeros((1, *workload.shape)))
    # Each layer has a forward pass and two gradients of the same cost, but the first needs no gradient of its input.
    per_example = 3 * sum(products) - products[0]
    square, seconds = torch.randn((768, 768)), []
    for _ in range(9):
        began = time.thread_time()
        torch.mm(square, square)
        seconds.append(time.thread_time() - began)
    return float(per_example * workload.cohort * workload.examples * min(seconds) / 768**3)


def format_column(results: Mapping[str, Measured], limit_s: float, clients: int) -> dict[str, str]:
    """Return the table cells for one network, by the name of their row."""

    def compute_speedup(name: str, over: str) -> float:
        return median(slow / fast for slow, fast in zip(results[over].seconds, results[name].seconds, strict=True))

    cells = {"plain loop, ms per client": f"{median(results[PLAIN].seconds) / clients * 1e3:,.0f}"}
    for name in (ONE_CORE, CUSTOM, TWO_CORES, SEQUENTIAL, PFL, FLOWER):
        cells[f"speedup: {name}"] = f"{compute_speedup(name, PLAIN):.2f}" if name in results else "-"
    cells["2 cores over 1 core"] = f"{compute_speedup(TWO_CORES, ONE_CORE):.2f}" if TWO_CORES in results else "-"
    for name in (PLAIN, ONE_CORE):
        cells[f"share of the limit: {name}"] = f"{limit_s / median(results[name].seconds):.0%}"
    cells["peak memory over `lane: 1`"] = f"{results[ONE_CORE].peak_bytes / results[SEQUENTIAL].peak_bytes:.2f}"
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=NETWORKS, default=list(NETWORKS), metavar="NETWORK")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--cpu-time", action="store_true", help="measure CPU time, on one core only")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    if "PFL" not in os.environ:
        parser.error("install pfl-research with `pip install --target FOLDER pfl`, and set PFL=FOLDER")
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[1])  # Flower's workers import this package.
    torch.optim.SGD([torch.zeros(1)])  # This imports torch._dynamo once, instead of in the first round of each loop.
    before, columns = call_in_process(circumstances), {}
    for key in options.only:
        title, workload = NETWORKS[key]
        with tempfile.TemporaryDirectory() as folder:
            data = workload.write(Path(folder) / "data.npz")
            results = measure_in_turns(workload, options.rounds, data, cpu_time=options.cpu_time)
            limit_s = call_in_process(measure_limit, workload)
            if not options.cpu_time:  # Flower's first round starts its workers, so it does not count.
                ends, peak = call_in_process(contestants.flower, workload, options.rounds + 1, data)
                results[FLOWER] = Measured(np.diff(ends).tolist(), peak)
        columns[f"{title}, batch {workload.work.batch_size}"] = format_column(results, limit_s, workload.cohort)
        print(key, [*columns.values()][-1], file=sys.stderr)
    names = next(iter(columns.values()))
    text = table(["", *columns], [[name, *(cells[name] for cells in columns.values())] for name in names])
    text += f"\n\nMedians of {options.rounds} rounds{' in CPU time' * options.cpu_time}. {before} before, "
    text += f"{os.getloadavg()[0]:.1f} after."
    print(text)
    if options.save:
        save("Convolutional networks", text)


if __name__ == "__main__":
    main()
