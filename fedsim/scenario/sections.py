"""The sections of a scenario that belong to no other room. One frozen dataclass each; the docstrings are the manual."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Ge, Gt, MinLen

from fedsim import strategies
from fedsim.core.config.plain import LATER
from fedsim.core.config.tagged import OneOf, Tagged
from fedsim.core.contracts import MemoryOf
from fedsim.strategies import plugin as foreign_strategies

AnyStrategy = Annotated[Any, OneOf("name", strategies.catalogue, foreign_strategies.DOOR)]
"""A `fedsim.core.Rule` with the field `name`, which the abstract rule has not."""

DEFAULT_NODES = 4
DEFAULT_HOSTS = 2
Count = Annotated[int, Ge(1)]
Device = Literal["cpu", "cuda", "auto"]


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """When the global model is evaluated on the held-out split, and whether on each client's own examples too."""

    every: Count = 10
    """Evaluate after every so many rounds; round 0 and the last round are evaluated always."""
    clients: Count | Literal["all"] | None = field(default=None, metadata=LATER)
    """Judge the global model on each client's own examples, of `all` clients or of so many, drawn once by key: on its
    own test part (`data.test_per_client`) where the data have one, else on its training examples. The task's first
    metric is told as client_<metric>_mean, _sd, _q10, _q50, _q90 and _worst_decile, and by tenths of p_i as _p1 (those
    who are there least) to _p10."""
    personal_epochs: Count | None = field(default=None, metadata=LATER)
    """Judge each client also after so many epochs of its own local training from the global model, told as
    personal_<metric>_mean and so on; such training stays where it is and moves no bit of the run."""


@dataclass(frozen=True, kw_only=True)
class Serial:
    """One process, one client group after the other: the specification that every other engine equals bit for bit."""

    kind: Literal["serial"] = "serial"
    nodes: Count | None = None
    """Client groups, part of what decides the bits; the default is min(4, clients)."""
    device: Device | None = field(default=None, metadata=LATER)
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU."""
    deterministic: bool = field(default=True, metadata=LATER)
    """`false` allows nondeterministic GPU kernels, TF32 and cuDNN's autotuner; results then differ between runs."""


@dataclass(frozen=True, kw_only=True)
class HostClass:
    """Hosts on one kind of machine, and the nodes, that is the clients, that belong there."""

    nodes: Annotated[tuple[Annotated[int, Ge(0)], ...], MinLen(1)]
    """Node numbers from 0; client c is on node c modulo the number of nodes."""
    resources: Annotated[Mapping[str, Annotated[float, Gt(0)]], MinLen(1)]
    """What each of these hosts takes of what its machines were started with, e.g. {phones: 1}."""
    hosts: Count = 1
    """How many hosts share the work of these nodes."""


@dataclass(frozen=True, kw_only=True)
class Processes:
    """Long-lived host processes on this machine, without Ray: there within a second or two, and lighter."""

    kind: Literal["processes"] = "processes"
    nodes: Count | None = None
    """Client groups, part of what decides the bits; the default is min(4, clients)."""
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
            yield "hosts", f"a host runs at least one node: at most nodes ({self.nodes}), got {self.hosts}"


OWN_NAMES = "are names of your own; a host takes one CPU, and GPUs by gpus_per_host"


