"""The systems that `benchmarks.compare` measures. Each returns the end times of its rounds and its peak memory.

They are separate from the script that runs them (`benchmarks.turn`), because Ray's workers must be able to import them.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.offline import offline_environment
from benchmarks.workloads import Workload


def fedsim(workload: Workload, rounds: int, data: Path, **engine: Any) -> tuple[list[float], int]:
    """Run a workload in fedsim. A round ends when its event is emitted, so all work between rounds counts."""
    from fedsim.api import read
    from fedsim.backends.processes.fork_server_prestart import prestart_fork_server
    from fedsim.metrics.events import Event, RoundDone
    from fedsim.metrics.sinks.base import Sink

    ends: list[float] = []

    class Clock(Sink):
        def write(self, events: Sequence[Event]) -> None:
            ends.extend(event.wall_time for event in events if isinstance(event, RoundDone))

    scenario = read(workload.scenario(data, rounds, engine), {})
    with (
        tempfile.TemporaryDirectory() as folder,
        prestart_fork_server(scenario) as fork_server,
    ):  # `fedsim.run` starts the fork server early, too.
        from fedsim.engine.run.run import execute_run

        run = execute_run(scenario, out=Path(folder) / "run", sinks=[Clock()], fork_server=fork_server)
        return ends, run.summary["peak_rss_bytes"]


def plain_without_fedsim(workload: Workload, rounds: int, data: Path) -> tuple[list[float], int]:
    """Run the plain loop on a CPU, in a process that never imports fedsim."""
    import torch

    from benchmarks.plain_process import PlainProcess
    from benchmarks.plain_rounds import PlainNetwork, PlainRounds

    module = _module(workload)
    network = PlainNetwork(module.modules())
    x = torch.randn(2, *workload.shape)
    assert torch.allclose(network(x), module(x), atol=1e-5), "the plain loop has only MLPs and McMahan's CNN"
    process = PlainProcess()
    process.create(PlainRounds, network, _describe(workload), data, "cpu")
    result: tuple[list[float], int] = process.call("run", rounds).result
    process.close()
    return result


def flower(workload: Workload, rounds: int, data: Path) -> tuple[list[float], int]:
    """Run FedAvg in Flower's simulation engine, with two actors of one core each and one message per client."""
    home = tempfile.TemporaryDirectory(prefix="fedsim-home-")
    os.environ |= {**offline_environment(Path(home.name)), "RAY_DEDUP_LOGS": "0"}
    import torch
    from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import Grid, ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation

    from fedsim.run_folder.formats.summary import peak_rss_bytes

    ends: list[float] = []
    peaks: list[int] = []
    client, server = ClientApp(), ServerApp()

    @client.train()
    def train(message: Message, context: Context) -> Message:
        torch.set_num_threads(1)
        module = _module(workload)
        module.load_state_dict(message.content["arrays"].to_torch_state_dict())
        partition = int(context.node_config["partition-id"])
        _train(module, workload, data, partition, np.random.default_rng(partition))
        metrics = MetricRecord({"num-examples": workload.examples})
        return Message(RecordDict({"arrays": ArrayRecord(module.state_dict()), "metrics": metrics}), reply_to=message)

    class Timed(FedAvg):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            replies = list(replies)
            wrong = [reply.error for reply in replies if reply.has_error()]
            if wrong or len(replies) != workload.cohort:  # Flower would continue with the remaining replies.
                raise RuntimeError(f"round {server_round}: {len(replies)} replies, errors: {wrong[:1]}")
            result = super().aggregate_train(server_round, replies)
            ends.append(time.time())
            if len(ends) == rounds:
                peaks.append(peak_rss_bytes())
            return result

    @server.main()
    def main(grid: Grid, context: Context) -> None:
        while len(list(grid.get_node_ids())) < workload.clients:  # The strategy samples from the connected nodes.
            time.sleep(0.05)
        share = workload.cohort / workload.clients
        strategy = Timed(fraction_train=share, fraction_evaluate=0.0, min_available_nodes=workload.clients)
        start = ArrayRecord(_module(workload).state_dict())
        trained = strategy.start(grid, start, num_rounds=rounds).arrays.to_torch_state_dict()
        assert all((trained[name] != value).any() for name, value in start.to_torch_state_dict().items())

    resources: dict[str, Any] = {"num_cpus": 1, "num_gpus": 0.0}
    # Without an address, Ray would join any session that runs on this machine.
    init = {"address": "local", "num_cpus": 2, "logging_level": "ERROR", "include_dashboard": False}
    backend: Any = {"client_resources": resources, "init_args": init}
    with home:
        run_simulation(server, client, workload.clients, backend_config=backend)
    return ends, peaks[0]


