"""Config classes for the scenario sections on evaluation, engines, checkpoints, early stopping and more.

Their docstrings become the configuration reference.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Literal

from annotated_types import Ge, Gt, Lt, MinLen

from fedsim import strategies
from fedsim.core.config.tagged_unions import OneOf, TaggedConfigUnion
from fedsim.core.contracts import MemoryOf
from fedsim.core.evaluation_hooks import AnyEvaluationHook
from fedsim.scenario.section_types import StrategySection
from fedsim.strategies import plugin as strategy_plugin
from fedsim.task.config import LearningTask, name_score

AnyStrategy = Annotated[
    StrategySection,
    OneOf("name", strategies.get_catalog, strategy_plugin.EXTENSION_POINT, packages=("fedsim.strategies",)),
]
"""The type of a strategy config. Concrete strategies have a `name` field, which the abstract `Rule` lacks."""

DEFAULT_NODES = 4
DEFAULT_HOSTS = 2
Count = Annotated[int, Ge(1)]
Device = Literal["cpu", "cuda", "auto"]


@dataclass(frozen=True, kw_only=True)
class EvaluationConfig:
    """When the global model is evaluated on the test set, and whether it is also evaluated per client.

    For example: `evaluate: {every: 5, clients: all}`.
    """

    every: Count = 10
    """The number of rounds between evaluations. Round 0 and the last round are always evaluated."""
    clients: Count | Literal["all"] | None = None
    """Also evaluate the global model separately for each client: for `all` clients, or for a fixed random sample of
    this size. A client is scored on its test split (`data.test_per_client`), or else on its part of the test set. If no
    test example belongs to a client, `data.test_per_client` becomes 0.2.
    The task's first metric is reported as client_<metric>_mean, _sd, _q10, _q50, _q90 and _worst_decile. It is also
    reported by decile of the participation probability, from _p1 (least available) to _p10."""
    client_weights: Literal["uniform", "examples"] = "uniform"
    """How clients count in the metrics that end in _mean. With `examples`, an accuracy is that of all their test
    examples together, as PFLlib reports it."""
    personal_epochs: Count | None = None
    """Fine-tune a copy of the model on each client's data for this many epochs, and report its metrics as
    personal_<metric>_mean and so on. Fine-tuning starts from the global model, or from the client's personal model if
    there is one. The copies are discarded and do not affect training."""
    personal_lr: Annotated[float, Gt(0)] | None = None
    """The constant learning rate of fine-tuning. The default is `client.lr`, without its decay or schedule."""
    batch_size: Count | None = None
    """The number of examples that are evaluated at once. The default is 512 if their inputs, activations and outputs
    need at most 512 MiB. Otherwise it is as many as fit into 64 MiB on a CPU or 512 MiB on a GPU. For a convolutional
    network on a CPU, it is at most 128, and for a small MLP on the native kernel 2,048. It can change the rounding of
    the reported metrics, but not the training."""
    last_seen: bool = False
    """Also evaluate the model with which each client finished its last training, as last_seen_<metric>_mean and so on.
    Every client that has taken part then stores a copy of the shared parameters.
    """
    shared_test: bool = False
    """Evaluate each client's model on the whole test set instead of the client's own data. The mean over the personal
    models is then comparable with the test metric of a global model."""
    held_out: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of the clients, drawn at random, that never train. They are removed from every cohort, and the
    strategy sees a population without them. Their metrics are reported separately, as client_<metric>_held_out and
    personal_<metric>_held_out."""
    on_training_examples: bool = False
    """Accept scores on examples that the model has trained on. Clients without test examples are then scored on their
    training examples, and a warm start draws its own split. Tables mark such scores."""
    test_reserve: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of the test set that is reserved for tuning. A run with `validation` is scored on this part instead
    of training examples, and any other run on the rest. A study sets it to tune a Flower app."""
    update_variance: bool = True
    """Report the metrics `sampling_variance` and `update_variance` in every round. Each can need one more float64 sum
    of the model's size from every node. `false` saves their memory and time."""
    hooks: tuple[AnyEvaluationHook, ...] = ()
    """Your own functions that add metrics to each evaluation, such as `[{name: ./backdoor.py:success_rate}]`. See
    [the guide](how-to/write-your-own-method.md#evaluation-hooks)."""


