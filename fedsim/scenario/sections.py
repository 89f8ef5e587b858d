"""The scenario sections that no other package defines. Their docstrings become the configuration reference."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Ge, Gt, Lt, MinLen

from fedsim import strategies
from fedsim.core.config.plain import LATER
from fedsim.core.config.tagged import OneOf, Tagged
from fedsim.core.contracts import MemoryOf
from fedsim.strategies import plugin as foreign_strategies

AnyStrategy = Annotated[Any, OneOf("name", strategies.catalogue, foreign_strategies.EXTENSION_POINT)]
"""The type of a strategy config. Concrete strategies have a `name` field, which the abstract `Rule` lacks."""

DEFAULT_NODES = 4
DEFAULT_HOSTS = 2
Count = Annotated[int, Ge(1)]
Device = Literal["cpu", "cuda", "auto"]


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """When the global model is evaluated on the test set, and whether it is also evaluated per client."""

    every: Count = 10
    """The number of rounds between evaluations. Round 0 and the last round are always evaluated."""
    clients: Count | Literal["all"] | None = field(default=None, metadata=LATER)
    """Evaluate the global model per client, on `all` clients or on a fixed random sample of this size. Each client uses
    its own test split (`data.test_per_client`) if there is one, or else its training data. The task's first metric is
    reported as client_<metric>_mean, _sd, _q10, _q50, _q90 and _worst_decile. It is also reported by decile of the
    participation probability, from _p1 (least available) to _p10.
    """
    personal_epochs: Count | None = field(default=None, metadata=LATER)
    """Fine-tune each client's model on its data for this many epochs before it is evaluated as personal_<metric>_mean
    and so on. That model is the global one, unless the run is personalized. The fine-tuned models are discarded and do
    not affect the run.
    """
    batch_size: Count | None = field(default=None, metadata=LATER)
    """The number of examples that are evaluated at once. The default is 512 if their inputs, activations and outputs
    need at most 512 MiB. Otherwise it is as many as fit into 64 MiB on a CPU or 512 MiB on a GPU. It can change the
    last bits of the reported metrics, but not the training.
    """
    last_seen: bool = field(default=False, metadata=LATER)
    """Also evaluate the model with which each client finished its last training, as last_seen_<metric>_mean and so on.
    Every client that has taken part then stores a copy of the shared parameters.
    """
    held_out: Annotated[float, Gt(0), Lt(1)] | None = field(default=None, metadata=LATER)
    """The fraction of the clients, drawn at random, that never train. They are removed from every cohort, have no
    weight in the objective, and are reported apart as client_<metric>_held_out and personal_<metric>_held_out.
    """


@dataclass(frozen=True, kw_only=True)
class Serial:
    """Run all nodes one after another in one process. Every other engine gives bitwise identical results."""

    kind: Literal["serial"] = "serial"
    nodes: Count | None = None
    """The number of nodes (groups of clients), which affects rounding. The default is min(4, clients)."""
    device: Device | None = field(default=None, metadata=LATER)
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU."""
    deterministic: bool = field(default=True, metadata=LATER)
    """`false` allows nondeterministic GPU kernels, TF32 and cuDNN's autotuner; results then differ between runs."""


@dataclass(frozen=True, kw_only=True)
class HostClass:
    """Hosts on one type of cluster machine, and the nodes (groups of clients) that must run there."""

    nodes: Annotated[tuple[Annotated[int, Ge(0)], ...], MinLen(1)]
    """The node indices, starting at 0. Client c belongs to node c modulo the number of nodes."""
    resources: Annotated[Mapping[str, Annotated[float, Gt(0)]], MinLen(1)]
    """The custom Ray resources that each of these hosts requires, e.g. {phones: 1}."""
    hosts: Count = 1
    """The number of hosts that share these nodes."""


