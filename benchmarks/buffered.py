"""Measure the buffered server: its speed against synchronous rounds and APPFL, and its memory over many steps.

    python -m benchmarks.buffered [million common] [--steps 2000] [--save]

- `million`: 1,000,000 clients with log-normal speeds, on synthetic logistic regression with two local steps. FedBuff
  has a concurrency of 1,000 and a buffer of 100. Synchronous FedAvg has 100 clients per round.
- `common`: 1,000 clients of the same kind with ten local steps, a concurrency of 100, and a buffer of 10 or 1. It
  includes APPFL's virtual-time simulator if `appfl` is installed.

Each case runs in its own process, on the serial engine. Speeds are client updates per second of CPU time, including the
recording of metrics, after the first tenth of the steps. Memory is the process's resident anonymous memory.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.report import publish, table
from benchmarks.scale import _resident

APPFL = "APPFL, buffer 10"


def build_scenario(clients: int, examples: int, steps: int, **sections: Any) -> dict[str, Any]:
    """Return a scenario of logistic regression on synthetic clients with log-normal speeds."""
    return {
        "name": "buffered",
        "seed": 1,
        "rounds": steps,
        "data": {"dataset": "synthetic", "clients": clients, "examples": examples},
        "model": {"name": "linear"},
        "client": {"local_epochs": 1, "batch_size": 10, "lr": 0.1},
        "devices": {"steps_per_s": {"law": "lognormal", "median": 10, "sigma": 1}},
        "evaluate": {"every": 10**6},
        "engine": {"kind": "serial"},
    } | sections


def list_cases(steps: int) -> dict[str, dict[str, dict[str, Any]]]:
    """Return the benchmark's scenarios by group (`million` or `common`) and label."""

    def buffered(buffer: int, concurrency: int) -> dict[str, Any]:
        server = {"kind": "buffered", "buffer": buffer, "concurrency": concurrency}
        return {"server": server, "strategy": {"name": "fedbuff"}}

    def synchronous(size: int) -> dict[str, Any]:
        return {"participation": {"kind": "uniform", "size": size}}

    unbatched = {"local_epochs": 1, "batch_size": 10, "lr": 0.1, "lane": 1}
    return {
        "million": {
            "buffer 100, concurrency 1,000": build_scenario(10**6, 20, steps, **buffered(100, 1000)),
            "synchronous, 100 per round": build_scenario(10**6, 20, steps // 10, **synchronous(100)),
        },
        "common": {
            "buffer 10": build_scenario(1000, 100, steps // 10, **buffered(10, 100)),
            "buffer 1": build_scenario(1000, 100, steps // 2, **buffered(1, 100)),
            "buffer 1, `client.lane: 1`": build_scenario(1000, 100, steps // 4, **buffered(1, 100), client=unbatched),
            APPFL: build_scenario(1000, 100, steps // 100, **buffered(10, 100)),
        },
    }


def measure_fedsim(scenario: dict[str, Any]) -> dict[str, Any]:
    """Run a scenario in this process. Return its client updates per CPU second, and its memory at three points."""
    from fedsim.api import read
    from fedsim.engine.run.run import execute_run

    steps, seconds, memory = scenario["rounds"], {}, []
    marks = (steps // 10, steps // 2, steps)

    def note(phase: str, step: int) -> None:
        if phase == "save" and step in marks:
            seconds[step] = time.process_time()
            memory.append(_resident())

    with tempfile.TemporaryDirectory() as folder:
        run = execute_run(read(scenario, {}), out=Path(folder) / "run", on_phase=note)
        sizes = run.rounds.query("metric == 'cohort_size'").set_index("round")["value"]
    return {"rate": sizes.loc[marks[0] + 1 :].sum() / (seconds[steps] - seconds[marks[0]]), "memory": memory}


def measure_appfl(scenario: dict[str, Any]) -> dict[str, Any]:
    """Run the same data, model, local training and speeds in APPFL's virtual-time simulator."""
    os.environ["WANDB_MODE"] = "disabled"
    import numpy as np
    import torch
    from appfl.agent import ClientAgent, ServerAgent
    from appfl.vsim import AsyncSimDriver, ClientProfile
    from omegaconf import OmegaConf

    from fedsim.api import read
    from fedsim.engine.experiment import build_experiment

    experiment, server = build_experiment(read(scenario, {})), scenario["server"]
    data, updates = experiment.data, scenario["rounds"] * server["buffer"]
    logging.disable(logging.INFO)

    class Components:
        def _create_logger(self) -> None:
            self.logger = _SilentLogger()

        def _load_model(self) -> None:
            self.model = torch.nn.Linear(*experiment.trainer.layout.shapes[0][::-1])

        def _load_loss(self) -> None:
            self.loss_fn = torch.nn.CrossEntropyLoss()

        def _load_metric(self) -> None:
            self.metric = lambda true, predicted: (true == predicted.argmax(axis=1)).mean()

    class Client(Components, ClientAgent):
        def _load_data(self) -> None:
            client = int(self.get_id())
            rows = data.rows(np.array([client]), np.arange(data.num_examples[client])[None])
            self.train_dataset = torch.utils.data.TensorDataset(torch.tensor(rows.x[0]), torch.tensor(rows.y[0]))
            self.val_dataset = None

    class Server(Components, ServerAgent):
        pass

    # By default APPFL collects garbage after every update, which takes longer than the training.
    lean = {"optimize_memory": False}
    training = {"trainer": "VanillaTrainer", "mode": "step", "num_local_steps": 10, "train_batch_size": 10, **lean}
    training |= {"optim": "SGD", "optim_args": {"lr": 0.1}, "send_gradient": True, "device": "cpu"}
    weights = {"staleness_fn": "polynomial", "staleness_fn_kwargs": {"a": 0.5}, "alpha": 1.0}
    settings = {"num_clients": server["buffer"], "num_global_epochs": updates, **lean}
    settings |= {"scheduler": "AsyncScheduler", "scheduler_kwargs": lean, "aggregator": "FedBuffAggregator"}
    settings |= {"aggregator_kwargs": {"K": server["buffer"], **weights, **lean}}
    agent = Server(OmegaConf.create({"client_configs": {"train_configs": training}, "server_configs": settings}))
    ids = [str(client) for client in range(data.num_clients)]
    clients = [Client(OmegaConf.create({"client_id": one, "train_configs": training, **lean})) for one in ids]
    profiles = {one: ClientProfile(10 / experiment.clock.steps_per_s[int(one)]) for one in ids}
    driver = AsyncSimDriver(agent, clients, profiles, server["concurrency"], _SilentLogger(), base_step_time=0.1)
    began = time.process_time()
    driver.run()
    # APPFL trains a client when it is dispatched, so the jobs that are still in flight count too.
    return {"rate": (len(driver.history) + len(driver.active)) / (time.process_time() - began), "memory": []}


class _SilentLogger:
    def __getattr__(self, name: str) -> Any:
        return lambda *args, **kwargs: None


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=", ".join(list_cases(1)))
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    parser.add_argument("--one", metavar="LABEL", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    cases = list_cases(options.steps)
    if options.one:
        scenario = {label: one for group in cases.values() for label, one in group.items()}[options.one]
        print(json.dumps((measure_appfl if options.one == APPFL else measure_fedsim)(scenario)))
        return
    rows = []
    for group in options.groups or cases:
        for label, scenario in cases[group].items():
            if label == APPFL and find_spec("appfl") is None:
                print("APPFL is left out, because it is not installed", file=sys.stderr)
                continue
            command = [sys.executable, "-m", "benchmarks.buffered", "--one", label, "--steps", str(options.steps)]
            output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
            result = json.loads(output.splitlines()[-1])
            memory = ", ".join(f"{count / 1e6:.0f}" for count in result["memory"]) or "-"
            sizes = f"{scenario['data']['clients']:,}", f"{scenario['rounds']:,}"
            rows.append([label, *sizes, f"{result['rate']:,.0f}", memory])
            print(rows[-1], file=sys.stderr)
    header = ["", "clients", "steps", "client updates per CPU second", "MB after 10%, 50% and all of the steps"]
    publish("Asynchronous server", table(header, rows), options.save)


if __name__ == "__main__":
    main()
