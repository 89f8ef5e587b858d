"""Check that a run can measure what `stop:` and `probe:` need."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any

from fedsim.core import Rule
from fedsim.metrics.registry import check_rankable, check_target_range, get_metric_definition
from fedsim.participation import Participation
from fedsim.scenario.checks.triggers import Found, about


def _is_task_metric(name: str) -> bool:
    found = get_metric_definition(name)
    return found is not None and found.when == ("task",)


@about("stop.metric")
def check_stop_metric(stop: Any, task: Any) -> Found:
    """Check that the stopping metric is recorded and that its thresholds can be reached."""
    named = () if task is None else task.metrics or ()
    measured = {f"test_{metric.name}" for metric in named}
    why = check_rankable(stop.metric)
    if why is not None:
        yield ("stop", "metric"), why
    elif named and _is_task_metric(stop.metric) and stop.metric not in measured:
        yield ("stop", "metric"), f"{stop.metric} is not among task.metrics, so it is never measured"
    else:
        goals: dict[tuple[str, ...], float] = {} if stop.target is None else {("target",): stop.target}
        goals |= {("worse_than", str(k), "1"): value for k, (_, value) in enumerate(stop.worse_than or ())}
        for place, value in goals.items():
            never = check_target_range(stop.metric, value)
            if never is not None:
                yield ("stop", *place), never


@about("stop")
def check_stop_is_measured(stop: Any, data: Any, strategy: Any, devices: Any) -> Found:
    """Reject a stopping condition that this dataset, strategy or device setting never measures."""
    quadratic, gossip = data.dataset == "quadratic", strategy.name == "gossip"
    instead = None
    if stop.metric == "distance" and not quadratic:
        instead = "only quadratic has a known optimum; test_loss is measured"
    elif stop.metric is not None and "accuracy" in stop.metric and quadratic:
        instead = "quadratic has no labels; test_loss and distance are measured"
    elif stop.metric is not None and stop.metric.startswith("node_") and not gossip:
        instead = "only gossip has a model per node; test_loss and test_accuracy are measured"
    if instead is not None:
        yield ("stop", "metric"), f"{stop.metric} is never measured in this run: {instead}"
    if stop.max_virtual_s is not None and devices is None:
        yield ("stop", "max_virtual_s"), "needs `devices:`; without it, the virtual clock does not advance"


@about("probe")
def check_probe_has_rule(probe: Any, strategy: Any) -> Found:
    """Require a strategy with a server rule, whose coefficients the probe reads."""
    if not isinstance(strategy, Rule):
        text = f"needs a server with an aggregation rule, but {strategy.name} has none; remove this section"
        yield ("probe",), text


@about("probe")
def check_probe_participation(probe: Any, participation: Any) -> Found:
    """Require random participation, because the probe resamples the cohort of a round."""
    fixed = [part.kind for part in walk_processes(participation) if part.kind in ("schedule", "trace")]
    if fixed:
        yield (
            ("probe",),
            f"needs random participation, but kind: {fixed[0]} is fixed; use a random kind such as bernoulli",
        )


@about("probe")
def check_probe_devices(probe: Any, devices: Any) -> Found:
    """Reject device settings that change the cohort, because the probe samples only the participation process."""
    if devices is not None and (devices.deadline_s is not None or devices.invite > 1):
        text = "cannot be used with devices.deadline_s or devices.invite, which change the distribution of cohorts"
        yield ("probe",), text


def walk_processes(config: Any) -> Iterator[Participation]:
    """Yield a participation config and all participation configs nested in it."""
    if isinstance(config, Participation):
        yield config
    inner = config if isinstance(config, list | tuple) else vars(config).values() if is_dataclass(config) else ()
    for value in inner:
        yield from walk_processes(value)
