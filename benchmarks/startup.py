"""Measure startup time: of commands that do not train (the target is 1.5 seconds), and of runs until their first round.

    python -m benchmarks.startup [--repeat 7] [--turns 3] [--save]

The runs are the quickstart on two hosts. The engines alternate, each in its own process. Three times are shown
separately: starting Ray's session, starting the engine once the libraries are loaded, and a process that only imports
what a host needs, which is a lower bound. On a busy machine, only the ratios within one repetition are meaningful.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TARGET_S = 1.5
QUICKSTART = str(Path(__file__).parent.parent / "scenarios" / "quickstart.yaml")
COMMANDS = (["--help"], ["run", "--help"], ["list"], ["schema"], ["validate", QUICKSTART])
ENGINES = ("serial", "processes", "ray")


def seconds(arguments: list[str]) -> float:
    """Return the wall time of one command, from its start to its end."""
    began = time.perf_counter()
    subprocess.run([sys.executable, "-m", "fedsim", *arguments], check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - began


def commands(repeat: int) -> bool:
    """Print the median and the worst time of each command. Return whether all medians are below the target."""
    worst = 0.0
    for arguments in COMMANDS:
        taken = [seconds(arguments) for _ in range(repeat)]
        worst = max(worst, statistics.median(taken))
        shown = " ".join(Path(word).name for word in arguments)
        print(f"fedsim {shown:<24} median {statistics.median(taken):.2f} s   worst {max(taken):.2f} s")
    print(f"{'met' if worst < TARGET_S else 'MISSED'}: the target is {TARGET_S} s")
    return worst < TARGET_S


def first_round(engine: str, began: float) -> None:
    """Run the quickstart's first round. Print the seconds from `began` until it starts, and Ray's part of them."""
    from contextlib import nullcontext

    from fedsim.backends.processes.fork_server_prestart import prestart_fork_server
    from fedsim.scenario import load
    from fedsim.system.garbage_collection import raise_gc_threshold

    raise_gc_threshold()
    reached: list[float] = []

    def at(phase: str, round: int) -> None:
        reached.append(time.time())

    kind: dict[str, object] = {"kind": engine, "nodes": 4} | ({} if engine == "serial" else {"hosts": 2})
    scenario = load(QUICKSTART, [("engine", kind), ("rounds", 1)])
    with (
        tempfile.TemporaryDirectory() as folder,
        prestart_fork_server(scenario) as fork_server,
    ):  # `fedsim run` starts the fork server early, too.
        from fedsim.engine.run.run import execute_run

        asked = time.time()
        if engine == "ray":
            from fedsim.backends.ray.session import open_ray_session

            opening = open_ray_session("local", 2)
        else:
            opening = nullcontext()
        with opening as opened:
            alone = time.time() - asked
            execute_run(scenario, out=Path(folder) / "run", on_phase=at, ray=opened, fork_server=fork_server)
    print("reached", reached[0] - began, alone, reached[0] - asked)


def runs(turns: int) -> str:
    """Return a table of the seconds until each engine's first round, and the time that Ray itself takes to start."""
    from benchmarks.report import circumstances, table

    taken: dict[str, list[float]] = {engine: [] for engine in ENGINES}
    after: dict[str, list[float]] = {engine: [] for engine in ENGINES}
    own: list[float] = []
    least: list[float] = []
    for turn in range(1, turns + 1):
        for engine in ENGINES:
            command = [sys.executable, "-m", "benchmarks.startup", "--first-round", engine, str(time.time())]
            output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
            whole, alone, rest = next(line.split()[1:] for line in output.splitlines() if line.startswith("reached"))
            taken[engine].append(float(whole))
            after[engine].append(float(rest))
            if engine == "ray":
                own.append(float(alone))
        least.append(loading())
        shown = ", ".join(f"{engine} {found[-1]:.1f} s" for engine, found in taken.items())
        print(f"turn {turn}, load {os.getloadavg()[0]:.1f}: {shown} (Ray itself {own[-1]:.1f} s)", flush=True)
    rows = [
        ["processes, from the start of Python", *_format_against_ray(taken["processes"], taken["ray"])],
        ["serial, from the start of Python", *_format_against_ray(taken["serial"], taken["ray"])],
        ["a process that only loads what a host needs", *_format_against_ray(least, taken["ray"])],
        ["processes, once the driver has loaded its libraries", *_format_against_ray(after["processes"], after["ray"])],
    ]
    text = table(["time to round 1 of the quickstart", "s", "Ray, s", "ratio"], rows)
    return (
        f"{text}\n\nEach row is compared with the Ray engine. "
        f"Starting Ray alone takes {statistics.median(own):.1f} s. Medians of {turns} repetitions. {circumstances()}."
    )


def loading() -> float:
    """Return the seconds that a new process needs to import a worker's modules, mainly PyTorch."""
    from fedsim.backends.processes.fork_server import WORKER_MODULE

    script = f"import gc, os; gc.disable(); import {WORKER_MODULE}; os._exit(0)"
    began = time.perf_counter()
    subprocess.run([sys.executable, "-c", script], check=True)
    return time.perf_counter() - began


def _format_against_ray(ours: list[float], rays: list[float]) -> list[str]:
    ratios = [one / other for one, other in zip(ours, rays, strict=True)]
    return [f"{statistics.median(column):.2f}" for column in (ours, rays, ratios)]


def main() -> int:
    """Measure the startup of commands and of runs. Return the exit code 1 if a command misses the target."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeat", type=int, default=7, help="how often each command is run")
    parser.add_argument("--turns", type=int, default=3, help="how often each engine is started")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    parser.add_argument("--first-round", nargs=2, metavar=("ENGINE", "BEGAN"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.first_round:
        first_round(options.first_round[0], float(options.first_round[1]))
        return 0
    is_fast_enough = commands(options.repeat)
    text = runs(options.turns)
    print(text)
    if options.save:
        from benchmarks.report import save

        save("Startup", text)
    return int(not is_fast_enough)


if __name__ == "__main__":
    sys.exit(main())
