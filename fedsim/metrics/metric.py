"""The `Metric` class, which defines a metric: its name, unit and meaning, and the runs that report it.

Names are snake_case. Counts start with `num_` or end in `_size`, seconds end in `_s`, and fractions in `_fraction`.
A *tagged* metric is reported once per tag, as `<name>.<tag>`, for example `probe_variance.fedvarp`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from functools import lru_cache, partial
from math import inf
from typing import Any, Literal

from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.task import TaskMetric

MetricDirection = Literal["higher", "lower"]
Output = Literal["progress", "terminal", "table", "chart"]
Outputs = tuple[Output, ...]
EvaluatedModel = Literal["global", "personal"]
Reduction = Literal["final", "mean", "cumulative"]
RESULT: Outputs = ("terminal", "table", "chart")
DETAIL: Outputs = ("terminal", "chart")
HEADLINE: Outputs = ("progress", *RESULT)
CHART: Outputs = ("chart",)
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
    "trace",
    "dropouts",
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
    "selection",
    "attack",
    "backdoor",
    "robust",
    "sampling",
    "isolation",
    "shares",
    "groups",
    "average",
]
Facts = tuple[Fact, ...]
FACTS: Mapping[Fact, str] = {
    "server": "a global model (not gossip)",
    "peers": "gossip",
    "labels": "accuracy among `task.metrics`",
    "task": "`task.metrics`",
    "optimum": "a known optimum",
    "memories": "a strategy that stores client updates",
    "audit": "`memory.audit` and a running mean of the stored updates",
    "controls": "`memory.audit` and a correction that tracks the mean of its client state",
    "estimates": "a strategy that estimates 1/p_i, and known participation probabilities p_i",
    "told": "a strategy that reports it",
    "clock": "`devices` or a buffered server",
    "trace": "a trace and synchronous rounds",
    "dropouts": "a trace with `dropouts: true`",
    "buffered": "a buffered server",
    "selection": "`participation.select` and synchronous rounds",
    "attack": "`attack`",
    "backdoor": "`attack.kind: backdoor`",
    "robust": "a robust rule",
    "sampling": "a linear rule, and cohorts whose sampling design is known",
    "isolation": "gossip",
    "shares": "a global model, or synchronous gossip of at most 1,000 clients without a custom average",
    "groups": "`groups`",
    "average": "`server.average_rounds` and a global model",
    "probe": "`probe`",
    "privacy": "`privacy.delta` or `strategy.dp_delta`",
    "checkpoints": "`checkpoint`",
    "own": "`evaluate.clients`",
    "personal": "`evaluate.clients` with personal models or `evaluate.personal_epochs`",
    "last_seen": "`evaluate.last_seen`",
    "held_out": "`evaluate.held_out`",
    "clusters": "a strategy with several server models",
    "lora": "`model.lora` with factors that a server aggregates",
    "deciles": "`evaluate.clients`, at least ten clients, and known, unequal participation probabilities",
}
"""The conditions under which a metric is reported (`Metric.when`), with their descriptions for the reference."""

OWN_EXAMPLES = "each client's own examples"
CLIENT_STATISTICS: Mapping[str, str] = {
    "mean": "mean over clients",
    "sd": "standard deviation over clients",
    "q10": "10th percentile over clients",
    "q50": "median over clients",
    "q90": "90th percentile over clients",
    "worst_decile": "mean of the worst 10% of the clients",
}
"""The statistics that summarize a per-client metric, with their descriptions."""
STATISTIC_LABELS: Mapping[str, str] = {
    "sd": "standard deviation",
    "q10": "tenth percentile",
    "q50": "median",
    "q90": "ninetieth percentile",
    "worst_decile": "worst tenth",
}
"""Short labels for the abbreviated keys of `CLIENT_STATISTICS`."""
CLIENT_GROUPS: Mapping[str, str] = {
    "seen": "have trained",
    "never_seen": "have never trained, although they are not held out",
    "held_out": "are held out of training",
}
"""The groups of clients whose metrics are reported separately, with their descriptions."""
GROUPS_BY_MODEL_KIND: Mapping[str, tuple[str, ...]] = {
    "client": ("held_out",),
    "personal": (*CLIENT_GROUPS,),
    "last_seen": (),
}
"""The keys of `CLIENT_GROUPS` that are reported for each kind of model: global, personal or last trained."""

CLUSTERS: Facts = ("clusters",)
_TENTH_LABELS = {1: "rarest tenth", 10: "most present tenth"}
_BY_DECILE = "mean over the clients in decile {} of the participation probability (decile 1 takes part least often)"
_COUNT_UNITS = frozenset({"clients", "nodes", "messages", "bytes", "0/1", "round"})


@dataclass(frozen=True)
class Round:
    """The state after one round, from which a custom metric computes its value. Treat it as read-only.

    Attributes
    ----------
    number : the round number, starting at 1.
    clients : ids of the participants, in ascending order.
    values : the metrics that the engine measured in this round, by name.
    params : (d,) the global model after the round. None in gossip.
    update : (d,) the aggregated update, before the server optimizer. None if the model was not updated.

    Examples
    --------
    >>> import numpy as np
    >>> def count_participants(round: Round) -> float:
    ...     return float(len(round.clients))
    >>> count_participants(Round(number=1, clients=np.array([0, 3]), values={}))
    2.0
    """

    number: int
    clients: Ids
    values: Mapping[str, float]
    params: Parameters | None = None
    update: Vector | None = None


@dataclass(frozen=True)
class Metric:
    """The definition of a metric: its name, unit and meaning, and the runs that report it.

    Attributes
    ----------
    name : the snake_case name, used as the column name.
    unit : "1" for a dimensionless number. "norm" and "norm^2" are lengths in parameter space.
    meaning : the description in the metrics reference.
    better : "higher", "lower", or None if neither is better.
    when : the features that a run must use to report the metric, such as a virtual clock. The constant `FACTS` lists
        the names of all features.
    column : whether the metric is a column of rounds.csv.
    tagged : whether the metric has several values per round. Each value's name then has a suffix after a dot, as in
        `probe_variance.fedvarp`.
    reproducible : False if two runs of the same scenario may give different values, as for wall-clock times.
    signed : whether values may be negative.
    most : the upper bound of the values.
    title : the display name. The default is `name` with spaces for underscores.
    of : a function that computes the value from the state after a round (a `Round` object). It is None if the engine
        or the strategy reports the value.
    shown_in : the outputs that show the metric without being asked: the "progress" line, a run's results in the
        "terminal", a "table" in comparisons and reports, and a "chart" on the dashboard. By default, a custom metric
        is in the last three, and a built-in one is in the terminal if an evaluation reports it.
    model : the model that the metric scores, "global" or "personal". Tables and figures leave out the scores of a
        global model that is partly untrained.
    over_rounds : a run's number in a comparison: the "final" evaluations, the "mean" over the rounds, or the last
        value of a "cumulative" metric, which `--last` does not average.

    Examples
    --------
    >>> Metric("max_weight", "1", "largest parameter", of=lambda round: float(round.params.max())).name
    'max_weight'
    """

    name: str
    unit: str
    meaning: str
    better: MetricDirection | None = None
    when: Facts = ()
    column: bool = True
    tagged: bool = False
    reproducible: bool = True
    signed: bool = False
    most: float = inf
    title: str = ""
    of: Callable[[Round], float] | None = None
    _: KW_ONLY
    shown_in: Outputs | None = None
    model: EvaluatedModel | None = None
    over_rounds: Reduction = "final"

    @property
    def display_name(self) -> str:
        """The metric's name as shown in the terminal, reports, the dashboard and figures."""
        if self.title:
            return self.title
        label = self.name.replace("_", " ")
        return f"{label.removesuffix(' s')} time (s)" if self.unit == "s" else label

    @property
    def is_count(self) -> bool:
        """Whether the metric's values are counts, which are written without a decimal point."""
        return self.unit in _COUNT_UNITS

    @property
    def is_summable_over_rounds(self) -> bool:
        """Whether it makes sense to sum the metric over rounds. This holds for bytes and for wall-clock times."""
        if self.over_rounds == "cumulative":
            return False
        return self.unit == "bytes" or (self.unit == "s" and not self.reproducible)