@dataclass(frozen=True, kw_only=True)
class SerialEngine:
    """Train all clients in the main process. Every other engine gives bitwise identical results.

    For example: `engine: {kind: serial}`.
    """

    kind: Literal["serial"] = "serial"
    nodes: Count | None = None
    """The number of groups (nodes) into which the clients are divided. It sets the order in which updates are summed,
    and so affects rounding. The default is min(4, clients), or 1 on [one GPU](how-to/gpus.md#nodes-and-batches). If
    only the data reveal the number of clients, a loaded scenario has None here, and its `scenario_hash` can differ from
    the run's."""
    device: Device | None = None
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU."""
    deterministic: bool = True
    """Whether GPU training is reproducible. `false` allows nondeterministic kernels and cuDNN's autotuner."""
    tf32: bool | None = None
    """Whether a GPU computes all float32 products in the faster and less precise TF32. By default, as in PyTorch, only
    convolutions and recurrent layers do."""


@dataclass(frozen=True, kw_only=True)
class HostGroup:
    """A group of Ray workers (hosts) on one type of machine, and the client groups (nodes) that must run there.

    For example: `engine: {kind: ray, address: auto, classes: [{nodes: [0, 1], resources: {phones: 1}}]}`.
    """

    nodes: Annotated[tuple[Annotated[int, Ge(0)], ...], MinLen(1)]
    """The indices of the client groups (nodes) that run on these machines, starting at 0. Client c belongs to node c
    modulo the number of nodes."""
    resources: Annotated[Mapping[str, Annotated[float, Gt(0)]], MinLen(1)]
    """The custom Ray resources that each of these workers requires, for example {phones: 1}."""
    hosts: Count = 1
    """The number of Ray workers that train the clients of these nodes."""


@dataclass(frozen=True, kw_only=True)
class MultiprocessEngine:
    """Train the clients in worker processes on this machine. This starts faster and uses less memory than Ray.

    For example: `engine: {kind: processes, hosts: 4}`.
    """

    kind: Literal["processes"] = "processes"
    nodes: Count | None = None
    """The number of groups (nodes) into which the clients are divided. It sets the order in which updates are summed,
    and so affects rounding. The default is min(4, clients), or 1 on [one GPU](how-to/gpus.md#nodes-and-batches). If
    only the data reveal the number of clients, a loaded scenario has None here, and its `scenario_hash` can differ from
    the run's."""
    hosts: Count | Literal["auto"] | None = None
    """The number of worker processes; `auto` is one per core. No more start than there are clients. It does not affect
    results. The default is min(2, nodes). On GPUs, `auto` is one per GPU, and so is the default, up to the clients of a
    typical round."""
    device: Device | None = None
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU."""
    deterministic: bool = True
    """Whether GPU training is reproducible. `false` allows nondeterministic kernels and cuDNN's autotuner."""
    tf32: bool | None = None
    """Whether a GPU computes all float32 products in the faster and less precise TF32. By default, as in PyTorch, only
    convolutions and recurrent layers do."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield nothing, because the options cannot contradict each other."""
        yield from ()


RESERVED_RESOURCES_MESSAGE = "is for custom resources only; each host takes one CPU, and gpus_per_host sets its GPUs"


