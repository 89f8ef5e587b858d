"""Overflowing numbers, unreachable targets and duplicate values are rejected with their key."""

from __future__ import annotations

import re
from typing import Any

import pytest

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build
from fedsim.scenario import expand, from_dict

BASE: dict[str, Any] = {
    "name": "x",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "linear"},
}


def refused(**sections: Any) -> list[str]:
    with pytest.raises(ScenarioError) as error:
        from_dict(BASE | sections)
    return [f"{problem.key}: {problem.message}" for problem in error.value.problems]


@pytest.mark.parametrize("value", [1e-50, 1e39])
@pytest.mark.parametrize("key", ["lr", "weight_decay", "proximal_mu"])
def test_rates_that_float32_cannot_hold_are_rejected(key: str, value: float) -> None:
    (line,) = refused(client={key: value})
    assert (
        line == f"client.{key}: must be within the range of float32 (magnitudes from 1.4e-45 to 3.4e+38), got {value:g}"
    )


def test_rates_of_strategies_are_looked_at_wherever_they_stand() -> None:
    adam = {"name": "fedavg", "server_optimizer": {"kind": "adam", "tau": 1e-60}}
    assert refused(strategy=adam)[0].startswith("strategy.server_optimizer.tau: must be within the range of float32")
    assert refused(compare=[{"name": "mifa"}, {"name": "fedavg", "server_lr": 1e40}])[0].startswith(
        "compare.1.server_lr: must be within the range of float32"
    )


def test_a_rate_that_grows_beyond_float32_is_rejected_with_its_decay() -> None:
    (line,) = refused(client={"lr": 0.1, "lr_decay": 10.0}, rounds=1000)
    assert re.match(r"client\.lr_decay: .*3\.4e\+38", line)
    from_dict(BASE | {"client": {"lr": 0.1, "lr_decay": 10.0}})


@pytest.mark.parametrize("lr", [0, 1e-45, 3.4e38])
def test_rates_at_the_edge_of_float32_are_taken(lr: float) -> None:
    assert from_dict(BASE | {"client": {"lr": lr}}).client.lr == lr


def test_as_many_may_be_invited_as_there_are() -> None:
    everybody = {"data": {"dataset": "digits", "clients": 55}, "participation": {"kind": "uniform", "size": 50}}
    assert from_dict(BASE | everybody | {"devices": {"invite": 1.1}}).devices is not None


@pytest.mark.parametrize(
    ("stop", "message"),
    [
        ({"metric": "test_accuracy", "target": 90}, "stop.target: test_accuracy "),
        ({"metric": "test_loss", "target": -1}, "stop.target: test_loss is never below 0"),
        (
            {"metric": "test_accuracy", "worse_than": [[1, 0.1], [2, 90]]},
            "stop.worse_than.1.1: test_accuracy ",
        ),
        ({"metric": "distance", "target": 1}, "stop.metric: distance is never measured in this run"),
        ({"metric": "params_norm", "target": 1}, "stop.metric: params_norm "),
        ({"metric": "node_loss_mean", "patience": 1}, "stop.metric: node_loss_mean is never measured in this run"),
        ({"max_virtual_s": 10}, "stop.max_virtual_s: needs `devices:`"),
    ],
)
def test_goals_that_cannot_be_reached_are_rejected(stop: dict[str, Any], message: str) -> None:
    (line,) = refused(stop=stop)
    assert line.startswith(message)


@pytest.mark.parametrize(
    ("metric", "why"),
    [
        ("memory_drift", "test_loss, test_accuracy"),
        ("memory_drift", "`memory.audit`"),
        ("dp_epsilon", "`strategy.dp_delta`"),
        ("probe_variance.fedavg", "`probe`"),
        ("probe_variance.mimic", "the probe reports only this, "),
    ],
)
def test_what_only_a_whole_run_can_tell_is_no_goal_where_it_never_will(metric: str, why: str) -> None:
    probe = {"probe": {"every": 1}} if "mimic" in metric else {}
    scenario = from_dict(BASE | probe | {"stop": {"metric": metric, "target": 0.5}})
    with pytest.raises(ScenarioError) as error:
        build(scenario)
    assert f"stop.metric: {metric} " in str(error.value)
    assert why in str(error.value)
    if probe:
        build(from_dict(BASE | probe | {"stop": {"metric": "probe_variance.fedavg", "target": 0.5}}))


@pytest.mark.parametrize("values", [[1, 1, 2], [2, 1, 1.0], [[1], [1]], [{"a": 1}, {"a": 1}], ["x", "x"]])
def test_equal_values_on_an_axis_are_rejected(values: list[Any]) -> None:
    lines = refused(sweep={"seed": values})
    assert len(lines) == 1
    assert lines[0].endswith("is listed twice; remove the duplicate")


def test_one_and_true_are_two_values_of_an_axis() -> None:
    assert from_dict(BASE | {"sweep": {"seed": [1, True]}}).sweep == {"seed": (1, True)}


def test_a_section_of_a_sweep_that_says_the_same_in_other_words_is_rejected() -> None:
    averages = [{"name": "fedavg"}, {"name": "mifa"}, {"name": "fedavg", "server_lr": 1.0}]
    with pytest.raises(ScenarioError, match=r"sweep\.strategy\.2: .* is listed twice"):
        expand({**BASE, "sweep": {"seed": [1, 2], "strategy": averages, "client.lr": [0.1, 0.2, 0.3]}})
    assert len(expand({**BASE, "sweep": {"strategy": averages[:2], "seed": [1, 2]}})) == 4
