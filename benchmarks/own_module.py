"""Compare built-in models with equal custom modules: `python -m benchmarks.own_module [--rounds 150] [--frozen]`.

The workloads W1 and W2 of `benchmarks/results.md` run alternately in one process, with the built-in model and with a
module from a file next to the scenario. Both start from the same parameters, so their results must be bitwise
identical. It prints the rounds per second of each, and their ratio.

`--frozen` instead times a frozen CNN with a linear head, with and without the cache of its features.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time
from unittest import mock

import numpy as np
from torch import nn

import fedsim
from benchmarks.workloads import WORKLOADS
from fedsim.clients import feature_cache

NET = """
from torch import nn


class Net(nn.Sequential):
    def __init__(self, input_shape, num_classes, hidden: tuple[int, ...] = ()):
        widths = [input_shape[0], *hidden, num_classes]
        layers = [nn.Flatten(), nn.Linear(*widths[:2])]
        for inside, outside in zip(widths[1:-1], widths[2:]):
            layers += [nn.ReLU(), nn.Linear(inside, outside)]
        super().__init__(*layers)
"""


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=150)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--frozen", action="store_true")
    options = parser.parse_args()
    with TemporaryDirectory() as name:
        folder = Path(name)
        if options.frozen:
            compare_feature_cache(folder, options.pairs)
            return
        (folder / "net.py").write_text(NET)
        for label, hidden in (("W1", []), ("W2", [200])):
            workload = WORKLOADS[label]
            scenario = workload.scenario(workload.write(folder / f"{label}.npz"), options.rounds, {"kind": "serial"})
            builtin = {"name": "mlp", "hidden": hidden, "init": "module"}
            models = {"builtin": builtin, "custom": {"name": f"{folder / 'net.py'}:Net", "hidden": hidden}}
            rates: dict[str, list[float]] = {kind: [] for kind in models}
            hashes = set()
            for pair in range(options.pairs):
                for kind, model in list(models.items())[:: 1 if pair % 2 else -1]:
                    run = fedsim.run({**scenario, "model": model}, out=folder / "run", overwrite=True)
                    rows = run.rounds[(run.rounds.metric == "round_s") & (run.rounds["round"] > 5)]
                    rates[kind].append(1.0 / float(rows.value.median()))
                    hashes.add(run.summary["params_sha256"])
            assert len(hashes) == 1, f"{label}: the results are not bitwise identical"
            medians = {kind: median(found) for kind, found in rates.items()}
            rates_text = "  ".join(f"{kind} {rate:8.1f} rounds/s" for kind, rate in medians.items())
            print(f"{label}  {rates_text}  ratio {medians['custom'] / medians['builtin']:.3f}  identical results")


if __name__ == "__main__":
    main()
