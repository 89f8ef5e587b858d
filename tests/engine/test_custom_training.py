"""Custom local training by reference: the example, its reproducibility, its hash, and its errors."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ClientError, NonFiniteError, ScenarioError
from fedsim.engine.run.run import Run, resume
from fedsim.scenario import from_dict

EXAMPLE = Path(__file__).parents[2] / "examples" / "scaffold_by_hand"
TRACE = [0.81, 2.35615, 2.59727625, 2.80163859, 2.87871285]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(EXAMPLE, tmp_path / "example", ignore=shutil.ignore_patterns("__pycache__", "runs"))
    return tmp_path / "example"


def run(folder: Path, out: str, **options: Any) -> Run:
    return fedsim.run(folder / "scenario.yaml", out=folder / out, **options)


def series(done: Run, metric: str) -> list[float]:
    rounds = done.rounds
    found: list[float] = rounds[rounds["metric"] == metric]["value"].tolist()
    return found


def test_custom_scaffold_matches_hand_calculation(folder: Path) -> None:
    assert series(run(folder, "run"), "params_norm") == pytest.approx(TRACE, abs=1e-6)


def test_custom_scaffold_matches_builtin(folder: Path) -> None:
    built_in = run(folder, "in", client__work="sgd", strategy={"name": "scaffold"})
    assert series(run(folder, "by"), "params_norm") == pytest.approx(series(built_in, "params_norm"), abs=1e-6)


@pytest.mark.full
def test_custom_scaffold_reaches_optimum_where_fedavg_does_not(folder: Path) -> None:
    settings = {"rounds": 400, "participation": {"kind": "bernoulli", "probabilities": 0.5}, "evaluate__every": 400}
    assert run(folder, "run", **settings).final["distance"] < 1e-5
    fedavg = run(folder, "fedavg", **settings, client__work="sgd", strategy={"name": "fedavg"})
    assert fedavg.final["distance"] > 0.05


@pytest.mark.slow
def test_resume_is_identical_and_rejects_changed_file(folder: Path) -> None:
    whole = run(folder, "whole")
    run(folder, "half", rounds=2, checkpoint={"every": 2})
    half = resume(folder / "half", rounds=5)
    assert half.summary["params_sha256"] == whole.summary["params_sha256"]
    (folder / "scaffold.py").write_text((folder / "scaffold.py").read_text() + "# another\n")
    with pytest.raises(ScenarioError, match=r"client.work.*scaffold.py"):
        resume(folder / "half", rounds=6)


def test_two_hosts_equal_serial(folder: Path, two_hosts: dict[str, Any]) -> None:
    hosts = run(folder, "hosts", engine=two_hosts)
    assert hosts.summary["params_sha256"] == run(folder, "here").summary["params_sha256"]


def test_options_are_passed_to_custom_class(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(
        "import numpy as np\n"
        "from fedsim import LocalTrainingResult\n"
        "class Fixed:\n"
        "    def __init__(self, by: float = 1.0):\n"
        "        self.by = by\n"
        "    def train(self, module, batches, start, round, rng, state):\n"
        "        return LocalTrainingResult(np.full(len(start), self.by), {'by': self.by}, state)\n"
    )
    base = {
        "name": "x",
        "rounds": 2,
        "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
        "model": {"name": "point", "init": [0.0]},
    }
    scenario = from_dict({**base, "client": {"work": {"name": "./work.py:Fixed", "by": 0.25}}}, folder=str(tmp_path))
    done = fedsim.run(scenario, out=tmp_path / "run")
    assert series(done, "params_norm") == [0.25, 0.5]
    assert series(done, "client.by") == [0.25, 0.25]
    with pytest.raises(ScenarioError, match=r"client.work.bye: .*'by'\?"):
        from_dict({**base, "client": {"work": {"name": "./work.py:Fixed", "bye": 1.0}}}, folder=str(tmp_path))


WRONG = {
    "no such name": ("./work.py:Fixt", "did you mean 'Fixed'?"),
    "no train": ("./work.py:Nothing", "Nothing"),
    "signature": ("./work.py:Short", "(module, batches, start, round, rng"),
    "no file": ("./wrk.py:Fixed", "did you mean 'work.py'?"),
}


@pytest.mark.parametrize(("reference", "text"), WRONG.values(), ids=WRONG)
def test_invalid_reference_is_rejected_with_line_and_column(tmp_path: Path, reference: str, text: str) -> None:
    (tmp_path / "work.py").write_text(
        "class Nothing: ...\n"
        "class Fixed:\n    def train(self, module, batches, start, round, rng, state): ...\n"
        "class Short:\n    def train(self, module): ...\n"
    )
    (tmp_path / "s.yaml").write_text(
        "name: x\nrounds: 1\ndata: {dataset: quadratic, centers: [[0.0]]}\n"
        f"model: {{name: point, init: [0.0]}}\nclient:\n  work: {reference}\n"
    )
    with pytest.raises(ScenarioError) as caught:
        fedsim.run(tmp_path / "s.yaml", out=tmp_path / "run")
    (line,) = str(caught.value).splitlines()
    assert line.startswith(f"{tmp_path / 's.yaml'}:6:9: client.work")
    assert text in line


def test_client_exception_stops_run_unless_clients_are_dropped(folder: Path) -> None:
    text = (folder / "scaffold.py").read_text()
    (folder / "scaffold.py").write_text(
        text.replace("        server =", "        assert round < 2, 'tired'\n        server =")
    )
    with pytest.raises(ClientError) as caught:
        run(folder, "run")
    (line,) = str(caught.value).splitlines()
    number = next(k for k, row in enumerate((folder / "scaffold.py").read_text().splitlines(), 1) if "tired" in row)
    assert f"scaffold.py:{number}: AssertionError: tired" in line
    done = run(folder, "dropped", on_client_error="drop")
    assert series(done, "num_crashed") == [0, 1, 2, 1, 2]
    assert np.isfinite(done.final["distance"])


def test_non_finite_update_stops_run(folder: Path) -> None:
    before, after = "return LocalTrainingResult(delta,", "return LocalTrainingResult(delta * float('nan'),"
    text = (folder / "scaffold.py").read_text()
    assert before in text
    (folder / "scaffold.py").write_text(text.replace(before, after))
    with pytest.raises(NonFiniteError, match=r"^round 1, client 0.*scaffold.py:\d+: .*finite.*$"):
        run(folder, "run")


def test_batch_norm_error_on_single_example_suggests_drop_last(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(
        "from torch import nn\nfrom fedsim import LocalTrainingResult\n"
        "def net(input_shape, num_classes):\n"
        "    return nn.Sequential(nn.Flatten(), nn.Linear(64, num_classes), nn.BatchNorm1d(num_classes))\n"
        "class Looks:\n"
        "    def train(self, module, batches, start, round, rng, state):\n"
        "        for x, y in batches:\n"
        "            module(x)\n"
        "        return LocalTrainingResult(module)\n"
    )
    scenario = {
        "name": "one-left",
        "rounds": 1,
        "data": {"dataset": "digits", "clients": 2},
        "model": {"name": f"{tmp_path}/own.py:net"},
        "client": {"work": f"{tmp_path}/own.py:Looks", "batch_size": 359},  # of 719 examples
        "strategy": {"name": "fedavg"},
    }
    with pytest.raises(ClientError) as caught:
        fedsim.run(scenario, out=tmp_path / "run")
    assert "own.py:8: ValueError: Expected more than 1 value per channel" in str(caught.value)
    assert "`client.drop_last: true`" in str(caught.value)
    assert "on_client_error" not in str(caught.value)
    fedsim.run(scenario, out=tmp_path / "again", client__drop_last=True)


def test_correction_and_momentum_are_rejected_with_custom_training(folder: Path) -> None:
    with pytest.raises(ScenarioError, match=r"strategy: .* client\.work "):
        run(folder, "run", strategy={"name": "scaffold"})
    with pytest.raises(ScenarioError, match=r"client.momentum: .*client.work"):
        run(folder, "run", client__momentum=0.5)
