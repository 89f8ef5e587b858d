"""The Python API."""

from __future__ import annotations

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.api import read
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, to_mapping
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

TOY: dict[str, Any] = {
    "name": "toy",
    "seed": 4,
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.5},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "fedavg"},
}


def test_run_returns_metrics_as_tidy_frame(tmp_path: Path) -> None:
    run = fedsim.run(TOY, out=tmp_path / "run")
    assert run.status == "completed"
    assert run.folder == tmp_path / "run"
    assert run.final["test_loss"] == run.summary["final"]["test_loss"]
    frame = run.rounds
    assert {"run", "strategy", "seed", "round", "metric", "value"} <= set(frame.columns)
    assert set(frame["strategy"]) == {"fedavg"}
    assert set(frame["seed"]) == {4}
    losses = frame.query("metric == 'train_loss'")
    assert losses["round"].is_monotonic_increasing
    assert not frame.duplicated(["run", "round", "metric"]).any()


def test_keywords_override_dotted_keys(tmp_path: Path) -> None:
    run = fedsim.run(TOY, out=tmp_path / "run", seed=9, strategy__server_lr=0.5, participation__probabilities=1.0)
    text = (run.folder / "scenario.yaml").read_text()
    assert "server_lr: 0.5" in text
    assert run.summary["seed"] == 9


def test_strategy_keyword_replaces_whole_section(tmp_path: Path) -> None:
    run = fedsim.run(TOY, out=tmp_path / "run", strategy={"name": "fedstale", "beta": 0.25})
    assert run.summary["strategy"] == "fedstale"


class Level(Enum):
    """An enum, whose value is used as the override."""

    FULL = 1.0


@pytest.mark.parametrize(
    ("key", "value", "plain"),
    [
        ("rounds", np.int64(2), 2),
        ("client__lr", np.float32(0.25), 0.25),
        ("participation__probabilities", np.array([0.5, 0.5, 1.0]), (0.5, 0.5, 1.0)),
        ("participation__probabilities", Level.FULL, 1.0),
        ("model__init", (np.float64(1.0),), (1.0,)),
        ("folder", Path("/tmp"), "/tmp"),
        ("name", "\N{GRINNING FACE} {[#: \x85\x00", "\N{GRINNING FACE} {[#: \x85\x00"),
        ("name", np.str_("1e3"), "1e3"),
        ("strategy", FedStale(beta=0.25), FedStale(beta=0.25)),
        ("compare", [FedAvg(), {"name": "fedstale", "beta": np.float64(0.5)}], (FedAvg(), FedStale(beta=0.5))),
    ],
)
def test_overrides_accept_numpy_and_python_values(key: str, value: Any, plain: Any) -> None:
    found: Any = read(TOY, {key: value})
    for name in key.split("__"):
        found = getattr(found, name)
    assert found == plain
    assert from_dict(to_mapping(read(TOY, {key: value}))) == read(TOY, {key: value})


