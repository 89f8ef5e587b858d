"""FedAvg in pfl-research and in Flower's simulation. Each function returns the times at which its rounds end."""

from __future__ import annotations

import os
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

import torch

from benchmarks.gpu import plain
from benchmarks.gpu.workloads import WARM_UP_ROUNDS, WORKLOADS, Workload
from benchmarks.offline import offline_environment

ROUNDS = WARM_UP_ROUNDS + 3
FLOWER_ACTORS = 10


def run_pfl(workload: Workload, folder: Path) -> list[float]:
    sys.path.append(os.environ["PFL"])
    os.environ["PFL_PYTORCH_DEVICE"] = "cuda"
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm.base import NNAlgorithmParams
    from pfl.algorithm.federated_averaging import FederatedAveraging
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data.dataset import Dataset
    from pfl.data.federated_dataset import FederatedDataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam.base import NNTrainHyperParams
    from pfl.metrics import Metrics
    from pfl.model.pytorch import PyTorchModel

    ends = []

    class Clock(TrainingProcessCallback):
        def after_central_iteration(self, aggregate_metrics: Any, model: Any, *, central_iteration: int) -> Any:
            torch.cuda.synchronize()
            ends.append(time.perf_counter())
            return False, Metrics()

    class Net(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = plain.create_module(workload, folder)

        def loss(self, x: Any, y: Any, eval: bool = False) -> Any:
            self.train()
            return plain.compute_loss(self.inner(x), y)

        def metrics(self, x: Any, y: Any, eval: bool = False) -> dict[str, Any]:
            return {}

    x, y = (tensor.split(workload.examples) for tensor in plain.read_examples(workload, folder))
    sampler = get_user_sampler("random", range(workload.clients))
    users = FederatedDataset(lambda client: Dataset([x[client], y[client]], user_id=client), sampler)
    net = Net()
    work = workload.client
    FederatedAveraging().run(
        NNAlgorithmParams(ROUNDS, evaluation_frequency=10**6, train_cohort_size=workload.cohort, val_cohort_size=0),
        SimulatedBackend(users, users),
        PyTorchModel(net, torch.optim.SGD, torch.optim.SGD(net.parameters(), lr=1.0)),
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=work["lr"], local_batch_size=work["batch_size"]),
        callbacks=[Clock()],
    )
    return ends


@cache
def _prepare_actor(name: str, folder: Path) -> tuple[Any, Any, torch.nn.Module]:
    workload = WORKLOADS[name]
    x, y = (tensor.split(workload.examples) for tensor in plain.read_examples(workload, folder))
    return x, y, plain.create_module(workload, folder)


def run_flower(name: str, folder: Path) -> list[float]:
    """Ten actors share the GPU, and keep their module and data. Only a cohort's nodes exist, which spares Flower."""
    os.environ |= offline_environment(folder)
    from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import Grid, ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation

    workload = WORKLOADS[name]
    ends = []
    client, server = ClientApp(), ServerApp()

    @client.train()
    def train(message: Message, context: Context) -> Message:
        # An import makes the cache last as long as the actor.
        from benchmarks.gpu.peers import _prepare_actor

        x, y, module = _prepare_actor(name, folder)
        module.load_state_dict(message.content["arrays"].to_torch_state_dict())
        own = int(context.node_config["partition-id"])
        plain.train_client(module, workload, x[own], y[own])
        metrics = MetricRecord({"num-examples": workload.examples})
        return Message(RecordDict({"arrays": ArrayRecord(module.state_dict()), "metrics": metrics}), reply_to=message)

    class Timed(FedAvg):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            replies = list(replies)
            wrong = [reply.error for reply in replies if reply.has_error()]
            # Flower would continue with the remaining replies.
            if wrong or len(replies) != workload.cohort:
                raise RuntimeError(f"round {server_round}: {len(replies)} replies, errors: {wrong[:1]}")
            result = super().aggregate_train(server_round, replies)
            ends.append(time.perf_counter())
            return result

    @server.main()
    def main(grid: Grid, context: Context) -> None:
        strategy = Timed(fraction_evaluate=0.0, min_train_nodes=workload.cohort, min_available_nodes=workload.cohort)
        strategy.start(grid, ArrayRecord(plain.create_module(workload, folder).state_dict()), num_rounds=ROUNDS)

    # Without an address, Ray would join any session that runs on this machine.
    init = {"address": "local", "num_cpus": FLOWER_ACTORS, "logging_level": "ERROR", "include_dashboard": False}
    backend: Any = {"client_resources": {"num_cpus": 1, "num_gpus": 1 / FLOWER_ACTORS}, "init_args": init}
    run_simulation(server, client, workload.cohort, backend_config=backend)
    return ends


if __name__ == "__main__":
    print(*run_flower(sys.argv[1], Path(sys.argv[2])))
