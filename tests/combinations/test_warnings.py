"""A run says when an option has no effect, when epsilon is no valid bound, and when clients count equally."""

import logging
import re

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import find_warnings, from_dict
from fedsim.strategies.flower.builtin import build_strategy
from tests.combinations.cases import write_data
from tests.combinations.features import plugin

BASE = {
    "name": "case",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 1, "lr": 0.2, "lr_decay": 0.9},
    "engine": {"kind": "serial"},
}
PRIVATE = BASE | {
    "strategy": {"name": "fedavg", "normalise": "population", "server_noise": 2.0, "dp_delta": 1e-3},
    "client": BASE["client"] | {"clip_update": 0.1},
    "participation": {"kind": "uniform", "size": 3},
}
UNEQUAL = BASE | {"data": BASE["data"] | {"partition": {"kind": "dirichlet", "alpha": 0.5}}}


def list_warned_keys(scenario):
    return [warning.key for warning in find_warnings(from_dict(scenario))]


@pytest.mark.parametrize(
    ("sections", "ignored"),
    [
        ({"uplink": {"codec": "topk", "k": 0.1}}, "of dtype tier audit"),
        ({"uplink": {"codec": "topk", "k": 0.1, "feedback": "ef14"}}, "audit"),
        ({"strategy": {"name": "fedavg", "correction": {"name": "mime-lite"}}}, "of dtype tier audit"),
        ({"strategy": "scaffold"}, "of"),
        ({"strategy": "mifa"}, ""),
        ({"strategy": "mifa", "client": {"lr": 0.1}}, ""),
        ({"strategy": "mifa", "rounds": 1}, "audit"),
        ({"strategy": "fedar"}, "audit"),
        ({"strategy": {"name": "fedstale", "beta": "per_client"}}, "audit"),
        ({"probe": {"every": 1}}, "audit"),
        ({"personal": "ditto"}, "of dtype audit"),
        ({"evaluate": {"clients": "all", "last_seen": True}}, "of dtype audit"),
    ],
)
def test_exactly_the_ignored_memory_options_are_reported(sections, ignored):
    memory = {"of": "update", "dtype": "int8", "tier": "disk", "audit": 2}
    assert list_warned_keys(BASE | sections | {"memory": memory}) == [f"memory.{key}" for key in ignored.split()]


@pytest.mark.slow
def test_a_private_run_with_batch_norm_is_accepted_after_the_advice_of_its_error(tmp_path):
    write_data(tmp_path)
    data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 6}
    scenario = PRIVATE | {"data": data, "model": {"name": plugin("nets.py:Normed")}}
    with pytest.raises(ScenarioError, match=r"model\.buffers") as error:
        build_experiment(from_dict(scenario))
    (mode,) = re.findall(r"model\.buffers: (\w+)", str(error.value))
    assert "dp_epsilon" in fedsim.run(scenario, model__buffers=mode, out=tmp_path / "run").final


@pytest.mark.parametrize("side", ["Client", "Server"])
def test_flowers_adaptive_clipping_lowers_a_bound_that_clips_every_update(side, tmp_path, monkeypatch):
    options = {"noise_multiplier": 0.0, "num_sampled_clients": 10, "initial_clipping_norm": 1e-3}
    strategy = {"name": "stock", "flower": f"DifferentialPrivacy{side}SideAdaptiveClipping", "options": options}
    scenario = BASE | {"strategy": strategy, "engine": {"kind": "serial", "nodes": 10}}
    assert list_warned_keys(scenario) == ["strategy.flower"]
    built = []
    monkeypatch.setattr(
        "fedsim.strategies.flower.builtin.build_strategy",
        lambda config: built.append(build_strategy(config)) or built[-1],
    )
    fedsim.run(scenario, out=tmp_path / "run")
    # If Flower corrects this, the warning can go.
    np.testing.assert_array_less(built[-1].clipping_norm, 1e-3)


@pytest.mark.parametrize(
    ("scenario", "key"),
    [
        (UNEQUAL, "strategy.weights"),
        (UNEQUAL | {"strategy": {"name": "ifca", "clusters": 2}}, "strategy.inner.weights"),
        (UNEQUAL | {"strategy": {"name": "fedavg", "weights": "uniform"}}, None),
        (UNEQUAL | {"strategy": "fedau"}, None),
        (BASE, None),
    ],
)
@pytest.mark.slow
def test_one_line_says_that_clients_of_different_sizes_count_equally(scenario, key, tmp_path, capsys):
    (tmp_path / "case.yaml").write_text(yaml.safe_dump(scenario | {"rounds": 1}))
    assert main(["run", str(tmp_path / "case.yaml"), "--out", str(tmp_path / "run")]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split(":")[0] for line in lines if "McMahan" in line] == ([key] if key else [])


@pytest.mark.parametrize(
    ("command", "keys", "count"),
    [
        (["compare", "--seeds", "1", "--strategies", "fedavg:weights=examples,fedprox,mifa"], {}, 1),
        (["compare", "--seeds", "1", "--strategies", "fedavg:weights=uniform"], {}, 0),
        pytest.param(["sweep"], {"sweep": {"seed": [1, 2]}}, 1, marks=[pytest.mark.full, pytest.mark.slow]),
        pytest.param(
            ["sweep"],
            {"sweep": {"strategy.weights": ["uniform", "examples"]}, "strategy": "fedavg"},
            0,
            marks=[pytest.mark.full, pytest.mark.slow],
        ),
    ],
)
@pytest.mark.slow
def test_a_study_says_once_that_clients_count_equally(command, keys, count, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("fedsim.study.comparison.compare.write_comparison_files", lambda _: None)
    (tmp_path / "case.yaml").write_text(yaml.safe_dump(UNEQUAL | keys | {"rounds": 1}))
    assert main([*command, str(tmp_path / "case.yaml"), "--parallel", "1", "--out", str(tmp_path / "study")]) == 0
    assert capsys.readouterr().err.count("McMahan") == count


def test_the_python_api_logs_that_clients_count_equally(tmp_path, caplog):
    with caplog.at_level(logging.INFO, "fedsim"):
        fedsim.run(UNEQUAL, rounds=1, out=tmp_path / "run")
    assert sum(message.startswith("strategy.weights") for message in caplog.messages) == 1
