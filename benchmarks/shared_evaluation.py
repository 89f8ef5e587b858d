"""Measure how evaluation scales with the hosts: `python -m benchmarks.shared_evaluation [--hosts 2 8] [--lenet]`.

The model sleeps in proportion to its examples, so that a small machine can stand for many cores. With `--lenet`, it is
a real network. It prints the median time of an evaluation of 8,000 test images, and checks that the metrics are equal.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from torch import Tensor, nn

import fedsim
from benchmarks.report import circumstances

TEST_EXAMPLES, SECONDS_PER_EXAMPLE = 8_000, 50e-6


class Sleeping(nn.Linear):
    """A model that is cheap in operations and slow in time."""

    def __init__(self) -> None:
        super().__init__(28, 10)

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(SECONDS_PER_EXAMPLE * len(x))
        return super().forward(x[:, 0, 0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hosts", type=int, nargs="+", default=[2, 8])
    parser.add_argument("--lenet", action="store_true")
    options = parser.parse_args()
    with TemporaryDirectory() as name:
        folder, generator = Path(name), np.random.default_rng(0)
        x, y = generator.random((TEST_EXAMPLES, 1, 28, 28), np.float32), generator.integers(10, size=TEST_EXAMPLES)
        np.savez(folder / "data.npz", x=x[:640], y=y[:640], x_test=x, y_test=y)
        scenario = {
            "name": "evaluation",
            "rounds": 8,
            "data": {"dataset": "npz", "path": str(folder / "data.npz"), "clients": 16, "partition": {"kind": "iid"}},
            "model": {"name": "lenet" if options.lenet else f"{__file__}:Sleeping"},
            "participation": {"kind": "uniform", "size": 8},
            "strategy": {"name": "fedavg"},
            "evaluate": {"every": 1},
        }
        seconds, finals = [], []
        for hosts in 1, *options.hosts:
            engine = {"kind": "serial"} if hosts == 1 else {"kind": "processes", "hosts": hosts}
            run = fedsim.run(scenario, engine=engine | {"nodes": max(options.hosts)}, out=folder / str(hosts))
            seconds.append(run.rounds[run.rounds.metric == "evaluate_s"].value.median())
            finals.append(run.final)
            assert finals[-1] == finals[0], "the metrics depend on the hosts"
            print(f"{hosts:3} hosts: {1e3 * seconds[-1]:5.0f} ms, {seconds[0] / seconds[-1]:.2f} times one host")


if __name__ == "__main__":
    main()
    print(circumstances())