@dataclass(frozen=True, kw_only=True)
class RayEngine:
    """Train the clients in Ray workers, on this machine or on a Ray cluster.

    For example: `engine: {kind: ray, address: auto, hosts: 4}`.
    """

    kind: Literal["ray"] = "ray"
    nodes: Count | None = None
    """The number of groups (nodes) into which the clients are divided. It sets the order in which updates are summed,
    and so affects rounding. The default is min(4, clients), or 1 on [one GPU](how-to/gpus.md#nodes-and-batches). If
    only the data reveal the number of clients, a loaded scenario has None here, and its `scenario_hash` can differ from
    the run's."""
    hosts: Count | Literal["auto"] | None = None
    """The number of Ray workers; `auto` is one per idle core of the cluster. It does not affect results. The default is
    min(2, nodes). On GPUs, `auto` is as many as the GPUs allow, and so is the default, up to the clients of a typical
    round."""
    device: Device | None = None
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU, or `cuda` if
    `gpus_per_host` is above 0."""
    deterministic: bool = True
    """Whether GPU training is reproducible. `false` allows nondeterministic kernels and cuDNN's autotuner."""
    tf32: bool | None = None
    """Whether a GPU computes all float32 products in the faster and less precise TF32. By default, as in PyTorch, only
    convolutions and recurrent layers do."""
    gpus_per_host: Annotated[float, Ge(0)] = 0.0
    """The number of GPUs that each Ray worker reserves. A fraction lets several workers share a GPU. With 0, the
    workers of a GPU run divide the GPUs among themselves. If a run on a cluster sets both this key and `hosts`, Ray
    fills one GPU before it uses the next, which leaves the remaining GPUs to other users."""
    resources: Mapping[str, Annotated[float, Gt(0)]] = field(default_factory=dict)
    """The custom Ray resources that each worker requires, for example {big: 1}."""
    classes: tuple[HostGroup, ...] = ()
    """Run some groups of clients (nodes) on particular types of machines, each type with its own workers. `hosts` gives
    the number of workers for all other nodes. Beyond one per node, they start only on idle cores."""
    capacity_timeout_s: Annotated[float, Gt(0)] = 300.0
    """The number of seconds that a Ray worker may wait for free cluster resources before the run fails."""
    address: str = "local"
    """The Ray cluster to use. `local` starts Ray for this run, `auto` joins this machine's cluster, and host:port joins
    another cluster."""

    @property
    def requests_hosts_gpus_or_resources(self) -> bool:
        """Whether the Ray engine asks for a specific number of workers, GPUs or custom Ray resources.

        Otherwise, any free CPU core is sufficient.
        """
        return (
            isinstance(self.hosts, int) or get_requested_device(self) != "cpu" or bool(self.resources or self.classes)
        )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for Ray options that are invalid or contradict each other."""
        if self.gpus_per_host > 1 and self.gpus_per_host != int(self.gpus_per_host):
            yield "gpus_per_host", f"must be a whole number if it is above 1, got {self.gpus_per_host}"
        if {"CPU", "GPU", "memory"} & set(self.resources):
            yield "resources", RESERVED_RESOURCES_MESSAGE
        yield from self._find_host_group_problems()
        if self.address.startswith("ray://"):
            yield (
                "address",
                "ray:// goes through Ray's client proxy, where a lost connection ends the run; start fedsim on a "
                "machine of the cluster with address: auto, or give host:port",
            )
        elif self.address not in ("local", "auto") and not _is_host_and_port(self.address):
            yield "address", f"must be local, auto or host:port, got {self.address!r}"

    def _find_host_group_problems(self) -> Iterator[tuple[str, str]]:
        if self.classes and self.address == "local":
            yield "classes", "needs a Ray cluster; set engine.address"
        group_of_node: dict[int, int] = {}
        for k, group in enumerate(self.classes):
            if {"CPU", "GPU", "memory"} & set(group.resources):
                yield f"classes.{k}.resources", RESERVED_RESOURCES_MESSAGE
            for node in group.nodes:
                if node in group_of_node:
                    yield (
                        f"classes.{k}.nodes",
                        f"node {node} is already listed in engine.classes.{group_of_node[node]}; list it only once",
                    )
                if node >= (self.nodes or DEFAULT_NODES):
                    yield (
                        f"classes.{k}.nodes",
                        f"there is no node {node}, because engine.nodes is {self.nodes or DEFAULT_NODES} and nodes "
                        "are numbered from 0",
                    )
                group_of_node.setdefault(node, k)


def _is_host_and_port(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and not any(c in "/ \t" for c in host) and port.isascii() and port.isdigit() and int(port) < 65536


@dataclass(frozen=True, kw_only=True)
class AutoEngine:
    """Choose the faster engine: one process for a small run, or else worker processes on this machine.

    fedsim chooses when the run starts, and reports its choice. The choice depends on the available cores and GPUs, and
    on the predicted amount of training. If the option `address` or `gpus_per_host` is set, fedsim uses Ray.

    A GPU is used only if the option `device` asks for it, because its results differ slightly from those of a CPU.

    This is the default engine. For example: `engine: {kind: auto, device: cuda}`.
    """

    kind: Literal["auto"] = "auto"
    nodes: Count | None = None
    """The number of groups (nodes) into which the clients are divided. It sets the order in which updates are summed,
    and so affects rounding. The default is min(4, clients), or 1 on [one GPU](how-to/gpus.md#nodes-and-batches). If
    only the data reveal the number of clients, a loaded scenario has None here, and its `scenario_hash` can differ from
    the run's."""
    hosts: Count | Literal["auto"] | None = None
    """The number of worker processes, if several are used. `auto` is one per core or GPU. The default is the same, but
    no more than a round can keep busy and the RAM can hold."""
    device: Device | None = None
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU, or `cuda` if
    `gpus_per_host` is above 0."""
    deterministic: bool = True
    """Whether GPU training is reproducible. `false` allows nondeterministic kernels and cuDNN's autotuner."""
    tf32: bool | None = None
    """Whether a GPU computes all float32 products in the faster and less precise TF32. By default, as in PyTorch, only
    convolutions and recurrent layers do."""
    address: str | None = None
    """The Ray cluster to run on: `auto` (this machine's cluster) or host:port. With null, fedsim runs locally."""
    gpus_per_host: Annotated[float, Ge(0)] = 0.0
    """The number of GPUs that each Ray worker reserves. A fraction lets several workers share a GPU."""

    @property
    def equivalent_ray_engine(self) -> RayEngine | None:
        """The Ray engine config that `engine: auto` selects if `address` or `gpus_per_host` is set, or else None."""
        if self.address is None and not self.gpus_per_host:
            return None
        return RayEngine(
            nodes=self.nodes,
            hosts=self.hosts,
            device=self.device,
            deterministic=self.deterministic,
            tf32=self.tf32,
            address=self.address or "local",
            gpus_per_host=self.gpus_per_host,
        )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for engine options that are invalid or contradict each other."""
        yield from (
            self.equivalent_ray_engine or MultiprocessEngine(nodes=self.nodes, hosts=self.hosts)
        ).find_problems()


@dataclass(frozen=True, kw_only=True)
class FlowerEngine:
    """Run on Flower's own simulation engine. It is slower and is meant for comparison with Flower.

    For example: `engine: {kind: flower}`.
    """

    kind: Literal["flower"] = "flower"
    nodes: Count | None = None
    """The number of Flower nodes, each of which trains a group of clients. The default is min(4, clients)."""


Engine = Annotated[AutoEngine | SerialEngine | MultiprocessEngine | RayEngine | FlowerEngine, TaggedConfigUnion("kind")]


def get_requested_device(engine: Engine) -> Device:
    """Return the device (`cpu`, `cuda` or `auto`) that an engine config requests for training.

    >>> engines = SerialEngine(), RayEngine(gpus_per_host=0.5), AutoEngine(device="auto")
    >>> [get_requested_device(engine) for engine in engines]
    ['cpu', 'cuda', 'auto']
    """
    if isinstance(engine, FlowerEngine):
        return "cpu"
    return engine.device or (
        "cuda" if isinstance(engine, AutoEngine | RayEngine) and engine.gpus_per_host > 0 else "cpu"
    )


def requires_deterministic_gpu_kernels(engine: Engine) -> bool:
    """Return whether an engine config allows only deterministic GPU kernels."""
    return isinstance(engine, FlowerEngine) or engine.deterministic


def get_tf32(engine: Engine) -> bool | None:
    """Return whether a GPU uses TF32 for all products or for none, or None for PyTorch's default."""
    return None if isinstance(engine, FlowerEngine) else engine.tf32


def to_serial_engine(engine: AutoEngine | MultiprocessEngine | RayEngine) -> SerialEngine:
    """Return a config for the serial (single-process) engine with the same nodes and device as another engine."""
    return SerialEngine(nodes=engine.nodes, device=engine.device, deterministic=engine.deterministic, tf32=engine.tf32)


@dataclass(frozen=True, kw_only=True)
class CheckpointConfig:
    """Save checkpoints, from which `fedsim resume` continues with bitwise identical results.

    For example: `checkpoint: {every: 50, keep: 3}`.
    """

    every: Count
    """The number of rounds between checkpoints."""
    keep: Count = 2
    """The number of most recent checkpoints to keep."""
    path: Annotated[str, MinLen(1)] | None = None
    """Where checkpoints are saved: a folder that every worker can reach, or an fsspec URL (s3://...). The default is
    inside the run's folder."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the checkpoint path is a URL with a protocol that fsspec does not support."""
        if self.path is not None and "://" in self.path:
            from fsspec import available_protocols

            kind = self.path.partition("://")[0]
            if kind not in available_protocols():
                yield "path", f"{kind}:// is not a protocol that fsspec supports"


@dataclass(frozen=True, kw_only=True)
class EarlyStoppingConfig:
    """Early stopping. The run ends as soon as any of these conditions is met.

    For example: `stop: {metric: test_accuracy, target: 0.9}`.
    """

    metric: Annotated[str, MinLen(1)] | None = None
    """The metric that `target`, `patience` and `worse_than` monitor, such as test_accuracy; default `task.score`."""
    target: float | None = None
    """Stop the run when the monitored metric reaches this value."""
    patience: Count | None = None
    """Stop the run when the monitored metric has not improved for this many evaluations. An evaluation counts only if
    the model has changed since the last one."""
    worse_than: Annotated[tuple[tuple[Count, float], ...], MinLen(1)] | None = None
    """Stop the run if the monitored metric is worse than a threshold at a given round. List [round, threshold] pairs,
    for example [[20, 0.5], [40, 0.7]]."""
    max_virtual_s: Annotated[float, Gt(0)] | None = None
    """A budget of simulated seconds. No round starts after it, but one that has started is completed."""
    max_bytes: Count | None = None
    """Stop when the total number of bytes sent, uplink plus downlink, reaches this value."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for early stopping conditions that are incomplete."""
        if self.metric is not None and not watches_metric(self):
            yield "metric", f"also give target or patience, to define when {self.metric} stops the run"
        if self == EarlyStoppingConfig():
            yield "", "has no condition; give `max_virtual_s`, `max_bytes`, or a `metric` with `target` or `patience`"


def watches_metric(stop: EarlyStoppingConfig) -> bool:
    """Return whether a condition needs a metric."""
    return any(condition is not None for condition in (stop.target, stop.patience, stop.worse_than))


def watch_score(stop: EarlyStoppingConfig, task: LearningTask | None) -> EarlyStoppingConfig:
    """Let conditions without a metric watch `task.score`."""
    return replace(stop, metric=name_score(task)) if stop.metric is None and watches_metric(stop) else stop


@dataclass(frozen=True, kw_only=True)
class ProbeConfig:
    """Estimate the bias and variance of the server's update by resampling a round's cohort many times.

    For example: `probe: {every: 10, draws: 500}`.
    """

    every: Count
    """The number of rounds between two estimates of the update's bias and variance."""
    draws: Annotated[int, Ge(2)] = 200
    """The number of cohorts to sample for each estimate of the update's bias and variance."""
    betas: Annotated[tuple[Annotated[float, Ge(0)], ...], MinLen(1)] = (0.5,)
    """Also estimate the bias and variance that FedStale would have with each of these values of beta."""
    family: Annotated[tuple[AnyStrategy, ...], MinLen(1)] | None = None
    """Also estimate the bias and variance that these strategies would have. Write them as under `compare:`. The default
    is all strategies that are linear in the client updates. For strategies listed here, a closed form replaces sampling
    where one exists."""


@dataclass(frozen=True, kw_only=True)
class MemoryOptions:
    """How each client's last update (its memory) is stored, and how it is rescaled when the learning rate changes.

    For example: `memory: {dtype: bfloat16, tier: disk}`.
    """

    of: MemoryOf | None = None
    """How a client's stored update is reused after the learning rate has changed. `update` uses it unchanged.
    `gradient` multiplies it by the current learning rate divided by the rate that produced it. That is the
    default. A buffered server uses an update unchanged in the step in which it arrives, and rescales it only later."""
    dtype: Literal["float32", "bfloat16", "int8"] = "float32"
    """The number format of stored client updates. bfloat16 needs half the space of float32. int8 needs a quarter, and
    uses seeded stochastic rounding."""
    tier: Literal["ram", "disk"] = "ram"
    """Whether stored client updates are kept in RAM or in memory-mapped files. This does not affect the results."""
    audit: Count | None = None
    """The number of rounds between checks for accumulated rounding error. A check sums all stored updates again, and
    reports how far the server's running mean has drifted from the result."""
