"""Check that a change leaves results bitwise identical, on small runs of all kinds and on pairs of features.

    python -m benchmarks.bits --write before.json
    python -m benchmarks.bits --compare before.json [--only fedstale ray]

Run the first command before the change and the second after it. For each run, the file holds the SHA-256 of the
parameters and of rounds.csv (without timings), the column names, the schedule, and the probe's last values. Results
depend on the kind of CPU, so compare on the machine that wrote the file. `--skip ray flower` leaves out those engines.
Add `--set client.kernel=torch` to compare with a release that had no native kernel.
"""

from __future__ import annotations

import argparse
import csv
import json
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import combinations
from pathlib import Path
from typing import Any

import fedsim
from fedsim.core import ScenarioError
from fedsim.metrics.registry import METRICS
from fedsim.scenario import from_dict

WORLD: dict[str, Any] = {
    "seed": 3,
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 13, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [16]},
    "client": {"local_epochs": 1, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": {"law": "uniform", "low": 0.2, "high": 0.9}},
    "evaluate": {"every": 3},
    "engine": {"kind": "serial", "nodes": 3},
}
"""The base scenario: an odd number of clients with unequal data and unequal participation probabilities."""

RULES: dict[str, dict[str, Any]] = {
    "fedavg": {"name": "fedavg"},
    "fedavg-examples": {"name": "fedavg", "weights": "examples"},
    "fedavg-population": {"name": "fedavg", "normalise": "population"},
    "fedavg-ip": {"name": "fedavg", "normalise": "inverse_probability"},
    "fedavg-estimated": {
        "name": "fedavg",
        "normalise": "inverse_probability",
        "probabilities": "estimated",
        "cutoff": None,
    },
    "fedau": {"name": "fedau"},
    "fedau-cutoff": {"name": "fedau", "cutoff": 2},
    "fedau-none": {"name": "fedau", "cutoff": None},
    "fedvarp": {"name": "fedvarp"},
    "fedvarp-skip": {"name": "fedvarp", "on_empty": "skip"},
    "fedvarp-ip": {"name": "fedvarp", "normalise": "inverse_probability", "weights": "examples"},
    "fedstale": {"name": "fedstale", "beta": 0.7},
    "fedstale-examples": {"name": "fedstale", "weights": "examples"},
    "fedstale-estimated": {"name": "fedstale", "probabilities": "estimated", "cutoff": None},
    "fedstale-listed": {"name": "fedstale", "probabilities": [0.5] * 13},
    "mifa": {"name": "mifa"},
    "mifa-wait": {"name": "mifa", "init": "wait"},
    "momentum": {"name": "fedstale", "server_optimizer": {"kind": "momentum"}, "server_lr": 0.5},
    "adam": {"name": "fedavg", "server_optimizer": {"kind": "adam"}, "server_lr": 0.05},
}
MEMORIES: dict[str, dict[str, Any]] = {
    "bfloat16": {"strategy": {"name": "fedvarp"}, "memory": {"dtype": "bfloat16", "audit": 2}},
    "disk": {"strategy": {"name": "fedstale"}, "memory": {"tier": "disk", "audit": 2}},
}
SHORT_LANES = {"local_epochs": 2, "batch_size": 8, "lr": 0.1, "lane": 3}
CORRECTIONS: dict[str, dict[str, Any]] = {
    "scaffold": {"strategy": {"name": "scaffold"}},
    "scaffold-half": {"strategy": {"name": "scaffold", "strength": 0.5}, "client": SHORT_LANES},
    "scaffold-single-file": {"strategy": {"name": "scaffold"}, "client": SHORT_LANES | {"lane": 1}},
    "scaffold-momentum": {
        "strategy": {"name": "scaffold"},
        "client": SHORT_LANES | {"momentum": 0.9, "clip_norm": 1.0},
    },
    "scaffold-fedstale": {
        "strategy": {"name": "fedstale", "correction": {"name": "scaffold"}},
        "memory": {"dtype": "int8"},
        "faults": {"crash": 0.2, "nan": 0.1},
        "on_client_error": "drop",
    },
    "feddyn": {"strategy": {"name": "feddyn", "alpha": 0.1}},
    "feddyn-decay": {"strategy": {"name": "feddyn", "alpha": 0.1}, "client": SHORT_LANES | {"weight_decay": 0.01}},
    "amplified": {"strategy": {"name": "amplified_scaffold"}, "client": SHORT_LANES},
    "fedadmm": {"strategy": {"name": "fedavg", "correction": {"name": "fedadmm"}}},
}
WORLDS: dict[str, dict[str, Any]] = {
    "empty-rounds": {
        "strategy": {"name": "fedvarp"},
        "participation": {"kind": "schedule", "cohorts": [[0, 3], [], [1, 2, 5]]},
    },
    "empty-skipped": {
        "strategy": {"name": "fedstale", "on_empty": "skip", "probabilities": "estimated", "cutoff": None},
        "participation": {"kind": "schedule", "cohorts": [[0, 3], [], [1, 2, 5]]},
    },
    "faults": {
        "strategy": {"name": "fedstale"},
        "faults": {"crash": 0.2, "message_loss": 0.1, "nan": 0.1},
        "on_client_error": "drop",
    },
    "devices": {"strategy": {"name": "mifa"}, "devices": {"deadline_s": 0.2, "jitter": 0.5}},
    "quadratic": {
        "strategy": {"name": "fedstale"},
        "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]], "noise": 0.1},
        "model": {"name": "point", "init": [4.0]},
    },
    "lanes": {"strategy": {"name": "fedau"}, "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1, "lane": 4}},
    "single-file": {"strategy": {"name": "mifa"}, "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1, "lane": 1}},
    "probe-fedstale": {"strategy": {"name": "fedstale", "beta": 0.7}, "probe": {"every": 3, "draws": 20}},
    "probe-fedau": {"strategy": {"name": "fedau"}, "probe": {"every": 3, "draws": 20}},
    "probe-chain": {
        "strategy": {"name": "fedavg"},
        "participation": {"kind": "markov", "probabilities": 0.4, "activation": 0.2},
        "probe": {"every": 2, "draws": 20},
    },
    "stock": {"strategy": {"name": "stock", "flower": "FedAdam"}, "engine": {"kind": "serial", "nodes": 13}},
}
GOSSIP: dict[str, dict[str, Any]] = {
    "gossip": {"topology": {"kind": "ring"}, "correction": "none"},
    "gossip-corrected": {"preset": "corrected", "topology": {"kind": "regular", "degree": 4}},
    "gossip-tian2024": {"preset": "tian2024", "edge_drop_fraction": 0.2, "initialisation": "common"},
    "gossip-asynchronous": {
        "preset": "corrected",
        "asynchronous": {"interval": [1, 3], "buffer": 2, "delay": {"kind": "uniform", "low": 0, "high": 3}},
    },
}
MODELS = Path(__file__).with_name("bits_models.py")
NORMED = {"name": f"{MODELS}:Normed", "buffers": "local"}
LORA = {"rank": 2, "alpha": 4, "targets": ["hidden"], "train": ["head"]}
CLIENT = WORLD["client"]
FEATURES: dict[str, dict[str, Any]] = {
    "+stale": {"strategy": {"name": "fedstale", "probabilities": "estimated", "cutoff": None}},
    "+scaffold": {"strategy": {"name": "scaffold"}},
    "+fedawe": {"strategy": {"name": "fedawe"}},
    "+fedpbc": {"strategy": {"name": "fedpbc"}},
    "+ef14": {"uplink": {"codec": "topk", "k": 0.3, "feedback": "ef14"}},
    "+ef21": {"uplink": {"codec": "randk", "k": 0.5, "feedback": "ef21"}},
    "+buffers": {"model": NORMED},
    "+rolora": {"model": {"name": f"{MODELS}:Plain", "lora": LORA | {"method": "rolora"}}},
    "+fedper": {"personal": {"method": "fedper"}},
    "+ditto": {"personal": {"method": "ditto"}},
    "+carry": {"client": {"local_steps": 3, "batch_size": 8, "lr": 0.1, "carry_batches": True}},
    "+loop": {"client": CLIENT | {"work": f"{MODELS}:Loop"}},
    "+clip": {"client": CLIENT | {"clip_update": 0.2, "momentum": 0.5}},
    "+buffered": {"server": {"kind": "buffered", "buffer": 3, "concurrency": 6}, "devices": {"jitter": 0.5}},
    "+crash": {"faults": {"crash": 0.2}, "on_client_error": "drop"},
}
"""Features that change a client. Each two that set different sections run together."""
DISTRIBUTED = ("fedavg", "fedstale", "mifa", "faults", "probe-fedstale", "gossip-corrected")
ENGINES: dict[str, dict[str, Any]] = {
    "ray": {"kind": "ray", "nodes": 3, "hosts": 2},
    "flower": {"kind": "flower", "nodes": 3},
}


def cases() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield (name, scenario) for every case: all on the serial engine, then some on Ray and on Flower's engine."""
    serial = {name: {"strategy": strategy} for name, strategy in RULES.items()} | MEMORIES | CORRECTIONS | WORLDS
    serial |= {name: {"strategy": {"name": "gossip", "mean_of": "all", **options}} for name, options in GOSSIP.items()}
    yield from serial.items()
    for (one, first), (other, second) in combinations(FEATURES.items(), 2):
        if not first.keys() & second.keys():
            yield f"pair{one}{other}", first | second | {"rounds": 4}
    for kind, engine in ENGINES.items():
        for name in DISTRIBUTED:
            if kind == "ray" or not (name.startswith("gossip") or name.startswith("probe")):
                yield f"{name}-{kind}", serial[name] | {"engine": engine}


def bits(scenario: Mapping[str, Any], overrides: Sequence[str] = (), ignored: Sequence[str] = ()) -> dict[str, Any]:
    """Run a scenario and return the hashes and values that must stay bitwise identical."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            run = fedsim.run(from_dict({"name": "bits", **WORLD, **scenario}, overrides), out=Path(folder) / "run")
        except ScenarioError:
            return {"params_sha256": "rejected"}
        with (Path(folder) / "run" / "rounds.csv").open() as file:
            rows = [{name: row[name] for name in row if name not in ignored} for row in csv.DictReader(file)]
    reproducible = [{name: value for name, value in row.items() if METRICS[name].reproducible} for row in rows]
    return {
        "params_sha256": run.summary["params_sha256"],
        "schedule_hash": run.summary["schedule_hash"],
        "rounds_sha256": sha256(json.dumps(reproducible).encode()).hexdigest(),
        "columns": ",".join(rows[0]),
        "probe": {tag: str(estimate) for tag, estimate in (run.summary.get("probe") or {}).items()},
    }


def differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each result of a run that has changed. New strategies in the probe's output are ignored."""
    for name, value in before.items():
        if name not in now:
            yield f"{name}: missing"
        elif name == "probe":
            yield from (f"probe.{tag}: {now[name].get(tag)}, was {was}" for tag, was in value.items()
                        if now[name].get(tag) != was)  # fmt: skip
        elif now[name] != value:
            yield f"{name}: {now[name]}, was {value}"


def main() -> int:
    """Write the results to a file, or compare them with one. Return the exit code 1 if any run differs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--write", type=Path)
    mode.add_argument("--compare", type=Path)
    parser.add_argument("--only", nargs="*", default=[""], help="run only the cases whose names contain these words")
    parser.add_argument("--skip", nargs="*", default=[], help="skip the cases whose names end in one of these words")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change a key in every case")
    parser.add_argument("--ignore", nargs="*", default=[], metavar="COLUMN", help="leave these metrics out")
    options = parser.parse_args()
    from_dict({"name": "bits", **WORLD}, options.set)  # A wrong key must not count as a rejected case.
    before = json.loads(options.compare.read_text()) if options.compare else {}
    table, num_changed = {}, 0
    for name, scenario in cases():
        if not any(word in name for word in options.only) or name.endswith(tuple(options.skip)):
            continue
        table[name] = bits(scenario, options.set, options.ignore)
        changes = list(differences(before[name], table[name])) if options.compare else []
        num_changed += bool(changes)
        print(
            name, table[name]["params_sha256"][:16], *(["DIFFERS", *changes] if changes else []), sep="  ", flush=True
        )
    if options.write:
        options.write.write_text(json.dumps(table, indent=1) + "\n")
    print(f"{len(table)} runs" + (f", {num_changed} differ" if options.compare else ""))
    return int(num_changed > 0)


if __name__ == "__main__":
    sys.exit(main())
