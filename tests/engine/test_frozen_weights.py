"""A run records the frozen weights that its module loads by itself, and does not continue with other ones."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.cli import main
from fedsim.core.run_files import METADATA_FILE
from fedsim.models.modules.building import build_parameter_layout
from fedsim.models.modules.frozen_weight_hash import compute_frozen_weights_sha256
from tests.engine.matrix import full_except

NET = """
import numpy as np
import torch
from torch import nn


class Net(nn.Module):
    def __init__(self, kind: str = "parameter"):
        super().__init__()
        base = torch.from_numpy(np.load("base.npy"))
        if kind == "buffer":
            self.register_buffer("base", base, persistent=False)
        else:
            self.base = nn.Parameter(base, requires_grad=False) if kind == "parameter" else base
        self.head = nn.Linear(8, 10)

    def forward(self, x):
        return self.head(x.flatten(1) @ self.base)
"""
SCENARIO = """
name: case
rounds: 2
data: {dataset: digits, clients: 4}
model: {name: ./net.py:Net}
client: {lr: 0.1, local_steps: 2, batch_size: 8}
checkpoint: {every: 2}
engine: {kind: serial}
"""


def write_base(seed: int) -> None:
    np.save("base.npy", np.random.default_rng(seed).standard_normal((64, 8), np.float32))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    Path("s.yaml").write_text(SCENARIO)
    write_base(0)


@pytest.mark.parametrize("kind", full_except(["parameter", "buffer", "attribute"], "buffer"))
@pytest.mark.slow
def test_resume_and_verify_detect_changed_frozen_weights(kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "s.yaml", "--out", "a", "--quiet", "--set", f"model.kind={kind}"]) == 0
    before = Path("a/summary.json").read_bytes()
    write_base(1)
    assert main(["resume", "a", "--rounds", "3"]) == 2
    assert "frozen weights" in capsys.readouterr().err
    assert Path("a/summary.json").read_bytes() == before
    assert main(["verify", "a"]) != 0
    assert "frozen weights" in "".join(capsys.readouterr())
    write_base(0)
    assert main(["resume", "a", "--rounds", "3"]) == 0


def test_frozen_weights_do_not_change_scenario_hash() -> None:
    one = fedsim.run("s.yaml", out="a").summary
    write_base(1)
    other = fedsim.run("s.yaml", out="b").summary
    assert one["scenario_hash"] == other["scenario_hash"]
    assert one["frozen_sha256"] != other["frozen_sha256"]


class Holder:
    def __init__(self, base: torch.Tensor) -> None:
        self.base, self.cycle = base, self


@pytest.mark.parametrize(
    "wrap",
    [
        lambda base: [base],
        lambda base: {"layers": [{object(): base}]},
        lambda base: base.numpy().T,
        lambda base: (nn.Sequential(nn.ParameterList([base])),),
        Holder,
    ],
    ids=["list", "nested", "numpy", "unregistered module", "user object"],
)
def test_the_hash_covers_weights_that_are_not_registered(wrap: Callable[[torch.Tensor], object]) -> None:
    def digest(value: float) -> str | None:
        module = nn.Linear(2, 2)
        vars(module)["base"] = wrap(torch.full((2, 3), value))
        return compute_frozen_weights_sha256(module, build_parameter_layout(module))

    assert digest(1.0) == digest(1.0) != digest(2.0)


def test_a_list_of_trainable_parameters_is_not_frozen() -> None:
    module = nn.LSTM(2, 2)  # It also keeps its parameters in a list.
    assert compute_frozen_weights_sha256(module, build_parameter_layout(module)) is None


@pytest.mark.parametrize("record", [None, {"sha256": "0" * 64, "built_with": "another processor"}])
@pytest.mark.slow
def test_run_from_older_release_or_other_machine_resumes(
    record: dict[str, str] | None, capsys: pytest.CaptureFixture[str]
) -> None:
    fedsim.run("s.yaml", out="a")
    note = json.loads(Path("a", METADATA_FILE).read_text())
    del note["frozen_weights"]
    Path("a", METADATA_FILE).write_text(json.dumps(note | ({"frozen_weights": record} if record else {})))
    assert main(["resume", "a", "--rounds", "3"]) == 0
    assert ("frozen weights" in "".join(capsys.readouterr())) == (record is not None)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_study_does_not_reuse_runs_with_other_frozen_weights(capsys: pytest.CaptureFixture[str]) -> None:
    command = ["compare", "s.yaml", "--strategies", "fedavg,mifa", "--seeds", "1", "--out", "study"]
    assert main(command) == 0
    summaries = {path: path.read_bytes() for path in Path("study").glob("*/summary.json")}
    assert len(summaries) >= 2
    assert main(command) == 0
    write_base(1)
    assert main(command) == 2
    assert "frozen weights" in capsys.readouterr().err
    assert all(path.read_bytes() == content for path, content in summaries.items())
