"""Measure lazily loaded datasets: `python -m benchmarks.lazy [--images 2000] [--pairs 3] [--rounds 8]`.

A small CNN trains on JPEG files of 320 x 256 pixels, cropped at random to 224 x 224, on one thread.

- Memory: the peak resident size of a whole run, on `--images` images and on ten times as many. A fifth of them are
  the test set.
- Speed: the CPU time of a whole run against a plain `DataLoader` loop with the same Dataset, model and number
  of steps. The two alternate in one process, and the median of the ratios is printed.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset, RandomSampler

import fedsim
from benchmarks.report import publish, table
from fedsim.data.images.decoding import draw_random_crop

SIZE, CLASSES, BATCH, CLIENTS, STEPS = 224, 4, 32, 2, 8
DISTINCT = 40
"""The number of different files. The others are hard links to them."""


class Photos(Dataset[tuple[torch.Tensor, int]]):
    """A Dataset of JPEG files in one folder per class, with random crops and flips, as a user would write it."""

    def __init__(self, folder: str) -> None:
        self.files = sorted(str(file) for file in Path(folder).glob("*/*.jpg"))
        self.targets = [int(Path(file).parent.name) for file in self.files]

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        with Image.open(self.files[index]) as image:
            box = draw_random_crop(*image.size, Random(int(torch.randint(2**31, ()))))
            pixels = np.array(image.crop(box).resize((SIZE, SIZE), Image.Resampling.BILINEAR))
        x = torch.from_numpy(pixels).permute(2, 0, 1).contiguous().float().div_(255).sub_(0.45).div_(0.225)
        return x.flip(2) if torch.rand(()) < 0.5 else x, self.targets[index]


class Net(nn.Sequential):
    """A CNN that is so small that reading the images takes much of the time."""

    def __init__(self) -> None:
        layers = [nn.Conv2d(3, 16, 4, 4), nn.ReLU(), nn.Conv2d(16, 32, 3, 2), nn.ReLU()]
        super().__init__(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, CLASSES))


def photos(train: str, test: str = "") -> Any:
    return (Photos(train), Photos(test)) if test else Photos(train)


def write_images(folder: Path, count: int) -> str:
    for number in range(count):
        file = folder / str(number % CLASSES) / f"{number}.jpg"
        file.parent.mkdir(parents=True, exist_ok=True)
        if number < DISTINCT:
            coarse = np.random.default_rng(number).integers(0, 256, (32, 40, 3), np.uint8)
            Image.fromarray(coarse).resize((320, 256), Image.Resampling.BICUBIC).save(file, quality=90)
        else:
            os.link(file.with_name(f"{number % DISTINCT}.jpg"), file)
    return str(folder)


def scenario(kind: str, rounds: int, train: str, test: str = "") -> dict[str, Any]:
    data = {
        "Dataset": {"dataset": "benchmarks.lazy:photos", "train": train, "test": test, "lazy": True},
        "image_folder": {"dataset": "image_folder", "path": train, "test_path": test or None, "size": SIZE},
    }
    return {
        "name": "lazy",
        "rounds": rounds,
        "data": {**data[kind], "clients": CLIENTS},
        "model": {"name": "benchmarks.lazy:Net"},
        "client": {"lr": 0.01, "local_steps": STEPS, "batch_size": BATCH},
        "evaluate": {"every": rounds},
        "engine": {"kind": "serial"},
    }


def peak_megabytes(settings: dict[str, Any], folder: Path) -> float:
    (folder / "scenario.yaml").write_text(json.dumps(settings))
    words = ["run", str(folder / "scenario.yaml"), "--out", str(folder / "run"), "--overwrite", "--quiet"]
    child = subprocess.Popen([sys.executable, "-m", "fedsim", *words], stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    assert child.returncode == 0
    return usage.ru_maxrss * 1024 / 1e6


def plain_seconds(train: str, rounds: int) -> float:
    start = time.process_time()  # Both systems list the files and build the model within the measured time.
    dataset, net = Photos(train), Net()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    loader = DataLoader(dataset, BATCH, sampler=RandomSampler(dataset, num_samples=rounds * CLIENTS * STEPS * BATCH))
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return time.process_time() - start


def fedsim_seconds(kind: str, train: str, test: str, rounds: int, folder: Path) -> float:
    start = time.process_time()
    fedsim.run(scenario(kind, rounds, train, test), out=folder / "run", overwrite=True)
    return time.process_time() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--images", type=int, default=2000)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    chosen = parser.parse_args()
    kinds, rows = ("image_folder", "Dataset"), []
    torch.set_num_threads(1)
    with TemporaryDirectory() as name:
        folder = Path(name)
        images = {count: write_images(folder / f"{count}", count) for count in (chosen.images, 10 * chosen.images)}
        for count, train in images.items():
            peaks = [f"{peak_megabytes(scenario(kind, 1, train), folder):.0f} MB" for kind in kinds]
            rows.append([f"Peak memory, {count:,} images", *peaks])
        few, test = images[chosen.images], write_images(folder / "test", CLASSES)
        ratios: dict[str, list[float]] = {kind: [] for kind in kinds}
        fedsim_seconds(kinds[0], few, test, 1, folder)  # The first run imports modules.
        for _ in range(chosen.pairs):
            plain = plain_seconds(few, chosen.rounds)
            for kind in kinds:
                ratios[kind].append(plain / fedsim_seconds(kind, few, test, chosen.rounds, folder))
    rows.append(["Speed relative to the plain loop", *(f"{median(ratios[kind]):.2f}" for kind in kinds)])
    publish("Lazy datasets", table(["", "`image_folder`", "`Dataset` with `lazy: true`"], rows), chosen.save)


if __name__ == "__main__":
    main()