def pfl(workload: Workload, rounds: int, data: Path) -> tuple[list[float], int]:
    """Run FedAvg in pfl-research 0.6, in one process. The variable PFL names the folder where it is installed."""
    sys.path.append(os.environ["PFL"])
    os.environ["PFL_PYTORCH_DEVICE"] = "cpu"
    import torch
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

    from fedsim.run_folder.formats.summary import peak_rss_bytes

    torch.set_num_threads(1)
    ends: list[float] = []

    class Clock(TrainingProcessCallback):  # type: ignore[misc]  # pfl-research has no types here
        def after_central_iteration(self, aggregate_metrics: Any, model: Any, *, central_iteration: int) -> Any:
            ends.append(time.time())
            return False, Metrics()

    class Net(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = _module(workload)

        def loss(self, x: Any, y: Any, eval: bool = False) -> Any:
            return torch.nn.functional.cross_entropy(self.inner(x), y)

        def metrics(self, x: Any, y: Any, eval: bool = False) -> dict[str, Any]:
            return {}

    def user(client: int) -> Any:
        own = slice(client * workload.examples, (client + 1) * workload.examples)
        return Dataset([x[own], y[own]], user_id=client)

    from benchmarks.plain_rounds import read_examples

    x, y = read_examples(data, "cpu")
    users = FederatedDataset(user, get_user_sampler("random", range(workload.clients)))
    net = Net()
    FederatedAveraging().run(
        NNAlgorithmParams(rounds, evaluation_frequency=10**6, train_cohort_size=workload.cohort, val_cohort_size=0),
        SimulatedBackend(users, users),
        PyTorchModel(net, torch.optim.SGD, torch.optim.SGD(net.parameters(), lr=1.0)),
        NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=workload.work.lr, local_batch_size=workload.work.batch_size
        ),
        callbacks=[Clock()],
    )
    return ends, peak_rss_bytes()


def jax(workload: Workload, rounds: int, data: Path) -> tuple[list[float], int]:
    """Run FedAvg with each round as one compiled JAX function."""
    from fedsim.run_folder.formats.summary import peak_rss_bytes

    return run_jax_rounds(workload, rounds, time.time), peak_rss_bytes()


def run_jax_rounds(workload: Workload, rounds: int, clock: Callable[[], float]) -> list[float]:
    from benchmarks.jax_round import compile_round

    run_round, ends = compile_round(workload, _module(workload)), []
    for _ in range(rounds):
        run_round()
        ends.append(clock())
    return ends


def _module(workload: Workload) -> Any:
    import torch

    from fedsim.models.modules.building import build_model

    torch.manual_seed(0)
    module = build_model(workload.model, workload.shape, 10)
    for parameter in module.parameters():
        torch.nn.init.normal_(parameter, std=0.05)
    return module


def _describe(workload: Workload) -> Any:
    from benchmarks.plain_rounds import Sizes

    return Sizes(workload.clients, workload.cohort, workload.examples, workload.work.batch_size, workload.work.lr)


def _train(module: Any, workload: Workload, data: Path, client: int, stream: np.random.Generator) -> None:
    from benchmarks.plain_rounds import train_client

    train_client(module, _describe(workload), data, client, stream, "cpu")


def _fedsim(**engine: Any) -> Callable[..., tuple[list[float], int]]:
    return lambda *arguments: fedsim(*arguments, **engine)


CONTESTANTS: dict[str, Callable[[Workload, int, Path], tuple[list[float], int]]] = {
    "fedsim, one process": _fedsim(kind="serial", nodes=1),
    "fedsim, two processes": _fedsim(kind="processes", nodes=2, hosts=2),
    "fedsim, two Ray workers": _fedsim(kind="ray", nodes=2, hosts=2),
    "Flower's engine": flower,
    "pfl-research": pfl,
    "JAX loop": jax,
    "plain PyTorch loop": plain_without_fedsim,
}
