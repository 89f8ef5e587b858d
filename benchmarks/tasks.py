"""Time the manual's U-Net against a plain loop, and measure some metrics: `python -m benchmarks.tasks`."""

from __future__ import annotations

import re
import runpy
import tracemalloc
from copy import deepcopy
from functools import reduce
from math import log2
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time, thread_time

import numpy as np
import torch
from sklearn.metrics import average_precision_score, roc_auc_score
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from benchmarks.report import circumstances
from fedsim.task.metrics.auroc import Auroc
from fedsim.task.metrics.average_precision import AveragePrecision
from fedsim.task.metrics.c_index import CIndex
from fedsim.task.metrics.dice import Dice

GUIDE = Path(__file__).parents[1] / "docs" / "how-to" / "segmentation-and-survival.md"
CLIENTS, STEPS, BATCH, LR = 4, 10, 8, 0.05
TRAIN = CLIENTS * STEPS * BATCH


def dice_loss(output: Tensor, y: Tensor) -> Tensor:
    predicted = output.softmax(1)
    actual = torch.zeros_like(predicted).scatter_(1, y[:, None], 1.0)
    scores = (2 * (predicted * actual).sum((2, 3)) + 1e-5) / ((predicted + actual).sum((2, 3)) + 1e-5)
    return 1 - scores.mean()


def run_plain_round(model: nn.Module, x: Tensor, y: Tensor, loss: str) -> tuple[float, float]:
    """Train one round of FedAvg, and return the test loss and Dice."""
    criterion = dice_loss if loss == "dice" else functional.cross_entropy
    start, states = deepcopy(model.state_dict()), []
    for rows in torch.arange(TRAIN).chunk(CLIENTS):
        model.load_state_dict(start)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR)
        for batch in rows[torch.randperm(len(rows))].chunk(STEPS):
            optimizer.zero_grad()
            torch.autograd.backward(criterion(model(x[batch]), y[batch]))
            optimizer.step()
        states.append(deepcopy(model.state_dict()))
    model.load_state_dict({name: torch.stack([state[name] for state in states]).mean(0) for name in start})
    with torch.no_grad():
        output = model(x[TRAIN:])
        table = torch.bincount((3 * y[TRAIN:] + output.max(1).indices).flatten(), minlength=9).view(3, 3)
        return float(criterion(output, y[TRAIN:])), float((2 * table.diag() / (table.sum(0) + table.sum(1))).mean())


def compare_unet(folder: Path, loss: str, rounds: int = 10) -> None:
    """Alternate the rounds of both sides, and print the median ratio of their CPU times."""
    source = folder / "unet.py"
    source.write_text(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[0])
    example = runpy.run_path(str(source))
    x, y = example["shapes"](size=64)
    model = example["UNet"]()
    ratios = []
    mark = process_time()

    def take_turn(*_: object) -> None:
        nonlocal mark
        ours = process_time() - mark
        mark += ours
        began = thread_time()
        run_plain_round(model, torch.from_numpy(x), torch.from_numpy(y), loss)
        plain = thread_time() - began
        # The time of fedsim's background threads still counts for fedsim.
        mark += plain
        ratios.append(plain / ours)

    scenario = {
        "name": "unet",
        "rounds": rounds,
        "engine": {"kind": "serial"},
        "data": {"dataset": (x, y), "clients": CLIENTS},
        "model": {"name": f"{source}:UNet"},
        "task": {"loss": loss, "metrics": ["dice"]},
        "client": {"local_steps": STEPS, "batch_size": BATCH, "lr": LR},
        "evaluate": {"every": 1},
    }
    run = fedsim.run(scenario, out=folder / loss, callbacks=take_turn)
    print(f"U-Net, {loss}: {median(ratios):.2f} of a plain loop's speed ({run.summary['engine']['training']})")


def measure_dice_memory(images: int) -> None:
    """Keep each batch's statistics, as an evaluation does, and print the peak of Python's and NumPy's memory."""
    metric = Dice()
    output, y = torch.randn(50, 3, 64, 64), torch.randint(3, (50, 64, 64))
    tracemalloc.start()
    metric.value(reduce(metric.add, [metric.measure(output, y) for _ in range(images // 50)]))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    print(f"dice, {images:,} images: {peak / 1e6:.1f} MB, for {output[0].nbytes * images / 1e6:.0f} MB of outputs")


def time_ranking(count: int, classes: int) -> None:
    """Compare the metrics that rank examples, in batches of 512, with scikit-learn's on finished probabilities."""
    y = torch.randint(classes, (count,))
    logits = torch.randn(count, classes) + functional.one_hot(y)
    truth, scores = functional.one_hot(y).numpy(), logits.double().softmax(1).numpy()
    if classes == 2:
        truth, scores = truth[:, 1], scores[:, 1]
    for metric, reference in (AveragePrecision(), average_precision_score), (Auroc(), roc_auc_score):
        began = process_time()
        value = metric.value(metric.add_all([*map(metric.measure, logits.split(512), y.split(512))]))
        ours = process_time() - began
        error = abs(value - reference(truth, scores))
        theirs = process_time() - began - ours
        text = f"{ours:.2f} s, or {ours / theirs:.2f} of scikit-learn's time, and {error:.0e} from its value"
        print(f"{metric.name}, {count:,} examples of {classes} classes: {text}")


def time_c_index(count: int) -> None:
    rng, metric = np.random.default_rng(0), CIndex()
    risk = torch.from_numpy(rng.normal(size=count))
    y = torch.from_numpy(np.column_stack([rng.random(count) < 0.7, rng.exponential(size=count)]))
    times = []
    for _ in range(3):
        began = process_time()
        metric.value(reduce(metric.add, map(metric.measure, torch.split(risk, 512), torch.split(y, 512))))
        times.append(process_time() - began)
    seconds = median(times)
    print(f"c_index, {count:,} examples: {seconds:.3f} s, {1e9 * seconds / (count * log2(count)):.0f} ns per n log2 n")


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        for kind in ("cross_entropy", "dice"):
            compare_unet(Path(name), kind)
    for size in (100, 10_000):
        measure_dice_memory(size)
    for size in (10_000, 100_000, 1_000_000):
        time_c_index(size)
    for classes in (2, 10):
        time_ranking(500_000, classes)
    print(circumstances())