@dataclass(frozen=True, kw_only=True)
class Processes:
    """Run the nodes in worker processes on this machine. This starts faster and uses less memory than Ray."""

    kind: Literal["processes"] = "processes"
    nodes: Count | None = None
    """The number of nodes (groups of clients), which affects rounding. The default is min(4, clients)."""
    hosts: Count | Literal["auto"] | None = None
    """The number of worker processes, from 1 to `nodes`; `auto` is one per core. The default is min(2, nodes). On GPUs,
    the default and `auto` are one per GPU."""
    device: Device | None = field(default=None, metadata=LATER)
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU."""
    deterministic: bool = field(default=True, metadata=LATER)
    """`false` allows nondeterministic GPU kernels, TF32 and cuDNN's autotuner; results then differ between runs."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that exclude each other."""
        if isinstance(self.hosts, int) and self.nodes is not None and self.hosts > self.nodes:
            yield "hosts", f"must not exceed the number of nodes ({self.nodes}), got {self.hosts}"


RESERVED_RESOURCES = "is for custom resources only; each host takes one CPU, and gpus_per_host sets its GPUs"


@dataclass(frozen=True, kw_only=True)
class Ray:
    """Run the nodes in Ray workers, on this machine or on a Ray cluster."""

    kind: Literal["ray"] = "ray"
    nodes: Count | None = None
    """The number of nodes (groups of clients), which affects rounding. The default is min(4, clients)."""
    hosts: Count | Literal["auto"] | None = None
    """The number of worker processes, from 1 to `nodes`; `auto` is one per core. The default is min(2, nodes). On GPUs,
    the default and `auto` are as many as fit."""
    device: Device | None = field(default=None, metadata=LATER)
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU, or `cuda` if
    `gpus_per_host` is above 0."""
    deterministic: bool = field(default=True, metadata=LATER)
    """`false` allows nondeterministic GPU kernels, TF32 and cuDNN's autotuner; results then differ between runs."""
    gpus_per_host: Annotated[float, Ge(0)] = 0.0
    """The GPUs that each host reserves; a fraction lets hosts share a GPU. With 0, the hosts of a GPU run divide the
    GPUs among themselves."""
    resources: Mapping[str, Annotated[float, Gt(0)]] = field(default_factory=dict)
    """The custom Ray resources that each host requires, e.g. {big: 1}."""
    classes: tuple[HostClass, ...] = ()
    """Place some nodes on particular types of machines, each with its own hosts. `hosts` covers all other nodes."""
    capacity_timeout_s: Annotated[float, Gt(0)] = 300.0
    """The number of seconds that a host may wait for free cluster resources before the run fails."""
    address: str = "local"
    """`local` starts Ray for this run, `auto` joins this machine's cluster, and host:port joins another cluster."""

    @property
    def placed(self) -> bool:
        """Whether the run needs a specific number of hosts, GPUs or custom resources, rather than any free core."""
        return isinstance(self.hosts, int) or requested_device(self) != "cpu" or bool(self.resources or self.classes)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that exclude each other."""
        if isinstance(self.hosts, int) and self.nodes is not None and self.hosts > self.nodes:
            yield "hosts", f"must not exceed the number of nodes ({self.nodes}), got {self.hosts}"
        if self.gpus_per_host > 1 and self.gpus_per_host != int(self.gpus_per_host):
            yield "gpus_per_host", f"must be a whole number if it is above 1, got {self.gpus_per_host}"
        if {"CPU", "GPU", "memory"} & set(self.resources):
            yield "resources", RESERVED_RESOURCES
        yield from self._class_problems()
        if self.address.startswith("ray://"):
            yield (
                "address",
                "ray:// goes through Ray's client proxy, which loses the run when the link drops; start fedsim on a "
                "machine of the cluster with address: auto, or give host:port",
            )
        elif self.address not in ("local", "auto") and not _is_host_and_port(self.address):
            yield "address", f"must be local, auto or host:port, got {self.address!r}"

    def _class_problems(self) -> Iterator[tuple[str, str]]:
        if self.classes and self.address == "local":
            yield "classes", "needs a Ray cluster; set engine.address"
        taken: dict[int, int] = {}
        for k, kind in enumerate(self.classes):
            if {"CPU", "GPU", "memory"} & set(kind.resources):
                yield f"classes.{k}.resources", RESERVED_RESOURCES
            if kind.hosts > len(kind.nodes):
                text = f"must not exceed the number of nodes in this class ({len(kind.nodes)}), got {kind.hosts}"
                yield f"classes.{k}.hosts", text
            for node in kind.nodes:
                if node in taken:
                    yield f"classes.{k}.nodes", f"node {node} belongs to class {taken[node]} already"
                if node >= (self.nodes or DEFAULT_NODES):
                    yield (
                        f"classes.{k}.nodes",
                        f"there is no node {node}, because engine.nodes is {self.nodes or DEFAULT_NODES} and nodes "
                        "are numbered from 0",
                    )
                taken.setdefault(node, k)


def _is_host_and_port(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and not any(c in "/ \t" for c in host) and port.isascii() and port.isdigit() and int(port) < 65536


@dataclass(frozen=True, kw_only=True)
class Auto:
    """Choose the faster engine: one process for a small run, or else worker processes on this machine.

    fedsim chooses when the run starts, from the cores, the GPUs and the predicted work, and reports its choice. With an
    `address` or `gpus_per_host` it chooses Ray. A GPU rounds differently, so it is only used when `device` asks for it.
    """

    kind: Literal["auto"] = "auto"
    nodes: Count | None = None
    """The number of nodes (groups of clients), which affects rounding. The default is min(4, clients)."""
    hosts: Count | Literal["auto"] | None = None
    """The number of worker processes, if several are used: 1 to `nodes`. The default is one per core or GPU."""
    device: Device | None = field(default=None, metadata=LATER)
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU, or `cuda` if
    `gpus_per_host` is above 0."""
    deterministic: bool = field(default=True, metadata=LATER)
    """`false` allows nondeterministic GPU kernels, TF32 and cuDNN's autotuner; results then differ between runs."""
    address: str | None = None
    """The Ray cluster to run on: `auto` (this machine's cluster) or host:port. With null, fedsim runs locally."""
    gpus_per_host: Annotated[float, Ge(0)] = field(default=0.0, metadata=LATER)
    """The GPUs that each host reserves on Ray; a fraction lets hosts share a GPU."""

    @property
    def on_ray(self) -> Ray | None:
        """The equivalent Ray engine if `address` or `gpus_per_host` is given, else None."""
        if self.address is None and not self.gpus_per_host:
            return None
        return Ray(
            nodes=self.nodes,
            hosts=self.hosts,
            device=self.device,
            deterministic=self.deterministic,
            address=self.address or "local",
            gpus_per_host=self.gpus_per_host,
        )

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that exclude each other."""
        yield from (self.on_ray or Processes(nodes=self.nodes, hosts=self.hosts)).problems()


@dataclass(frozen=True, kw_only=True)
class Flower:
    """Run on Flower's own simulation engine. It is slower and is meant for comparison with Flower."""

    kind: Literal["flower"] = "flower"
    nodes: Count | None = None
    """Flower nodes, each holding a group of clients; the default is min(4, clients)."""