@dataclass(frozen=True, kw_only=True)
class Ray:
    """Long-lived host processes on this machine or on a Ray cluster."""

    kind: Literal["ray"] = "ray"
    nodes: Count | None = None
    """Client groups, part of what decides the bits; the default is min(4, clients)."""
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
    """What else each host takes of the resources that a cluster's machines were started with, e.g. {big: 1}."""
    classes: tuple[HostClass, ...] = ()
    """Nodes that belong on machines of some kind, each kind with hosts of its own; `hosts` are for all other nodes."""
    capacity_timeout_s: Annotated[float, Gt(0)] = 300.0
    """How long a host may wait for a free place on the cluster before the run gives up."""
    address: str = "local"
    """Where Ray is: local (started for this run), auto (the cluster this machine belongs to), or host:port."""

    @property
    def placed(self) -> bool:
        """Whether a run needs a given number of hosts, GPUs or other resources, and not just any core."""
        return isinstance(self.hosts, int) or requested_device(self) != "cpu" or bool(self.resources or self.classes)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that exclude each other."""
        if isinstance(self.hosts, int) and self.nodes is not None and self.hosts > self.nodes:
            yield "hosts", f"a host runs at least one node: at most nodes ({self.nodes}), got {self.hosts}"
        if self.gpus_per_host > 1 and self.gpus_per_host != int(self.gpus_per_host):
            yield "gpus_per_host", f"above 1 it must be whole, got {self.gpus_per_host}"
        if {"CPU", "GPU", "memory"} & set(self.resources):
            yield "resources", OWN_NAMES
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
            yield "classes", "are kinds of machines of a cluster: give its address"
        taken: dict[int, int] = {}
        for k, kind in enumerate(self.classes):
            if {"CPU", "GPU", "memory"} & set(kind.resources):
                yield f"classes.{k}.resources", OWN_NAMES
            if kind.hosts > len(kind.nodes):
                text = f"a host runs at least one node: at most {len(kind.nodes)}, got {kind.hosts}"
                yield f"classes.{k}.hosts", text
            for node in kind.nodes:
                if node in taken:
                    yield f"classes.{k}.nodes", f"node {node} belongs to class {taken[node]} already"
                if node >= (self.nodes or DEFAULT_NODES):
                    yield f"classes.{k}.nodes", f"there is no node {node}: nodes is {self.nodes or DEFAULT_NODES}"
                taken.setdefault(node, k)


def _is_host_and_port(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and not any(c in "/ \t" for c in host) and port.isascii() and port.isdigit() and int(port) < 65536


@dataclass(frozen=True, kw_only=True)
class Auto:
    """Whatever is quickest: one process where little is to be done, else processes on this machine's cores.

    fedsim chooses when the run starts, from the cores, the GPUs and the predicted work, and reports its choice. With an
    `address` or `gpus_per_host` it chooses Ray. A GPU rounds differently, so it is only used when `device` asks for it.
    """

    kind: Literal["auto"] = "auto"
    nodes: Count | None = None
    """Client groups, part of what decides the bits; the default is min(4, clients)."""
    hosts: Count | Literal["auto"] | None = None
    """The number of worker processes, if several are used: 1 to `nodes`. The default is one per core or GPU."""
    device: Device | None = field(default=None, metadata=LATER)
    """Where clients train: `cpu`, `cuda`, or `auto` (a GPU if there is one). The default is the CPU, or `cuda` if
    `gpus_per_host` is above 0."""
    deterministic: bool = field(default=True, metadata=LATER)
    """`false` allows nondeterministic GPU kernels, TF32 and cuDNN's autotuner; results then differ between runs."""
    address: str | None = None
    """A Ray cluster to run on: auto (that of this machine), or host:port; null: this machine, without Ray."""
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
    """Flower's own simulation engine, for comparison; slower, the same rules."""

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
    """Saving a run so that it can be resumed with the same bits."""

    every: Count
    """Save after every so many rounds."""
    keep: Count = 2
    """How many of the last checkpoints stay."""
    path: Annotated[str, MinLen(1)] | None = None
    """Where to: a folder that every host can reach, or an fsspec URL (s3://...); the default is in the run's folder."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a URL of a kind that nobody knows."""
        if self.path is not None and "://" in self.path:
            from fsspec import available_protocols

            kind = self.path.partition("://")[0]
            if kind not in available_protocols():
                yield "path", f"{kind}:// is no kind of place that fsspec knows"


@dataclass(frozen=True, kw_only=True)
class Stop:
    """Reasons to end a run before its last round; any one of them is enough."""

    metric: Annotated[str, MinLen(1)] | None = None
    """A recorded metric that `target` or `patience` looks at, e.g. test_accuracy."""
    target: float | None = None
    """Stop when the metric has reached this."""
    patience: Count | None = None
    """Stop when the metric has not improved in so many evaluations."""
    worse_than: Annotated[tuple[tuple[Count, float], ...], MinLen(1)] | None = None
    """Stop when at one of these rounds the metric is worse than its value here: [[20, 0.5], [40, 0.7]]."""
    max_virtual_s: Annotated[float, Gt(0)] | None = None
    """Stop when the virtual clock has passed this."""
    max_bytes: Count | None = None
    """Stop when so many bytes have been sent, up and down together."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for conditions that are not complete."""
        watched = any(reason is not None for reason in (self.target, self.patience, self.worse_than))
        if watched and self.metric is None:
            who = "target and patience need" if self.worse_than is None else "worse_than needs"
            yield "metric", f"is missing; {who} to know which metric to look at"
        if self.metric is not None and not watched:
            yield "metric", f"also give target or patience: when should {self.metric} stop the run?"
        if self == Stop():
            yield "", "gives no reason to stop: metric with target or patience, max_virtual_s, or max_bytes"


@dataclass(frozen=True, kw_only=True)
class Probe:
    """Measuring bias and variance of the update by re-drawing the cohort of a round many times."""

    every: Count
    """Probe after every so many rounds."""
    draws: Annotated[int, Ge(2)] = 200
    """How many cohorts are drawn at a probe."""
    betas: Annotated[tuple[Annotated[float, Ge(0)], ...], MinLen(1)] = (0.5,)
    """The betas at which FedStale is shown beside the scenario's own strategy."""
    family: Annotated[tuple[AnyStrategy, ...], MinLen(1)] | None = field(default=None, metadata=LATER)
    """The strategies to show beside the scenario's own, as under `compare:`; null: every linear one there is. Of those
    given here no cohorts are drawn where a closed form tells bias and variance."""


@dataclass(frozen=True, kw_only=True)
class MemoryOptions:
    """How hosts keep what each client sent last, and what that stands for when the learning rate changes."""

    of: MemoryOf | None = None
    """`update`: what was sent counts as it is. `gradient`: it counts lr_t/lr_i times, lr_i being the rate it was made
    with, lr_t the round's. The default is the strategy's own: update for fedstale, gradient for the others."""
    dtype: Literal["float32", "bfloat16", "int8"] = "float32"
    """Number format of the memories; bfloat16 halves them and rounds, int8 quarters them and rounds by keyed chance."""
    tier: Literal["ram", "disk"] = "ram"
    """Where they are: in memory or in memory-mapped files. It changes no bit."""
    audit: Count | None = None
    """Sum all memories anew after every so many rounds and report how far their running mean has drifted."""
