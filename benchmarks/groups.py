"""What named groups cost: a million clients in three groups, against `participation: {kind: groups}`.

    python -m benchmarks.groups [--turns 5]

The forms take turns of one serial run. Each figure is the CPU time of a whole run, with its setup. The last form
also gives one group its own `local_steps`, of the same number, so that all forms do the same training.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from typing import Any

import fedsim

BASE = {
    "name": "million",
    "rounds": 40,
    "data": {"dataset": "synthetic", "clients": 1_000_000},
    "model": "linear",
    "client": {"local_steps": 2, "batch_size": 10},
    "evaluate": {"every": 20},
    "engine": "serial",
}
GROUPS: dict[str, dict[str, Any]] = {
    "hospitals": {"size": 10, "participation": "full"},
    "tablets": {"size": 200_000, "participation": {"kind": "bernoulli", "probabilities": 0.0002}},
    "phones": {"participation": {"kind": "markov", "probabilities": 0.0001}},
}
LISTED = [{"size": group.get("size"), "process": group["participation"]} for group in GROUPS.values()]
FORMS: dict[str, dict[str, Any]] = {
    "kind: groups": {"participation": {"kind": "groups", "groups": LISTED}},
    "named": {"groups": GROUPS},
    "named, with steps": {"groups": GROUPS | {"phones": GROUPS["phones"] | {"client": {"local_steps": 2}}}},
}


def time_run(sections: dict[str, Any]) -> float:
    with tempfile.TemporaryDirectory() as folder:
        start = time.process_time()
        fedsim.run(BASE | sections, out=f"{folder}/run")
        return time.process_time() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=5)
    count = parser.parse_args().turns
    time_run({"rounds": 1, **FORMS["named"]})
    turns = [{name: time_run(form) for name, form in FORMS.items()} for _ in range(count)]
    for name in FORMS:
        seconds = statistics.median(turn[name] for turn in turns)
        ratio = statistics.median(turn[name] / turn["kind: groups"] for turn in turns)
        print(f"{name}: {seconds:.2f} s, {ratio:.3f} times `kind: groups`")


if __name__ == "__main__":
    main()