Engine = Annotated[Auto | Serial | Processes | Ray | Flower, Tagged("kind")]


def requested_device(engine: Engine) -> Device:
    """Return the device that an engine asks for.

    >>> requested_device(Serial()), requested_device(Ray(gpus_per_host=0.5)), requested_device(Auto(device="auto"))
    ('cpu', 'cuda', 'auto')
    """
    if isinstance(engine, Flower):
        return "cpu"
    return engine.device or ("cuda" if isinstance(engine, Auto | Ray) and engine.gpus_per_host > 0 else "cpu")


def is_deterministic(engine: Engine) -> bool:
    """Return whether an engine is limited to deterministic kernels."""
    return isinstance(engine, Flower) or engine.deterministic


def as_serial(engine: Auto | Processes | Ray) -> Serial:
    """Return the serial engine with the same nodes and device settings."""
    return Serial(nodes=engine.nodes, device=engine.device, deterministic=engine.deterministic)


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """Save checkpoints, from which `fedsim resume` continues with bitwise identical results."""

    every: Count
    """The number of rounds between checkpoints."""
    keep: Count = 2
    """The number of most recent checkpoints to keep."""
    path: Annotated[str, MinLen(1)] | None = None
    """A folder that every host can reach, or an fsspec URL (s3://...). The default is inside the run's folder."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if fsspec does not know the URL's protocol."""
        if self.path is not None and "://" in self.path:
            from fsspec import available_protocols

            kind = self.path.partition("://")[0]
            if kind not in available_protocols():
                yield "path", f"{kind}:// is not a protocol that fsspec supports"


