"""Random draws inside a custom `ClientData.rows()` depend only on the seed, the round, the client and the step."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.cli import main
from fedsim.clients.training import Trainer
from fedsim.core import Examples, LocalTrainingConfig
from fedsim.data.seeded_client_data import SeededClientData
from fedsim.models.mlp import Mlp
from tests.clients.fakes import COUNTS, collect, ragged

CLIENTS = np.flatnonzero(COUNTS)
NOISES = {
    "numpy": lambda shape: np.random.standard_normal(shape),  # noqa: NPY002
    "torch": lambda shape: torch.randn(shape).numpy(),
    "python": lambda shape: random.random(),
    "none": lambda shape: 0.0,
}
DATA = """
import numpy as np

from fedsim.core import Examples


class Noisy:
    num_clients, input_shape, num_classes, nbytes = 6, (3,), 2, 0
    num_examples = np.array([9, 4, 12, 7, 9, 20])

    def __init__(self):
        self.stream = np.random.default_rng(0)

    @property
    def test(self):
        return Examples(np.random.standard_normal((8, 3)).astype(np.float32), np.arange(8) % 2)

    def rows(self, clients, positions):
        y = positions % 2
        return Examples((y[..., None] + GENERATOR.standard_normal((*y.shape, 3))).astype(np.float32), y)

    def label_counts(self, clients=None):
        return np.ones((6 if clients is None else len(clients), 2), np.int64)
"""
SCENARIO = """
name: case
rounds: 4
data: {dataset: ./data.py:Noisy}
model: {name: mlp, hidden: [4]}
client: {lr: 0.1, local_epochs: 1, batch_size: 4}
checkpoint: {every: 2}
engine: {kind: serial, nodes: 2}
"""


class Noisy:
    def __init__(self, noise: str) -> None:
        self.base, self.noise = ragged((6,)), NOISES[noise]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.base, name)

    def rows(self, clients: Any, positions: Any) -> Examples:
        rows = self.base.rows(clients, positions)
        return Examples((rows.x + self.noise(rows.x.shape)).astype(np.float32), rows.y)


def updates(data: Any, lane: int, round: int = 1, batch_size: int = 4) -> np.ndarray[Any, Any]:
    work = LocalTrainingConfig(batch_size=batch_size, lr=0.1, local_epochs=2, lane=lane)
    return collect(Trainer(Mlp(), work, data, seed=7), CLIENTS, round).deltas


@pytest.mark.parametrize("noise", ["numpy", "torch", "python"])
@pytest.mark.slow
def test_the_draws_do_not_depend_on_the_lane_or_on_earlier_draws(noise: str) -> None:
    data = SeededClientData(Noisy(noise), seed=1)  # type: ignore[arg-type]
    first = updates(data, 3)
    NOISES[noise]((2,))
    assert np.array_equal(updates(data, 3), first)
    np.testing.assert_allclose(updates(data, 1), first, atol=1e-6)
    # One batch holds all examples of a client, so only the noise differs between these rounds.
    assert not np.allclose(updates(data, 3, 1, batch_size=32), updates(data, 3, 2, batch_size=32))
    assert not np.allclose(updates(SeededClientData(Noisy(noise), seed=2), 3), first)  # type: ignore[arg-type]


@pytest.mark.parametrize("lane", [1, 3])
def test_data_without_draws_train_as_they_do_unwrapped(lane: int) -> None:
    assert np.array_equal(updates(SeededClientData(Noisy("none"), seed=1), lane), updates(Noisy("none"), lane))  # type: ignore[arg-type]


def test_outside_training_an_example_is_the_same_in_any_group() -> None:
    data = SeededClientData(Noisy("numpy"), seed=1)  # type: ignore[arg-type]
    group = data.rows(np.array([0, 1]), np.array([[0, 1], [2, 3]]))
    assert np.array_equal(data.rows(np.array([1]), np.array([[3]])).x[0, 0], group.x[1, 1])


def write(generator: str) -> None:
    Path("data.py").write_text(DATA.replace("GENERATOR", generator))
    Path("s.yaml").write_text(SCENARIO)


@pytest.mark.slow
def test_a_run_repeats_and_verifies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write("np.random")
    one, other = (fedsim.run("s.yaml", out=out) for out in "ab")
    assert (one.summary["params_sha256"], one.final) == (other.summary["params_sha256"], other.final)
    assert main(["verify", "a"]) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_processes_equal_the_serial_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write("np.random")
    hosts = fedsim.run("s.yaml", out="a", engine={"kind": "processes", "hosts": 2, "nodes": 2})
    assert hosts.summary["params_sha256"] == fedsim.run("s.yaml", out="b").summary["params_sha256"]


@pytest.mark.parametrize("generator", ["self.stream", "np.random.default_rng()"])
def test_a_generator_that_cannot_be_seeded_is_rejected(
    generator: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    write(generator)
    assert main(["run", "s.yaml", "--out", "a", "--quiet"]) == 2
    assert "data.dataset" in capsys.readouterr().err