@pytest.mark.full
def test_overrides_apply_to_scenario_object_without_asserts() -> None:
    script = (
        "from fedsim.api import read\nfrom fedsim.scenario import from_dict\n"
        f"print(read(from_dict({TOY!r}), {{'rounds': 4}}).rounds)"
    )
    done = subprocess.run([sys.executable, "-O", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "4\n"


@pytest.mark.full  # With -O, Python has no cached bytecode for PyTorch.
def test_run_works_without_asserts(tmp_path: Path) -> None:
    script = (
        "import fedsim, sys\nfrom fedsim.scenario import from_dict\n"
        f"print(fedsim.run(from_dict({TOY!r}), out={str(tmp_path / 'run')!r}, rounds=4).summary['rounds'])"
    )
    done = subprocess.run([sys.executable, "-O", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "4\n"


def test_sweep_accepts_scenario_object(tmp_path: Path) -> None:
    scenario = from_dict(TOY | {"sweep": {"client.lr": [0.1, 0.2]}})
    found = fedsim.sweep(scenario, rounds=2, out=tmp_path / "all", parallel=1)
    assert [(point.values["client.lr"], point.scenario.rounds) for point in found.points] == [(0.1, 2), (0.2, 2)]


def test_invalid_override_of_scenario_object_is_rejected() -> None:
    with pytest.raises(ScenarioError, match="rounds: "):
        fedsim.run(from_dict(TOY), rounds=-4)


@pytest.mark.parametrize("value", [{1, 2}, b"fedavg", object(), dict])
def test_strategy_of_wrong_type_is_rejected(value: Any) -> None:
    with pytest.raises(ScenarioError, match=r"strategy\.name: "):
        fedsim.run(TOY, strategy=value)
    with pytest.raises(ScenarioError, match="strategy"):
        fedsim.compare(TOY, [value])


@pytest.mark.parametrize("strategies", [FedStale(beta=0.5), {"name": "fedstale", "beta": np.float32(0.5)}])
def test_compare_accepts_single_strategy(tmp_path: Path, strategies: Any) -> None:
    found = fedsim.compare(TOY, strategies, seeds=np.array([3]), out=tmp_path / "all", rounds=np.int32(2))
    assert (found.labels, found.seeds) == (["fedstale"], (3,))


@pytest.mark.parametrize("seeds", [1.5, "1,2", [0.5]])
def test_non_integer_seeds_are_rejected(seeds: Any) -> None:
    with pytest.raises(ScenarioError, match="--seeds: "):
        fedsim.compare(TOY, seeds=seeds)


def test_timeout_outside_main_thread_is_rejected() -> None:
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(fedsim.run, TOY, client__timeout_s=5.0, engine__kind="serial")
        with pytest.raises(ScenarioError, match=r"client\.timeout_s: .*thread"):
            run.result()


def test_probability_count_is_checked_against_loaded_data(tmp_path: Path) -> None:
    np.savez(tmp_path / "own.npz", x=np.ones((40, 2)), y=np.arange(40) % 2, client=np.arange(40) % 4)
    data = {"dataset": "npz", "path": "own.npz", "partition": {"kind": "natural", "column": "client"}}
    sections = {"data": data, "model": {"name": "linear"}, "strategy": {"name": "fedstale", "probabilities": [0.5]}}
    with pytest.raises(ScenarioError, match=r"probabilities.*\b1\b.*\b4\b"):
        fedsim.run(TOY | sections, folder=tmp_path, out=tmp_path / "run")


def test_load_returns_same_metrics_as_run(tmp_path: Path) -> None:
    runs = [fedsim.run(TOY, out=tmp_path / str(seed), seed=seed) for seed in (1, 2)]
    everything = fedsim.load(tmp_path)
    assert set(everything["run"]) == {run.id for run in runs}
    mine = everything[everything["run"] == runs[0].id].reset_index(drop=True)
    assert mine.equals(runs[0].rounds.reset_index(drop=True))


def test_every_problem_of_a_mapping_is_reported_at_once() -> None:
    with pytest.raises(ScenarioError) as caught:
        fedsim.run(TOY | {"rounds": 0, "sead": 1}, strategy__name="fedavrg")
    message = str(caught.value)
    assert len(message.splitlines()) == 3
    assert "did you mean 'seed'" in message
    assert "did you mean 'fedavg'" in message


def test_readme_example_prints_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    readme = Path("README.md").read_text()
    example = re.search(r"```python\n(.*?)```", readme, re.DOTALL)
    assert example is not None
    quickstart = Path("scenarios/quickstart.yaml").resolve()
    monkeypatch.chdir(tmp_path)
    (tmp_path / "scenarios").mkdir()
    (tmp_path / "scenarios" / "quickstart.yaml").symlink_to(quickstart)
    script = example.group(1)
    exec(script, {"__name__": "__main__"})
    expected = [line.partition("# ")[2] for line in script.splitlines() if line.lstrip().startswith("print(")]
    assert capsys.readouterr().out.splitlines() == expected


def test_run_ignores_the_sweep_without_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    swept = TOY | {"rounds": 1, "sweep": {"client.lr": [0.1, 0.2], "seed": [1, 2, 3]}}
    fedsim.run(swept, out=tmp_path / "run")
    assert "sweep" not in caplog.text
