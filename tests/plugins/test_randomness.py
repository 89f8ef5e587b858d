"""Randomness in plugins: seeded draws are reproducible, and unseeded draws are rejected with their line."""

from __future__ import annotations

import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core import FedsimError
from fedsim.data.plugin import EXTENSION_POINT
from fedsim.models.modules import random_generators
from fedsim.plugins.dataset_hash import hash_examples
from fedsim.plugins.randomness import UnseededError, rejecting_unseeded_generators, seeding_global_generators
from fedsim.plugins.reference import PythonObjectInScenario

CODE = """
import random

import numpy as np
from torch import nn


def unseeded(input_shape, num_classes):
    np.random.default_rng().normal()
    return nn.Linear(input_shape[0], num_classes)


def drawn(seed):
    return {"x": np.random.normal(size=(60, 2)), "y": np.arange(60) % 2}


def from_nowhere():
    return {"x": np.random.default_rng().normal(size=(60, 2)), "y": np.arange(60) % 2}


class Some:
    def __init__(self, world):
        self.n = world.num_clients

    def cohort(self, round):
        return np.flatnonzero(np.random.random(self.n) < 0.5)


class Anybody(Some):
    def cohort(self, round):
        return [random.Random().randrange(self.n)]
"""
SCENARIO: dict[str, Any] = {
    "name": "chance",
    "rounds": 3,
    "data": {"dataset": "./mine.py:drawn", "clients": 6},
    "model": {"name": "linear"},
    "client": {"local_steps": 1},
    "participation": {"kind": "./mine.py:Some"},
}


@pytest.fixture
def scenario(tmp_path: Path) -> dict[str, Any]:
    (tmp_path / "mine.py").write_text(CODE)
    return SCENARIO | {"folder": str(tmp_path)}


def test_global_generators_are_seeded_and_restored(scenario: dict[str, Any], tmp_path: Path) -> None:
    before = random.getstate(), np.random.get_state()[1].tobytes()  # type: ignore[index]  # noqa: NPY002
    first = fedsim.run(scenario, out=tmp_path / "first")
    assert (random.getstate(), np.random.get_state()[1].tobytes()) == before  # type: ignore[index]  # noqa: NPY002
    np.random.seed(5)  # noqa: NPY002 - whatever the process has drawn before
    again = fedsim.run(scenario, out=tmp_path / "again")
    other = fedsim.run(scenario, seed=7, out=tmp_path / "other")
    for key in ("params_sha256", "schedule_hash"):
        assert first.summary[key] == again.summary[key] != other.summary[key]
    assert len(set(first.rounds.query("metric == 'cohort_size'")["value"])) > 1  # another draw in another round


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"model": {"name": "./mine.py:unseeded"}}, 9),
        ({"data": {"dataset": "./mine.py:from_nowhere", "clients": 6}}, 18),
        ({"participation": {"kind": "./mine.py:Anybody"}}, 31),
    ],
)
def test_unseeded_generator_is_rejected_with_its_line(
    changes: dict[str, Any], line: int, scenario: dict[str, Any], tmp_path: Path
) -> None:
    with pytest.raises(FedsimError, match=rf"mine\.py:{line}: UnseededError: .*seed"):
        fedsim.run(scenario | changes, out=tmp_path / "run")


class Noisy:
    """Items that are drawn."""

    def __len__(self) -> int:
        return 20

    def __getitem__(self, place: int) -> Any:
        return [np.random.normal(), random.random(), torch.rand(()).item()], place % 2  # noqa: NPY002


@pytest.mark.parametrize("given", [Noisy, Noisy()], ids=["class", "object"])
def test_random_dataset_items_depend_only_on_the_seed(given: Any) -> None:
    found = EXTENSION_POINT.resolve_config_class(PythonObjectInScenario(given), ".")(clients=2)
    first, again, other = (found.load(seed).x for seed in (1, 1, 2))
    np.testing.assert_array_equal(first, again)
    assert not np.isin(other, first).any()
    assert hash_examples(Noisy()) == hash_examples(Noisy())


UNSEEDED: tuple[Callable[[], Any], ...] = (
    lambda: random.Random(),
    lambda: random.Random(1).seed(),
    lambda: random.seed(),
    lambda: np.random.seed(),  # noqa: NPY002
    lambda: np.random.RandomState(),
    lambda: np.random.RandomState(seed=None),
    lambda seed=None: np.random.RandomState(seed),
    lambda key=None: np.random.Philox(key=key),
    lambda: np.random.default_rng(),
    lambda: np.random.SeedSequence(),
    lambda: np.random.Philox(),  # without a key
    lambda: torch.seed(),
    lambda: torch.random.seed(),
)


@pytest.mark.parametrize("ask", UNSEEDED)
def test_unseeded_generator_is_rejected_only_inside_the_guard(ask: Callable[[], Any]) -> None:
    with seeding_global_generators(1):  # which puts the global generators back
        with rejecting_unseeded_generators(), pytest.raises(UnseededError):
            ask()
        ask()


def test_seeded_generators_are_allowed() -> None:
    with seeding_global_generators(1), rejecting_unseeded_generators():
        random.seed(1)
        random.Random(1)
        np.random.default_rng(1)
        np.random.Philox(key=1)
        np.random.RandomState(0)
        seeds = [1, 2, 3]
        np.random.RandomState(seed=seeds[0] + 1)
        np.random.RandomState(*seeds[:1])
        np.random.RandomState(seeds.pop())
        assert seeds == [1, 2]


@pytest.mark.parametrize("block", [random_generators.restoring_generators, lambda: seeding_global_generators(1)])
def test_an_evaluation_in_another_thread_waits_for_the_generators(
    block: Callable[[], AbstractContextManager[None]],
) -> None:
    def drawn() -> float:
        with seeding_global_generators(2):
            return random.random()

    alone = drawn()
    with ThreadPoolExecutor(1) as other:
        with block():
            found = other.submit(drawn)
            with pytest.raises(TimeoutError):
                found.result(0.05)
        assert found.result() == alone
