"""Measure the time and peak memory to generate the schedules of a large population: `python -m benchmarks.schedule`.

Each case runs in its own process, so that its peak is measured separately. The options are clients and rounds.
"""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from time import perf_counter

from fedsim.core import EnvironmentInfo
from fedsim.participation import schedule_hash
from fedsim.participation.config import Participation
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.schedules.file import write_schedule
from fedsim.participation.schedules.statistics import summarize_participation_process

CASES = ("nothing", "statistics", "hash", "write and replay", "markov", "markov, last round alone", "uniform", "cyclic")


def run_case(name: str, clients: int, rounds: int) -> str:
    """Run one case of the benchmark, and return a short description of its result."""
    environment = EnvironmentInfo(seed=1, num_clients=clients)
    bernoulli = Bernoulli(probabilities=0.01)
    configs: dict[str, Participation] = {
        "statistics": bernoulli,
        "markov": Markov(probabilities=0.01, activation=0.005),
        "uniform": Uniform(size=max(1, clients // 100)),
        "cyclic": Cyclic(probabilities=0.01),
    }
    if name in configs:
        found = summarize_participation_process(configs[name].process(environment), rounds)
        return f"mean cohort {found.cohort_sizes.mean():,.1f}, mean gap {_mean_gap(found.gap_histogram):.1f}"
    if name == "hash":
        return schedule_hash(bernoulli.process(environment), rounds)[:16]
    if name == "write and replay":
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "schedule.npz"
            write_schedule(file, bernoulli.process(environment), rounds)
            replayed = schedule_hash(Schedule(file=str(file)).process(environment), rounds)
            return f"{replayed[:16]}, {file.stat().st_size / 1e6:.0f} MB"
    if name == "markov, last round alone":
        return f"cohort {configs['markov'].process(environment).cohort(rounds).size:,}"
    return ""


def _mean_gap(gaps: object) -> float:
    import numpy as np

    counts = np.asarray(gaps)
    return float((np.arange(len(counts)) * counts).sum() / max(counts.sum(), 1))


def main() -> None:
    """Print the table, or run a single case if its name is given."""
    clients, rounds = (int(word) for word in (sys.argv[1:3] or ("1000000", "1000")))
    if len(sys.argv) > 3:
        begin = perf_counter()
        result = run_case(sys.argv[3], clients, rounds)
        seconds = perf_counter() - begin
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        print(f"{sys.argv[3]:<26}{seconds:8.2f} s{1000 * seconds / rounds:9.2f} ms/round{peak:9.0f} MB peak   {result}")
        return
    print(f"{clients:,} clients, {rounds:,} rounds, 1 %")
    for name in CASES:
        command = [sys.executable, "-m", "benchmarks.schedule", str(clients), str(rounds), name]
        subprocess.run(command, check=True)


if __name__ == "__main__":
    main()
