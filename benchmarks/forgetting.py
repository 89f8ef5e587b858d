"""What `fedstale_recent` costs: its memory beside FedAvg's, and its round beside FedStale's.

    python -m benchmarks.forgetting [memory round] [--turns 5] [--save]

- `memory`: the peak memory of a process that trains 100 of 100,000 clients for 200 rounds, with 160,000 parameters, and
  the most that its folder holds after a round.
- `round`: the rounds 30 to 90 of the card `real-fleet`, without evaluations. Each turn has another seed, and so other
  phones. It needs the card's data.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import tempfile
from pathlib import Path
from statistics import median
from time import perf_counter

import fedsim
from benchmarks.report import publish, table
from fedsim.study.cards.reproduce import load_paper_reproduction_card

LARGE = {
    "name": "forgetting",
    "rounds": 200,
    "data": {"dataset": "synthetic", "clients": 100_000, "examples": 10},
    "model": {"name": "mlp", "hidden": [2254]},
    "client": {"local_steps": 1, "batch_size": 10, "lr": 0.01},
    "participation": {"kind": "uniform", "size": 100},
    "evaluate": {"every": 200},
    "engine": {"kind": "serial"},
}
FEDSTALE = ["strategy={name: fedstale, probabilities: estimated, cutoff: 50}", "memory.of=gradient"]


def measure_bytes(strategy: str) -> tuple[int, int]:
    """Return the peak memory of this process, and the peak size of the run's files."""
    sizes: list[int] = []
    with tempfile.TemporaryDirectory() as folder:

        def measure_folder(*_: object) -> None:
            sizes.append(sum(file.stat().st_size for file in Path(folder, "run").rglob("*")))

        fedsim.run(LARGE, strategy=strategy, out=f"{folder}/run", callbacks=measure_folder)
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, max(sizes)


def compare_memory() -> list[list[str]]:
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        recent, plain = pool.map(measure_bytes, ["fedstale_recent", "fedavg"], chunksize=1)
    return [
        [name, f"{own / 1e6:,.0f} MB", f"FedAvg: {other / 1e6:,.0f} MB", f"{(own - other) / 1e6:+,.0f} MB"]
        for name, own, other in zip(("Peak memory", "Files"), recent, plain, strict=True)
    ]


def time_round(seed: int, overrides: list[str]) -> float:
    settings = [f"seed={seed}", "rounds=91", "evaluate={every: 1000}", "engine={kind: serial, nodes: 1}"]
    scenario = load_paper_reproduction_card("real-fleet", [*settings, *overrides])
    ends: dict[int, float] = {}
    with tempfile.TemporaryDirectory() as folder:
        fedsim.run(scenario, out=f"{folder}/run", callbacks=lambda round, _: ends.update({round: perf_counter()}))
    return (ends[90] - ends[30]) / 60


def compare_rounds(turns: int) -> list[str]:
    pairs = [(time_round(seed, ["strategy=fedstale_recent"]), time_round(seed, FEDSTALE)) for seed in range(turns)]
    recent, stale = (1e3 * median(times) for times in zip(*pairs, strict=True))
    ratio = median(own / other for own, other in pairs)
    return ["A round of `real-fleet`", f"{recent:.0f} ms", f"FedStale: {stale:.0f} ms", f"{ratio:.2f} times"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["memory", "round"])
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--save", action="store_true")
    options = parser.parse_args()
    rows = compare_memory() if "memory" in options.parts else []
    if "round" in options.parts:
        rows.append(compare_rounds(options.turns))
    publish("Forgotten updates", table(["", "`fedstale_recent`", "Beside", "Difference"], rows), options.save)


if __name__ == "__main__":
    main()
