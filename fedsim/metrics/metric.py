"""The definition of a metric: its name, unit, meaning and direction, and the runs that report it.

Names are snake_case. Counts start with `num_` or end in `_size`, seconds end in `_s`, and fractions in `_fraction`.
A *tagged* metric (a family) is reported once per tag, as `<name>.<tag>`, for example `probe_variance.fedvarp`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from math import inf
from typing import Any, Literal

from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.task import TaskMetric

Better = Literal["higher", "lower"]
Fact = Literal[
    "server",
    "peers",
    "labels",
    "task",
    "optimum",
    "memories",
    "audit",
    "controls",
    "estimates",
    "told",
    "clock",
    "probe",
    "privacy",
    "checkpoints",
    "own",
    "personal",
    "last_seen",
    "held_out",
    "deciles",
    "clusters",
    "lora",
    "buffered",
]
Facts = tuple[Fact, ...]
FACTS: Mapping[Fact, str] = {
    "server": "a server model",
    "peers": "gossip",
    "labels": "accuracy among `task.metrics`",
    "task": "`task.metrics`",
    "optimum": "a known optimum",
    "memories": "a strategy that stores client updates",
    "audit": "`memory.audit` and a running mean of the stored updates",
    "controls": "`memory.audit` and a correction that tracks the mean of its client state",
    "estimates": "a strategy that estimates 1/p_i, where the p_i are known",
    "told": "a strategy that reports it",
    "clock": "`devices` or a buffered server",
    "buffered": "a buffered server",
    "probe": "`probe`",
    "privacy": "`strategy.dp_delta`",
    "checkpoints": "`checkpoint`",
    "own": "`evaluate.clients`",
    "personal": "`evaluate.clients` with personal models or `evaluate.personal_epochs`",
    "last_seen": "`evaluate.last_seen`",
    "held_out": "`evaluate.held_out`",
    "clusters": "a strategy with several server models",
    "lora": "`model.lora` with factors that a server aggregates",
    "deciles": "`evaluate.clients`, at least ten clients, and known p_i that are not all equal",
}
"""The conditions under which a metric is reported (`Metric.when`), with their descriptions for the reference."""

SPREAD: Mapping[str, str] = {
    "mean": "mean over clients",
    "sd": "standard deviation over clients",
    "q10": "10th percentile over clients",
    "q50": "median over clients",
    "q90": "90th percentile over clients",
    "worst_decile": "mean of the worst 10% of the clients",
}
"""The statistics that summarize a per-client metric, with their descriptions."""
SHORT: Mapping[str, str] = {
    "sd": "standard deviation",
    "q10": "tenth percentile",
    "q50": "median",
    "q90": "ninetieth percentile",
    "worst_decile": "worst tenth",
}
"""Short labels for the abbreviated keys of `SPREAD`."""
GROUPS: Mapping[str, str] = {
    "seen": "have trained",
    "never_seen": "have never trained, although they are not held out",
    "held_out": "are held out of training",
}
"""The groups of clients whose metrics are reported separately, with their descriptions."""
GROUPS_OF_KIND: Mapping[str, tuple[str, ...]] = {"client": ("held_out",), "personal": (*GROUPS,), "last_seen": ()}
"""The keys of `GROUPS` that are reported for each kind of model: global, personal or last trained."""

CLUSTERS: Facts = ("clusters",)
_COUNT_UNITS = frozenset({"clients", "nodes", "messages", "bytes", "0/1", "round"})


@dataclass(frozen=True)
class Round:
    """The state after one round, from which a custom metric computes its value (`Metric.of`). Do not modify it.

    Attributes
    ----------
    number : the round number, starting at 1.
    clients : ids of the participants, in ascending order.
    values : the metrics that the engine measured in this round, by name.
    params : (d,) the global model after the round. None in gossip.
    update : (d,) the aggregated update, before the server optimizer. None if the model was not updated.
    """

    number: int
    clients: Ids
    values: Mapping[str, float]
    params: Parameters | None = None
    update: Vector | None = None


@dataclass(frozen=True)
class Metric:
    """The definition of one metric.

    Attributes
    ----------
    name : the snake_case name, used as the column name.
    unit : "1" for a dimensionless number. "norm" and "norm^2" are lengths in parameter space.
    meaning : the description in the metrics reference.
    better : "higher", "lower", or None if neither is better.
    when : the conditions (see `FACTS`) that must all hold for a run to report the metric.
    column : whether the metric is a column of rounds.csv.
    tagged : whether the metric is a family, reported as `<name>.<tag>`.
    reproducible : False if two runs of the same scenario may give different values, as for wall-clock times.
    signed : whether values may be negative.
    most : the upper bound of the values.
    title : the display name. The default is `name` with spaces for underscores.
    of : a function that computes the value from a `Round`. None if the engine or the strategy reports the value.
    """

    name: str
    unit: str
    meaning: str
    better: Better | None = None
    when: Facts = ()
    column: bool = True
    tagged: bool = False
    reproducible: bool = True
    signed: bool = False
    most: float = inf
    title: str = ""
    of: Callable[[Round], float] | None = None

    def __post_init__(self) -> None:
        # In release 0.1, the positional arguments after `meaning` were `column`, `tagged` and `reproducible`.
        fourth: object = self.better
        fifth: object = self.when
        if isinstance(fourth, bool):
            tagged = fifth if isinstance(fifth, bool) else self.tagged
            meant = {"column": fourth, "tagged": tagged, "reproducible": self.column and self.reproducible}
            for name, value in {**meant, "better": None, "when": ()}.items():
                object.__setattr__(self, name, value)

    @property
    def words(self) -> str:
        """The display name in the terminal, reports, the dashboard and figures."""
        if self.title:
            return self.title
        words = self.name.replace("_", " ")
        return f"{words.removesuffix(' s')} time (s)" if self.unit == "s" else words

    @property
    def whole(self) -> bool:
        """Whether the values are counts, which are written without a decimal point."""
        return self.unit in _COUNT_UNITS

    @property
    def adds_up(self) -> bool:
        """Whether a cumulative sum over rounds is meaningful: true for bytes and wall-clock time, not `virtual_s`."""
        return self.unit == "bytes" or (self.unit == "s" and not self.reproducible)


def define_tagged_metric(
    name: str,
    unit: str,
    meaning: str,
    better: Better | None = None,
    when: Facts = (),
    *,
    signed: bool = False,
    most: float = inf,
    title: str = "",
) -> Metric:
    """Define a metric with several values per round, each reported as `<name>.<tag>`, for example one per strategy."""
    return Metric(name, unit, meaning, better, when, column=False, tagged=True, signed=signed, most=most, title=title)


def task_test_metric(metric: TaskMetric) -> Metric:
    """Define the metric `test_<name>`: a task metric, such as accuracy, measured on the test data."""
    return Metric(
        f"test_{metric.name}",
        metric.unit,
        metric.told,
        metric.better,
        ("task",),
        signed=metric.signed,
        most=metric.most,
    )


@lru_cache(maxsize=64)
def _describe_per_client(name: str, unit: str, better: Better | None, signed: bool, most: float) -> tuple[Metric, ...]:
    kinds: tuple[tuple[Fact, str, str, str], ...] = (
        ("own", "client", "the global model", "{} of the clients"),
        ("personal", "personal", "the personal model, after any fine-tuning,", "personal {}"),
        ("last_seen", "last_seen", "the model that the client last trained,", "last-seen {}"),
    )
    spreads, parts = [], []
    for fact, prefix, model, called in kinds:
        stem, text = f"{prefix}_{name}", f"{name} of {model} on each client's own examples"
        title = called.format(name.replace("_", " "))
        one = partial(Metric, unit=unit, better=better, when=(fact,), signed=signed, most=most)
        for key, statistic in SPREAD.items():
            label = title if key == "mean" and fact != "own" else f"{title}, {SHORT.get(key, key)}"
            found = one(f"{stem}_{key}", meaning=f"{text}: {statistic}", title=label)
            spreads.append(replace(found, better="lower", signed=False) if key == "sd" else found)
        when: Facts = ("deciles",) if fact == "own" else (fact, "deciles")
        parts += [one(f"{stem}_p{k}", meaning=f"{text}: mean over decile {k} of p_i", when=when) for k in range(1, 11)]
        for key in GROUPS_OF_KIND[prefix]:
            when = (fact, "held_out") if key == "held_out" else (fact,)
            meaning = f"{text}: mean over the clients that {GROUPS[key]}"
            parts.append(one(f"{stem}_{key}", meaning=meaning, when=when, title=f"{title}, {key.replace('_', ' ')}"))
        if fact != "own":
            meaning = f"{text}: mean by the number of rounds since the client took part (tags 0, 1, 2-3, 4-7, ...)"
            parts.append(one(f"{stem}_absent", meaning=meaning, column=False, tagged=True, title=f"{title}, absent"))
    return (*spreads, *parts)


def per_client_metrics(metric: TaskMetric) -> tuple[Metric, ...]:
    """Define the statistics over clients of a task metric, for the global, personal and last-trained models."""
    return _describe_per_client(metric.name, metric.unit, metric.better, metric.signed, metric.most)


def per_cluster_metrics(metric: TaskMetric) -> tuple[Metric, ...]:
    """Define the metrics that report a task metric, such as accuracy, for each cluster's model."""
    name, words = metric.name, metric.name.replace("_", " ")
    own = f"{name} of one server model on its clients' own examples: mean over clients"
    variants = (
        (f"cluster_{name}", f"test_{name} of one server model", f"test {words} of each cluster's model"),
        (f"cluster_client_{name}", own, f"{words} of each cluster's clients"),
    )
    bounds: Any = {"signed": metric.signed, "most": metric.most}
    return tuple(
        define_tagged_metric(called, metric.unit, text, metric.better, CLUSTERS, **bounds, title=title)
        for called, text, title in variants
    )


def define_timing_metric(name: str, meaning: str, *, column: bool = True, when: Facts = ()) -> Metric:
    """Define a metric that measures wall-clock time in seconds."""
    return Metric(name, "s", meaning, when=when, column=column, reproducible=False)
