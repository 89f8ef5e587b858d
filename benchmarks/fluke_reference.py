"""Run six personalization methods in fluke on fedsim's batches: `python -m benchmarks.fluke_reference [--write]`.

This needs `pip install fluke-fl==0.8.1`. It prints the largest difference between the two libraries' client models.
`--write` stores fluke's models in tests/personal/fluke.npz, with which the tests compare fedsim. fluke's APFL and
pFedMe do not follow their papers, and are left out.
"""

from __future__ import annotations

import argparse
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

import fedsim
from fedsim.api import read
from fedsim.clients.batches import draw_batches
from fedsim.clients.personal.training_phases import derive_batch_seed
from fedsim.engine.experiment import Experiment, build_experiment

TESTS = Path(__file__).parents[1] / "tests" / "personal"
CLASSES = {
    "fedavg": ("fluke.client:Client", "fluke.server:Server"),
    "fedper": ("fluke.algorithms.fedper:FedPerClient", "fluke.algorithms.fedper:FedPerServer"),
    "lg": ("fluke.algorithms.lg_fedavg:LGFedAVGClient", "fluke.algorithms.lg_fedavg:LGFedAVGServer"),
    "fedrep": ("fluke.algorithms.fedrep:FedRepClient", "fluke.algorithms.fedrep:FedRepServer"),
    "fedbn": ("fluke.algorithms.fedbn:FedBNClient", "fluke.server:Server"),
    "fedbabu": ("fluke.algorithms.fedbabu:FedBABUClient", "fluke.algorithms.fedbabu:FedBABUServer"),
    "ditto": ("fluke.algorithms.ditto:DittoClient", "fluke.server:Server"),
}
METHODS = tuple(name for name in CLASSES if name != "fedavg")
PHASES = {"fedrep": ("head", None), "ditto": (None, "copy")}
"""The names of fedsim's batch sequences, in the order in which fluke's client goes through its data."""
Batch = tuple[Tensor, Tensor]


