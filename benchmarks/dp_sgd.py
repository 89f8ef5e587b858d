"""DP-SGD beside Opacus: time and peak memory of one client's training, on one thread.

    pip install opacus
    python -m benchmarks.dp_sgd

Both train the same module on Poisson batches of the same tensors, with clipping, noise and SGD. Opacus runs in its
default mode (`hooks`) and with ghost clipping. The memory includes the model and whatever a warm-up leaves allocated,
but not the dataset.
"""

from __future__ import annotations

import argparse
import gc
import tempfile
import time
import tracemalloc
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import accumulate, product
from pathlib import Path

import numpy as np
import torch

from benchmarks.report import publish, table
from fedsim.clients.node import Node
from fedsim.core import Task
from fedsim.data import Partitioned
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.scenario import from_dict

MODELS = {"MLP 784-200-200-10": {"name": "mlp", "hidden": [200, 200]}, "LeNet-5": {"name": "lenet"}}
EXAMPLES, CLIP, NOISE, LR = 4096, 1.0, 1.1, 0.05
STEPS_BY_BATCH_SIZE = {64: 20, 1024: 3}


def build(folder: Path, model: dict[str, object], batch_size: int, steps: int) -> Experiment:
    """Return an experiment with one client that holds random images."""
    x = np.random.default_rng(0).random((EXAMPLES, 1, 28, 28), np.float32)
    y = np.arange(EXAMPLES) % 10
    np.savez(folder / "data.npz", x=x, y=y, x_test=x[:10], y_test=y[:10])
    scenario = {
        "name": "dp_sgd",
        "rounds": 1,
        "data": {"dataset": "npz", "path": str(folder / "data.npz"), "clients": 1},
        "model": model,
        "client": {"local_steps": steps, "batch_size": batch_size, "lr": LR},
        "privacy": {"kind": "dp_sgd", "clip": CLIP, "noise": NOISE},
    }
    return build_experiment(from_dict(scenario))


def prepare_fedsim(experiment: Experiment) -> Callable[[], object]:
    """Return a function that trains the client through the whole client pipeline."""
    # A copy builds its own trainer, whose kernel has allocated nothing yet.
    experiment = replace(experiment)
    node = Node(0, experiment.trainer, hooks=experiment.hook_list)
    task = Task(1, experiment.trainer.create_initial_model(), np.array([0]), {})

    def train() -> None:
        reply = node.train(task)
        assert not reply.failures, reply.failures

    return train


def prepare_opacus(mode: str, experiment: Experiment) -> Callable[[], object]:
    """Return a function that takes the same steps with Opacus. It indexes tensors, which is faster than its loader."""
    from opacus import PrivacyEngine

    work, module = experiment.scenario.client, experiment.trainer.create_module()
    assert isinstance(experiment.data, Partitioned)
    # A copy of the dataset would count as Opacus's memory.
    x = torch.from_numpy(experiment.data.x)
    y = torch.from_numpy(experiment.data.y)
    criterion = torch.nn.CrossEntropyLoss()
    module, optimizer, *rest = PrivacyEngine(accountant="rdp").make_private(
        module=module,
        optimizer=torch.optim.SGD(module.parameters(), LR),
        criterion=criterion,
        data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), work.batch_size),
        noise_multiplier=NOISE,
        max_grad_norm=CLIP,
        grad_sample_mode=mode,
    )
    criterion = rest[0] if mode == "ghost" else criterion

    def train() -> None:
        generator = torch.Generator().manual_seed(0)
        for _ in range(work.local_steps or 0):
            chosen = torch.rand(EXAMPLES, generator=generator) < work.batch_size / EXAMPLES
            criterion(module(x[chosen]), y[chosen]).backward()
            optimizer.step()
            optimizer.zero_grad()

    return train


def measure_peak_bytes(prepare: Callable[[], Callable[[], object]]) -> int:
    """Return the peak of a second training, including what `prepare` and the first one keep.

    The profiler sees PyTorch's allocations, and tracemalloc sees Python's and NumPy's, which include the native
    kernel's. The two peaks need not coincide, so their sum is an upper bound. Train once before this call, so that
    lazy imports do not count.
    """
    # Freeing an earlier measurement's tensors during this one would lower the count.
    gc.collect()
    with torch.profiler.profile(profile_memory=True) as profile:
        tracemalloc.start()
        try:
            train = prepare()
            train()
            tracemalloc.reset_peak()
            with torch.profiler.record_function("measured"):
                train()
            traced_peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    events = [event for event in profile.profiler.kineto_results.events() if event.name() in ("[memory]", "measured")]
    events.sort(key=lambda event: event.start_ns())
    held = list(accumulate(event.nbytes() for event in events))
    start = [event.name() for event in events].index("measured")
    return traced_peak + int(max(held[start:]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    contestants = {
        "fedsim": prepare_fedsim,
        "Opacus": partial(prepare_opacus, "hooks"),
        "Opacus, ghost clipping": partial(prepare_opacus, "ghost"),
    }
    rows = []
    for (title, model), (batch_size, steps) in product(MODELS.items(), STEPS_BY_BATCH_SIZE.items()):
        with tempfile.TemporaryDirectory() as folder:
            experiment = build(Path(folder), model, batch_size, steps)
        rows.append([title, f"{batch_size:,}"])
        for prepare in contestants.values():
            train, seconds = prepare(experiment), []
            for _ in range(options.repeats + 1):
                start = time.process_time()
                train()
                seconds.append(time.process_time() - start)
            step_ms = 1e3 * np.median(seconds[1:]) / steps
            peak = measure_peak_bytes(partial(prepare, experiment))
            rows[-1].append(f"{step_ms:.1f} ms, {peak / 1e6:.1f} MB")
    publish("DP-SGD", table(["Model", "Batch", *contestants], rows), options.save)


if __name__ == "__main__":
    main()
