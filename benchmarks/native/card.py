"""Compare rounds of the card `rare-clients` with another version of fedsim, on one core.

    git worktree add --detach /tmp/other f1e24715 && (a virtual environment with it installed in /tmp/other/.venv)
    python -m benchmarks.native.card --other /tmp/other [--data FOLDER] [--turns 15]

FedVARP and SCAFFOLD run the other version's card with `client.clip_norm: 10`, under unequal availability. The versions
take turns of as many rounds as lie between two evaluations. The speed is the median ratio of the turns' CPU times.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from benchmarks.report import circumstances

HERE = Path(__file__).resolve().parents[2]
STRATEGIES = ("fedvarp", "scaffold")
_CODE = """
import json, logging, resource, sys, tempfile, time
import fedsim
logging.disable(logging.WARNING)
def end_round(round, metrics):
    global began
    if round % scenario["evaluate"]["every"] == 0:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        print(time.process_time() - began, peak, metrics["test_loss"], flush=True)
        sys.stdin.readline()
        began = time.process_time()
scenario, began = json.loads(sys.argv[1]), 0.0
with tempfile.TemporaryDirectory() as folder:
    fedsim.run(scenario, out=folder + "/run", callbacks=end_round)
"""


def build_scenario(root: Path, strategy: str, turns: int, data: Path | None) -> dict[str, Any]:
    card: dict[str, Any] = yaml.safe_load((root / "scenarios/cards/rare-clients.yaml").read_text())
    unequal = next(entry for entry in card["across"]["availability"] if entry["name"] == "unequal")
    scenario = {key: value for key, value in card.items() if key not in ("compare", "across", "card")}
    return scenario | {
        "rounds": turns * card["evaluate"]["every"],
        "data": card["data"] | ({} if data is None else {"path": str(data.resolve())}),
        "client": card["client"] | {"clip_norm": 10},
        "participation": unequal["participation"],
        "strategy": {"name": strategy},
        "engine": {"kind": "serial"},
    }


def start(root: Path, scenario: dict[str, Any]) -> subprocess.Popen[str]:
    python = root / ".venv" / "bin" / "python"
    command = [str(python if python.exists() else sys.executable), "-c", _CODE, json.dumps(scenario)]
    return subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def read_turn(process: subprocess.Popen[str]) -> list[float]:
    """Wait for the end of a turn, and return its CPU seconds, the peak memory and the test loss."""
    assert process.stdout is not None
    return [*map(float, process.stdout.readline().split())]


def take_turn(process: subprocess.Popen[str]) -> list[float]:
    print(file=process.stdin, flush=True)
    return read_turn(process)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--other", type=Path, required=True, help="a checkout of the other version")
    parser.add_argument("--data", type=Path, help="a folder with CIFAR-10, if `fedsim data get` has not fetched it")
    parser.add_argument("--turns", type=int, default=15)
    options = parser.parse_args()
    for strategy in STRATEGIES:
        scenario = build_scenario(options.other, strategy, options.turns, options.data)
        with start(options.other, scenario) as other, start(HERE, scenario) as here:
            read_turn(other)
            read_turn(here)
            turns = np.array([[take_turn(other), take_turn(here)] for _ in range(options.turns)])
        seconds, peaks, losses = turns.T
        before, now = 1000 * np.median(seconds, axis=1) / scenario["evaluate"]["every"]
        print(
            f"{strategy}: {before:.1f} and {now:.1f} ms a round, {np.median(seconds[0] / seconds[1]):.2f} as fast,",
            f"{peaks[1, -1] / peaks[0, -1]:.2f} of the memory,",
            f"{'equal' if np.array_equal(*losses) else 'other'} losses",
        )


if __name__ == "__main__":
    main()
    print(circumstances())
