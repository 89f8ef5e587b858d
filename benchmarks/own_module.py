"""Compare built-in models with equal custom modules: `python -m benchmarks.own_module [--rounds 150] [--pairs 5]`.

The workloads W1 and W2 of `benchmarks/results.md` run alternately in one process, with the built-in model and with a
module from a file next to the scenario. Both start from the same parameters, so their results must be bitwise
identical. It prints the rounds per second of each, and their ratio.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import fedsim
from benchmarks.workloads import WORKLOADS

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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=150)
    parser.add_argument("--pairs", type=int, default=5)
    options = parser.parse_args()
    with TemporaryDirectory() as name:
        folder = Path(name)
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