def create_scenario(method: str) -> dict[str, Any]:
    """Return the scenario that both libraries run: clients of unequal size, of which some are absent or join late."""
    model: dict[str, Any] = {"name": "mlp", "hidden": [6]}
    cohorts = [[0, 1, 2], [1, 3], [0, 1, 3]]
    if method == "fedbn":
        # In fluke a client that joins late starts from averaged normalization layers, and in fedsim from the initial.
        model, cohorts[0] = {"name": f"{TESTS / 'user_code.py'}:Net", "norm": True, "init": "glorot"}, [0, 1, 2, 3]
    return {
        "name": method,
        "rounds": 3,
        "data": {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": 1.0}},
        "model": model,
        "client": {"local_epochs": 1, "batch_size": 64, "lr": 0.1},
        "participation": {"kind": "schedule", "cohorts": cohorts},
        "strategy": {"name": "fedavg", "weights": "uniform"},
        "personal": {"method": method} | ({"proximal_mu": 0.5} if method == "ditto" else {}),
        "engine": {"kind": "serial"},
    }


def create_server(
    method: str, body: nn.Module, head: nn.Module, loaders: Sequence[Any], lr: float, cohort: Callable[[int], Any]
) -> Any:
    """Return fluke's server for a method, with one client for each loader. `cohort` gives the clients of a round."""
    from fluke import DDict, FlukeENV
    from fluke.config import OptimizerConfigurator
    from fluke.nets import EncoderHeadNet

    FlukeENV().set_eval_cfg(pre_fit=False, post_fit=False, locals=False, server=False)
    client_class, server_class = (getattr(import_module(m), n) for m, n in (one.split(":") for one in CLASSES[method]))
    model = EncoderHeadNet(body, head)
    options = {"fedrep": {"tau": 1}, "ditto": {"tau": 1, "lam": 0.5}, "fedbabu": {"mode": "full"}}.get(method, {})
    clients = [
        client_class(
            index=index,
            train_set=loader,
            test_set=None,
            optimizer_cfg=OptimizerConfigurator(DDict(name="SGD", lr=lr)),
            loss_fn=nn.CrossEntropyLoss(),
            local_epochs=1,
            fine_tuning_epochs=0,
            **({} if method in ("fedavg", "fedbn") else {"model": deepcopy(model)}),
            **options,
        )
        for index, loader in enumerate(loaders)
    ]
    shared = {"fedper": body, "fedrep": body, "fedbabu": body, "lg": head}.get(method, model)
    server = server_class(model=shared, test_set=None, clients=clients, weighted=False)
    for client in clients:
        client.set_channel(server.channel)
    server.get_eligible_clients = lambda _: [clients[index] for index in cohort(server.rounds + 1)]
    return server


class Replay:
    """A data loader that yields the batches that fedsim draws for one client, one epoch in each pass."""

    def __init__(self, experiment: Experiment, client: int) -> None:
        scenario, data, ids = experiment.scenario, experiment.data, np.array([client])
        self._epochs: deque[list[Batch]] = deque()
        for round in range(1, scenario.rounds + 1):
            for name in PHASES.get(scenario.name, (None,)) if client in experiment.process.cohort(round) else ():
                drawn = draw_batches(
                    scenario.client, derive_batch_seed(scenario.seed, name), round, ids, data.num_examples[ids]
                )
                rows = [
                    data.rows(ids, drawn.positions[:, k, :size])
                    for k, size in enumerate(drawn.batch_sizes.get_client_batch_sizes(0))
                ]
                self._epochs.append([(torch.tensor(one.x[0]), torch.tensor(one.y[0])) for one in rows])
        self._length = len(self._epochs[0])

    def __iter__(self) -> Iterator[Batch]:
        return iter(self._epochs.popleft())

    def __len__(self) -> int:
        return self._length


def run_fluke(method: str) -> dict[str, np.ndarray[Any, Any]]:
    """Return each tensor of the clients' final models in fluke, (N, ...), under fedsim's names."""
    experiment = build_experiment(read(create_scenario(method), {}))
    initial = experiment.trainer.to_state_dict(experiment.trainer.create_initial_model())
    layers = [nn.BatchNorm1d(6), nn.Tanh()] if method == "fedbn" else [nn.ReLU()]
    body, head = nn.Sequential(nn.Flatten(), nn.Linear(64, 6), *layers), nn.Linear(6, 10)
    prefixes = {"_encoder.": "body.", "_head.": "head."}
    if method != "fedbn":
        prefixes = {"_encoder.1.": "layers.0.", "_head.": "layers.1."}

    def rename(model: nn.Module) -> dict[str, Tensor]:
        state = {name.removeprefix("model."): value for name, value in model.state_dict().items()}
        return {
            new + n.removeprefix(old): v for n, v in state.items() for old, new in prefixes.items() if n.startswith(old)
        }

    for name, tensor in rename(nn.ModuleDict({"_encoder": body, "_head": head})).items():
        tensor.copy_(torch.tensor(initial[name]))
    loaders = [Replay(experiment, client) for client in range(experiment.population.num_clients)]
    server = create_server(method, body, head, loaders, experiment.scenario.client.lr, experiment.process.cohort)
    server.fit(experiment.scenario.rounds, 1.0, finalize=False)
    server.broadcast_model(server.clients)
    for client in server.clients:
        client.receive_model()
    models = [rename(client.local_model) for client in server.clients]
    return {name: np.stack([model[name].numpy() for model in models]) for name in models[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--write", action="store_true")
    chosen, arrays = parser.parse_args(), {}
    for method in METHODS:
        theirs = run_fluke(method)
        with tempfile.TemporaryDirectory() as folder:
            run = fedsim.run(create_scenario(method), out=Path(folder) / "run")
            ours = [run.client_params(client) for client in range(run.summary["clients"])]
        gap = max(np.abs(model[name] - theirs[name][k]).max() for k, model in enumerate(ours) for name in model)
        print(f"{method:8} largest difference {gap:.1e}")
        arrays |= {f"{method}/{name}": value for name, value in theirs.items()}
    if chosen.write:
        np.savez_compressed(TESTS / "fluke.npz", **arrays)


if __name__ == "__main__":
    main()
