"""What a scenario wants to reach or to know is something that its runs measure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any

from fedsim.core import Rule
from fedsim.metrics.registry import metric_of, no_goal, out_of_reach
from fedsim.participation import Participation
from fedsim.scenario.checks.triggers import Found, about


def _of_task(name: str) -> bool:
    found = metric_of(name)
    return found is not None and found.when == ("task",)


@about("stop.metric")
def stop_looks_at_a_metric(stop: Any, task: Any) -> Found:
    """The metric that ends a run is one that is recorded."""
    named = () if task is None else task.metrics or ()
    measured = {f"test_{metric.name}" for metric in named}
    why = no_goal(stop.metric)
    if why is not None:
        yield ("stop", "metric"), why
    elif named and _of_task(stop.metric) and stop.metric not in measured:
        yield ("stop", "metric"), f"{stop.metric} is not among task.metrics, so that it is never measured"
    else:
        goals: dict[tuple[str, ...], float] = {} if stop.target is None else {("target",): stop.target}
        goals |= {("worse_than", str(k), "1"): value for k, (_, value) in enumerate(stop.worse_than or ())}
        for place, value in goals.items():
            never = out_of_reach(stop.metric, value)
            if never is not None:
                yield ("stop", *place), never


@about("stop")
def stop_looks_at_what_is_measured(stop: Any, data: Any, strategy: Any, devices: Any) -> Found:
    """What ends a run is something that this run measures."""
    quadratic, gossip = data.dataset == "quadratic", strategy.name == "gossip"
    instead = None
    if stop.metric == "distance" and not quadratic:
        instead = "only quadratic has a known optimum; test_loss is measured"
    elif stop.metric is not None and "accuracy" in stop.metric and quadratic:
        instead = "quadratic has no labels; test_loss and distance are measured"
    elif stop.metric is not None and stop.metric.startswith("node_") and not gossip:
        instead = "only gossip has models of nodes; test_loss and test_accuracy are measured"
    if instead is not None:
        yield ("stop", "metric"), f"{stop.metric} is never measured in this run: {instead}"
    if stop.max_virtual_s is not None and devices is None:
        yield ("stop", "max_virtual_s"), "without `devices:` the virtual clock stands still, and never comes so far"


@about("probe")
def probe_takes_a_rule_apart(probe: Any, strategy: Any) -> Found:
    """The probe reads the coefficients of a rule of fedsim's own, with a server model."""
    if not isinstance(strategy, Rule):
        text = f"measures a server's update from its coefficients, and {strategy.name} has none; leave it out"
        yield ("probe",), text


@about("probe")
def probe_can_draw_again(probe: Any, participation: Any) -> Found:
    """A probe re-draws the cohort of a round; what is written down cannot be drawn again."""
    fixed = [part.kind for part in parts(participation) if part.kind in ("schedule", "trace")]
    if fixed:
        yield ("probe",), f"re-draws cohorts, and a {fixed[0]} is written down; use a random kind of participation"


@about("probe")
def probe_knows_who_comes(probe: Any, devices: Any) -> Found:
    """A probe draws from the process itself."""
    if devices is not None and (devices.deadline_s is not None or devices.invite > 1):
        text = "with devices.deadline_s or devices.invite the cohort's law is not the process's own; leave it out"
        yield ("probe",), text


def parts(config: Any) -> Iterator[Participation]:
    """Yield a process and those inside it."""
    if isinstance(config, Participation):
        yield config
    inner = config if isinstance(config, list | tuple) else vars(config).values() if is_dataclass(config) else ()
    for value in inner:
        yield from parts(value)