def define_multi_valued_metric(
    name: str,
    unit: str,
    meaning: str,
    better: MetricDirection | None = None,
    when: Facts = (),
    **options: Any,
) -> Metric:
    """Define a metric that has several values per round, for example one value per strategy.

    Each value is reported under the metric's name plus a suffix, such as `probe_variance.fedvarp`.
    """
    return Metric(name, unit, meaning, better, when, column=False, tagged=True, **options)


def define_test_metric(metric: TaskMetric) -> Metric:
    """Define the metric `test_<name>`, which reports an evaluation metric, such as accuracy, on the test data."""
    return Metric(
        f"test_{metric.name}",
        metric.unit,
        metric.formatted_description,
        metric.better,
        ("task",),
        signed=metric.can_be_negative,
        most=metric.largest_possible_value,
        shown_in=HEADLINE if metric.name == "accuracy" else RESULT,
        model="global",
    )


@lru_cache(maxsize=64)
def _define_client_summary_metrics(
    name: str, unit: str, better: MetricDirection | None, signed: bool, most: float
) -> tuple[Metric, ...]:
    kinds: tuple[tuple[Fact, str, str, str], ...] = (
        ("own", "client", "the global model", "{} of the clients"),
        ("personal", "personal", "the personal model (after any fine-tuning)", "personal {}"),
        ("last_seen", "last_seen", "the most recent locally trained model", "last-seen {}"),
    )
    statistics = []
    subgroups = []
    for fact, prefix, model, title_format in kinds:
        base_name = f"{prefix}_{name}"
        text = f"{name} of {model} on {OWN_EXAMPLES}"
        title = title_format.format(name.replace("_", " "))
        define = partial(Metric, unit=unit, better=better, when=(fact,), signed=signed, most=most)
        define = partial(define, shown_in=DETAIL, model="global" if fact == "own" else "personal")
        for key, statistic in CLIENT_STATISTICS.items():
            label = title if key == "mean" and fact != "own" else f"{title}, {STATISTIC_LABELS.get(key, key)}"
            outputs = RESULT if key in ("mean", "worst_decile") else DETAIL
            metric = define(f"{base_name}_{key}", meaning=f"{text}: {statistic}", title=label, shown_in=outputs)
            statistics.append(replace(metric, better="lower", signed=False) if key == "sd" else metric)
        when: Facts = ("deciles",) if fact == "own" else (fact, "deciles")
        for k in range(1, 11):
            label = f"{title}, {_TENTH_LABELS.get(k, f'tenth {k} by presence')}"
            meaning = f"{text}: {_BY_DECILE.format(k)}"
            subgroups.append(define(f"{base_name}_p{k}", meaning=meaning, when=when, title=label))
        for key in GROUPS_BY_MODEL_KIND[prefix]:
            when = (fact, "held_out") if key == "held_out" else (fact,)
            meaning = f"{text}: mean over the clients that {CLIENT_GROUPS[key]}"
            label = f"{title}, {key.replace('_', ' ')}"
            outputs = RESULT if key == "held_out" else DETAIL
            subgroups.append(define(f"{base_name}_{key}", meaning=meaning, when=when, title=label, shown_in=outputs))
        if fact != "own":
            meaning = f"{text}: mean over the clients that last took part 0, 1, 2-3, 4-7, ... rounds ago (the tag)"
            subgroups.append(
                define(f"{base_name}_absent", meaning=meaning, column=False, tagged=True, title=f"{title}, absent")
            )
    return (*statistics, *subgroups)


