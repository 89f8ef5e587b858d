"""Plugins that keep hidden state between batches or clients."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from tests.strategies.cases import mark_full_except

FORWARD = "return self.two(torch.relu(self.one(x.flatten(1))))"
MODELS = {
    "a private count": (
        "self._step = 1 + getattr(self, '_step', 0)\n        return self.two(x.flatten(1) * self._step)",
        r"net.py:\d+\) changes self._step ",
    ),
    "a generator": (
        "return self.two(x.flatten(1) + float(DRAW.normal()))",
        r"net.py:\d+\) changes DRAW in net.py with every batch",
    ),
    "a running mean": (
        "self.mean = 0.9 * getattr(self, 'mean', 0.0) + 0.1 * x\n        return self.two((x - self.mean).flatten(1))",
        r"net.py:\d+\) changes self.mean with every batch",
    ),
    "a list of the file": (
        "SEEN.append(len(x))\n        return self.two(x.flatten(1) / len(SEEN))",
        r"net.py:\d+\) changes SEEN in net.py with every batch",
    ),
}
HEAD = "import numpy as np\n\nDRAW = np.random.default_rng(0)\nSEEN = []\n"


def replace_forward(project: Path, text: str) -> None:
    """Replace the forward pass of the project's model with other code."""
    net = (project / "net.py").read_text()
    assert FORWARD in net
    net = net.replace(FORWARD, text).replace("nn.Linear(hidden, num_classes)", "nn.Linear(5, num_classes)")
    (project / "net.py").write_text(HEAD + net)


@pytest.mark.parametrize("model", MODELS)
def test_model_with_hidden_state_is_rejected(project: Path, capsys: pytest.CaptureFixture[str], model: str) -> None:
    text, pattern = MODELS[model]
    replace_forward(project, text)
    assert main(["run", "s.yaml", "--out", "r", "--quiet"]) == 2
    message = capsys.readouterr().err
    assert re.search(pattern, message), message


def test_model_may_cache_the_last_batch(project: Path) -> None:
    replace_forward(project, "self.seen = nn.functional.dropout(x.flatten(1), 0.5)\n        return self.two(self.seen)")
    assert fedsim.run("s.yaml", out="r").status == "completed"


def test_loss_with_hidden_state_is_rejected(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (project / "loss.py").write_text(
        "from torch.nn.functional import cross_entropy\n\n\n"
        "class Sharper:\n"
        "    def __init__(self):\n        self.seen = 0\n\n"
        "    def __call__(self, output, y):\n        self.seen += 1\n"
        '        return cross_entropy(output * self.seen, y, reduction="none")\n'
    )
    assert main(["run", "s.yaml", "--set", "task.loss=./loss.py:Sharper", "--out", "r", "--quiet"]) == 2
    assert re.search(r"\./loss\.py:Sharper .*self\.seen", capsys.readouterr().err)


@pytest.mark.slow
def test_random_loss_is_reproducible_with_a_built_in_model(project: Path) -> None:
    (project / "loss.py").write_text(
        "import torch\nfrom torch.nn.functional import cross_entropy\n\n\n"
        "def noisy(output, y):\n"
        "    y = torch.where(torch.rand(len(y)) < 0.3, 0, y)\n"
        '    return cross_entropy(output, y, reduction="none")\n'
    )
    runs = [
        fedsim.run("s.yaml", model={"name": "linear"}, task={"loss": "./loss.py:noisy"}, engine=engine, out=name)
        for name, engine in (("one", {"kind": "serial"}), ("two", {"kind": "serial", "nodes": 3}))
    ]
    assert len({run.summary["params_sha256"] for run in runs}) == 1
    assert runs[0].final["test_loss"] == runs[1].final["test_loss"]


def test_a_loss_that_broadcasts_is_rejected_though_the_first_targets_are_equal(
    project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (project / "loss.py").write_text("def rows(output, y):\n    return ((output - y) ** 2).mean(dim=1)\n")
    data = (project / "data.py").read_text().replace('"y": y}', '"y": np.where(np.arange(300) < 290, 0.0, 0.5 + y)}')
    (project / "data.py").write_text(data)
    (project / "split.py").write_text(
        "def striped(labels, clients, seed, width=1):\n    return [k % clients for k in range(len(labels))]\n"
    )
    options = ["--set", "task.loss=./loss.py:rows", "--set", "model={name: linear-regression}"]
    assert main(["run", "s.yaml", *options, "--out", "r", "--quiet"]) == 2
    assert re.search(r"task\.loss: .*batch", capsys.readouterr().err)


WORK = """
import torch
from torch.nn.functional import cross_entropy

import helpers
from fedsim import LocalTrainingResult

TABLE = torch.zeros(2)


class Sgd:
    def train(self, module, batches, start, round, rng, state):
        scale = self.before(module)
        sgd = torch.optim.SGD(module.parameters(), lr=scale * batches.lr)
        for x, y in batches:
            sgd.zero_grad()
            cross_entropy(module(x), y).backward()
            sgd.step()
        return LocalTrainingResult(module)


class Counts(Sgd):
    def before(self, module):
        module.seen = getattr(module, "seen", 0) + 1
        return 1 / module.seen


class Hooks(Sgd):
    def before(self, module):
        module.register_forward_hook(lambda module, given, output: 0.5 * output)
        return 1.0


class Tensors(Sgd):
    def before(self, module):
        return 1 / float(TABLE.add_(1)[0])


class Elsewhere(Sgd):
    def before(self, module):
        helpers.SEEN.append(1)
        return 1 / len(helpers.SEEN)
"""


@pytest.mark.slow
@pytest.mark.parametrize("work", mark_full_except(["Counts", "Hooks"], "Hooks"))
@pytest.mark.usefixtures("quick_hosts")
def test_changes_to_the_module_do_not_reach_the_next_client(project: Path, work: str) -> None:
    (project / "work.py").write_text(WORK)
    runs = [
        fedsim.run("s.yaml", client={"work": f"./work.py:{work}", "lr": 0.1}, engine=engine, out=name)
        for name, engine in (
            ("one", {"kind": "serial"}),
            ("hosts", {"kind": "processes", "hosts": 2, "nodes": 2}),
        )
    ]
    assert len({run.summary["params_sha256"] for run in runs}) == 1


@pytest.mark.parametrize(("work", "pattern"), [("Tensors", "TABLE in work.py"), ("Elsewhere", "SEEN in helpers.py")])
def test_training_that_changes_module_variables_is_rejected(
    project: Path, capsys: pytest.CaptureFixture[str], work: str, pattern: str
) -> None:
    (project / "work.py").write_text(WORK)
    (project / "helpers.py").write_text((project / "helpers.py").read_text() + "\n\nSEEN = []\n")
    assert main(["run", "s.yaml", "--set", f"client.work=./work.py:{work}", "--out", "r", "--quiet"]) == 3
    assert f"changed {pattern};" in capsys.readouterr().err


@pytest.mark.slow
def test_recreated_functions_and_large_tables_are_not_hidden_state(project: Path) -> None:
    replace_forward(project, "self.norm = lambda v: v / 2\n        return self.two(self.norm(x.flatten(1)))")
    net = (project / "net.py").read_text().replace("SEEN = []", "WORDS = {str(k): k for k in range(50_000)}\nSEEN = []")
    (project / "net.py").write_text(net)
    assert fedsim.run("s.yaml", out="r").status == "completed"
