"""Well-known methods are found under their usual names."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict
from fedsim.server.probe import list_strategies_probed_by_default

BASE: dict[str, Any] = {
    "name": "names",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "linear"},
    "client": {"local_steps": 3},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "engine": {"kind": "serial"},
}


def fedavg(server_lr: float, **optimizer: Any) -> dict[str, Any]:
    return {"strategy": {"name": "fedavg", "server_lr": server_lr, "server_optimizer": optimizer}}


@pytest.mark.parametrize(
    ("strategy", "long_form"),
    [
        ("fedprox", {"client": {"local_steps": 3, "proximal_mu": 0.01}}),
        ("fedadam", fedavg(0.01, kind="adam")),
        ("fedyogi", fedavg(0.01, kind="yogi")),
        ("fedavg_muon", fedavg(1.0, kind="muon", momentum=0.8, shrink=0.15)),
        ("fedadagrad", fedavg(0.1, kind="adagrad")),
        ({"name": "fedavgm", "server_optimizer": {"momentum": 0.5}}, fedavg(1.0, kind="momentum", momentum=0.5)),
    ],
)
@pytest.mark.slow
def test_shorthand_equals_its_long_form_bitwise(strategy: Any, long_form: dict[str, Any], tmp_path: Path) -> None:
    short, long, plain = (
        fedsim.run(BASE | changes, out=tmp_path / str(number)).summary["params_sha256"]
        for number, changes in enumerate(({"strategy": strategy}, long_form, {}))
    )
    assert short == long != plain


@pytest.mark.parametrize(("name", "flower"), [("fed_trimmed_avg", "FedTrimmedAvg"), ("FedMedian", "FedMedian")])
def test_flower_only_methods_suggest_the_stock_strategy(name: str, flower: str) -> None:
    with pytest.raises(ScenarioError, match=rf"strategy\.name: .*name: stock, flower: {flower}") as caught:
        from_dict(BASE | {"strategy": name})
    assert "did you mean" not in str(caught.value)
    from_dict(BASE | {"strategy": {"name": "stock", "flower": flower}})


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"strategy": {"name": "fedadam", "server_optimizer": {"kind": "yogi"}}}, "strategy.server_optimizer"),
        ({"strategy": {"name": "fedadam", "server_optimizer": None}}, "strategy.server_optimizer"),
        ({"strategy": "fedprox", "client": {"proximal_mu": 0.1}}, "client.proximal_mu"),
        ({"strategy": "fedprox", "client": {"work": "zeroth_order"}}, "strategy.name"),
    ],
)
def test_contradicting_options_are_rejected(changes: dict[str, Any], key: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        from_dict(BASE | changes)
    assert [problem.key for problem in caught.value.problems] == [key]


def test_the_default_probe_does_not_repeat_fedavg() -> None:
    assert not {"fedprox", "fedadam", "fedyogi", "fedadagrad", "fedavgm"} & set(list_strategies_probed_by_default({}))