def define_per_client_metrics(metric: TaskMetric) -> tuple[Metric, ...]:
    """Define the metrics that summarize a per-client score, such as accuracy, with statistics such as the mean.

    Each statistic is defined three times: for the global model, for the clients' personal models, and for the models
    that the clients last trained.
    """
    return _define_client_summary_metrics(
        metric.name, metric.unit, metric.better, metric.can_be_negative, metric.largest_possible_value
    )


def define_per_cluster_metrics(metric: TaskMetric) -> tuple[Metric, ...]:
    """Define the metrics of clustered federated learning, in which each group of clients has its own model.

    They report an evaluation metric, such as accuracy, separately for each group's model.
    """
    name = metric.name
    label = metric.name.replace("_", " ")
    client_meaning = f"{name} of each cluster's model on its clients' own examples: mean over clients"
    variants = (
        (f"cluster_{name}", f"{name} of each cluster's model on the test set", f"test {label} of each cluster's model"),
        (f"cluster_client_{name}", client_meaning, f"{label} of each cluster's clients"),
    )
    options: Any = {"signed": metric.can_be_negative, "most": metric.largest_possible_value}
    options |= {"shown_in": DETAIL, "model": "global"}
    return tuple(
        define_multi_valued_metric(metric_name, metric.unit, text, metric.better, CLUSTERS, **options, title=title)
        for metric_name, text, title in variants
    )


def define_timing_metric(name: str, meaning: str, **options: Any) -> Metric:
    """Define a metric that measures wall-clock time in seconds."""
    return Metric(name, "s", meaning, reproducible=False, **options)