@dataclass(frozen=True, kw_only=True)
class Stop:
    """Early stopping. The run ends as soon as any of these conditions is met."""

    metric: Annotated[str, MinLen(1)] | None = None
    """The metric that `target`, `patience` and `worse_than` monitor, e.g. test_accuracy."""
    target: float | None = None
    """Stop when the metric reaches this value."""
    patience: Count | None = None
    """Stop when the metric has not improved for this many evaluations."""
    worse_than: Annotated[tuple[tuple[Count, float], ...], MinLen(1)] | None = None
    """[round, value] pairs. Stop if the metric is worse than the value at that round: [[20, 0.5], [40, 0.7]]."""
    max_virtual_s: Annotated[float, Gt(0)] | None = None
    """Stop when the simulated time exceeds this many seconds."""
    max_bytes: Count | None = None
    """Stop when the total number of bytes sent, uplink plus downlink, reaches this value."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for incomplete conditions."""
        watched = any(reason is not None for reason in (self.target, self.patience, self.worse_than))
        if watched and self.metric is None:
            who = "target and patience need" if self.worse_than is None else "worse_than needs"
            yield "metric", f"is missing; {who} a metric to monitor"
        if self.metric is not None and not watched:
            yield "metric", f"also give target or patience, to define when {self.metric} stops the run"
        if self == Stop():
            yield "", "has no condition; give metric with target or patience, max_virtual_s, or max_bytes"


@dataclass(frozen=True, kw_only=True)
class Probe:
    """Estimate the bias and variance of the server's update by resampling a round's cohort many times."""

    every: Count
    """The number of rounds between probes."""
    draws: Annotated[int, Ge(2)] = 200
    """The number of cohorts to sample in each probe."""
    betas: Annotated[tuple[Annotated[float, Ge(0)], ...], MinLen(1)] = (0.5,)
    """The values of beta for which FedStale is reported next to the scenario's strategy."""
    family: Annotated[tuple[AnyStrategy, ...], MinLen(1)] | None = field(default=None, metadata=LATER)
    """The strategies to report next to the scenario's strategy, written as under `compare:`. The default is all linear
    strategies. For strategies listed here, a closed form replaces sampling where one exists.
    """


@dataclass(frozen=True, kw_only=True)
class MemoryOptions:
    """How each client's last update (its memory) is stored, and how it is rescaled when the learning rate changes."""

    of: MemoryOf | None = None
    """`update` uses a stored update unchanged. `gradient` multiplies it by lr_t / lr_i, where lr_t is the current
    learning rate and lr_i is the rate that produced it. The default is `update` for fedstale, else `gradient`.
    """
    dtype: Literal["float32", "bfloat16", "int8"] = "float32"
    """The storage format. bfloat16 halves the size; int8 quarters it and uses seeded stochastic rounding."""
    tier: Literal["ram", "disk"] = "ram"
    """Keep stored updates in RAM or in memory-mapped files. This does not affect the results."""
    audit: Count | None = None
    """Every this many rounds, sum all stored updates again and report the drift of their running mean."""
