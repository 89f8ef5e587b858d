"""Time a frozen CNN with a linear head, with and without cached features: `python -m benchmarks.frozen_backbone`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time
from unittest import mock

import numpy as np
from torch import nn

import fedsim
from benchmarks.report import circumstances
from benchmarks.workloads import WORKLOADS
from fedsim.clients import feature_cache


def create_frozen_cnn() -> nn.Module:
    backbone = nn.Sequential(
        *(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(64 * 7 * 7, 256), nn.ReLU()),
    )
    return nn.Sequential(backbone.requires_grad_(False), nn.Linear(256, 10))


def compare_feature_cache(folder: Path, pairs: int) -> None:
    """Run 30 rounds of 5 out of 20 clients, with an evaluation after each, and print the ratios of CPU times."""
    workload = replace(WORKLOADS["W3"], clients=20, cohort=5)
    scenario = workload.scenario(workload.write(folder / "data.npz"), 30, {"kind": "serial"})

    def time_rounds(*, cached: bool) -> list[float]:
        times: list[float] = []
        options = {"model": create_frozen_cnn, "evaluate.every": 1, "out": folder / "run", "overwrite": True}
        find = feature_cache.find_frozen_backbone if cached else lambda *_: None
        with mock.patch.object(feature_cache, "find_frozen_backbone", find):
            run = fedsim.run(scenario, callbacks=lambda *_: times.append(process_time()), **options)
        assert ("cached features" in run.summary["engine"]["training"]) == cached
        return [times[-1] - times[0], median(np.diff(times[-10:]))]

    ratios = [np.divide(time_rounds(cached=False), time_rounds(cached=True)) for _ in range(pairs)]
    whole, late = np.median(ratios, axis=0)
    print(f"the cache makes all rounds {whole:.1f} times as fast, and the last ten {late:.1f} times")


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        compare_feature_cache(Path(name), pairs=3)
    print(circumstances())
