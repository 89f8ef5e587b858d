"""The command line of the benchmark."""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import geometric_mean, median

from benchmarks import width
from benchmarks.report import publish, table
from benchmarks.width.cases import CLIENTS, NETWORKS, Case, Network, build_scenario, find_cases, write_data
from benchmarks.width.plain_loops import LOOPS
from benchmarks.width.timing import MAX_ERROR, TURNS, Timing, measure
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict

HEADLINE = "objective:fedlc", "objective:fedntd", "objective:moon", "hook:fedsam", "manual:moon"
CHEAP = 2.0
"""The saved table only counts the cases that stay below this cost."""
LEGEND = """
The *cost* is the CPU time of a round over FedAvg's. The *speed* is a plain loop's CPU time over fedsim's.
Clients take five steps of 16 examples, and only the metrics' runs evaluate. `manual` marks the manual's own hooks."""

Results = dict[str, tuple[float, Timing]]
"""The cost and the timing of each case."""


def measure_network(cases: dict[str, Case], network: Network, cohort: int, folder: Path, turns: int = TURNS) -> Results:
    results = {}
    baselines: dict[str, list[float]] = defaultdict(list)
    for index, (name, case) in enumerate(cases.items()):
        # FedAvg is timed again now and then, because a machine changes its speed.
        baseline = baselines[repr(case.baseline)]
        if not baseline or index % 8 == 0:
            baseline += measure("", case.baseline, network, cohort, folder).ours
        timing = measure(name, case, network, cohort, folder, turns)
        results[name] = timing.seconds / median(baseline[-2 * TURNS :]), timing
        line = f"{network.title:18} {name:28} {1e3 * timing.seconds:7.1f} ms  cost {results[name][0]:5.1f}"
        if timing.plain:
            line += f"  speed {timing.speed:5.2f}  from round 1 {timing.whole_speed:5.2f}  error {timing.error:.0e}"
        print(line, file=sys.stderr)
    return results


def is_refused(name: str, case: Case, folder: Path) -> bool:
    network = NETWORKS["small"]
    try:
        from_dict(build_scenario(case, network, write_data(folder, network.shape, case.targets), [[0], [1]]))
    except ScenarioError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return True
    return False


def describe(columns: dict[str, Results]) -> str:
    """Return a table of the costs, with the speeds in parentheses, and the headline figure."""
    rows = []
    names = list(next(iter(columns.values())))
    for name in sorted(names, key=lambda name: [*LOOPS, *names].index(name)):
        cells = [results[name] for results in columns.values()]
        if name in LOOPS:
            rows.append([f"`{name}`", *(f"{cost:.1f} ({timing.speed:.2f})" for cost, timing in cells)])
        elif max(cost for cost, _ in cells) >= CHEAP:
            rows.append([f"`{name}`", *(f"{cost:.1f}" for cost, _ in cells)])
    text = table(["Cost (speed)", *(NETWORKS[key].title for key in columns)], rows) + "\n" + LEGEND
    if len(rows) < len(names):
        text += f"\nThe other {len(names) - len(rows)} cases cost less than {CHEAP:g} on each model."
    if {"small", "large"} <= columns.keys() and {*HEADLINE} <= {*names}:
        timings = [columns[key][name][1] for key in ("small", "large") for name in HEADLINE]
        speeds = [timing.speed for timing in timings]
        whole = [timing.whole_speed for timing in timings]
        text += (
            "\nOn the two MLPs, the speeds of FedLC, FedNTD, MOON, FedSAM and the manual's MOON have the geometric "
            f"mean **{geometric_mean(speeds):.2f}**, and the worst is {min(speeds):.2f}. "
            f"From round 1, with the time to record the hooks, they are "
            f"{geometric_mean(whole):.2f} and {min(whole):.2f}."
        )
    return text.rstrip()


def main() -> None:
    parser = argparse.ArgumentParser(description=width.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="such as moon, codec or objective:moon; default: all")
    parser.add_argument("--models", nargs="+", choices=NETWORKS, default=["small", "large", "lenet"])
    parser.add_argument("--cohort", type=int, choices=range(1, CLIENTS + 1), default=10, metavar="CLIENTS")
    parser.add_argument("--turns", type=int, default=TURNS, help="how many turns follow the first")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        cases = find_cases(folder, options.cohort)
        found = {word: [key for key in cases if word in (key, *key.split(":"))] for word in options.cases}
        if unknown := [word for word, keys in found.items() if not keys]:
            parser.error(f"unknown case {unknown[0]}; the cases are {', '.join(cases)}")
        chosen = {key: cases[key] for keys in found.values() for key in keys} or cases
        # A new built-in may need an entry in `OPTIONS`, `SECTIONS` or `TARGETS`; the others still run.
        refused = [key for key, case in chosen.items() if is_refused(key, case, folder)]
        chosen = {key: case for key, case in chosen.items() if key not in refused}
        # The first run imports what all need.
        measure("", Case({}), NETWORKS["small"], options.cohort, folder)
        columns = {
            key: measure_network(chosen, NETWORKS[key], options.cohort, folder, options.turns) for key in options.models
        }
    publish("Methods", describe(columns), options.save)
    if wrong := {key for results in columns.values() for key, (_, t) in results.items() if not t.error < MAX_ERROR}:
        sys.exit(f"the weights differ from the plain loop's: {', '.join(sorted(wrong))}")
    if refused:
        sys.exit(f"these cases lack settings in benchmarks/width/cases.py: {', '.join(refused)}")


if __name__ == "__main__":
    main()
