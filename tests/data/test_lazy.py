"""Lazy datasets read only what they use, equal in-memory data, and key their random transforms."""

from __future__ import annotations

import logging
import random
import threading
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import ConcatDataset, Subset, TensorDataset

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.lazy import LazyData
from fedsim.data.partitions import get_catalog
from fedsim.plugins import dataset_cache
from fedsim.plugins.dataset_hash import hash_examples
from fedsim.scenario import from_dict, scenario_hash

READS: list[tuple[int, str]] = []
BASE = {
    "name": "lazy",
    "rounds": 2,
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"lr": 0.1, "local_epochs": 1, "batch_size": 4},
    "engine": {"kind": "serial", "nodes": 2},
}


class Pictures(torch.utils.data.Dataset[Any]):
    """Bytes (3, 6, 6) of four classes. With `noisy`, floats that depend on all three global generators."""

    def __init__(self, count: int, noisy: bool = False, broken: Any = None) -> None:
        self.targets, self.client = [k % 4 for k in range(count)], [f"site{k % 3}" for k in range(count)]
        self.noisy, self.broken = noisy, broken

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, k: int) -> Any:
        READS.append((k, threading.current_thread().name))
        if self.broken is not None and k == 5:
            return self.broken()
        x = np.random.default_rng(k).integers(0, 256, (3, 6, 6), np.uint8)
        return (x / 255 + torch.rand(1).item() + np.random.rand() + random.random() if self.noisy else x), k % 4  # noqa: NPY002


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    READS.clear()


def section(dataset: Any, **keys: Any) -> dict[str, Any]:
    return {"dataset": dataset, "clients": 3, "divide_by": 255, "lazy": True, **keys}


def loaded(data: dict[str, Any], **sections: Any) -> Any:
    return from_dict({**BASE, "data": data, **sections}, {}).load_data()


def trained(data: dict[str, Any], **sections: Any) -> tuple[str, Any]:
    run = fedsim.run({**BASE, "data": data, **sections}, out="run", overwrite=True)
    return run.summary["params_sha256"], run.final


def assert_same_examples(data: dict[str, Any], **sections: Any) -> None:
    lazy, eager = loaded(data, **sections), loaded({**data, "lazy": False}, **sections)
    assert isinstance(lazy, LazyData)
    assert lazy.test is not None
    assert not isinstance(lazy.test.x, np.ndarray)
    clients, positions = np.arange(eager.num_clients), np.tile(np.arange(40), (eager.num_clients, 1))
    for one, other in ((lazy.rows(clients, positions), eager.rows(clients, positions)), (lazy.test, eager.test)):
        np.testing.assert_array_equal(one.x[:], other.x, strict=True)
        np.testing.assert_array_equal(one.y, other.y, strict=True)


def test_one_step_reads_few_items() -> None:
    client = {"local_steps": 1, "batch_size": 4}
    trained(section((Pictures(2000, noisy=True), Pictures(10, noisy=True))), rounds=1, client=client)
    assert len(READS) < 120


@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"client": {"lr": 0.1, "local_steps": 3, "batch_size": 4, "lane": 1, "augment": ["crop", "flip"]}},
        {"evaluate": {"clients": "all"}},
    ],
    ids=["lanes", "augmented", "per-client"],
)
@pytest.mark.slow
def test_lazy_training_is_bitwise_identical_to_training_in_memory(sections: dict[str, Any]) -> None:
    normalise = {"mean": [0.4, 0.5, 0.6], "std": [0.2, 0.3, 0.4]}
    data = section(Pictures(70), normalise=normalise, partition={"kind": "quantity"}, test_per_client=0.3)
    assert trained(data, **sections) == trained({**data, "lazy": False}, **sections)


PARTITIONS: dict[str, dict[str, Any]] = {
    **{kind: {"alpha": 1.0} for kind in ("dirichlet", "label-shares", "two-tier")},
    **{kind: {"share": 0.5} for kind in ("fraction", "label-swap", "similarity")},
    "label-noise": {"share": 0.5, "rate": 0.5},
}


# These two read an attribute of the dataset. The next test and test_shifts.py cover them.
@pytest.mark.parametrize("kind", sorted(get_catalog().keys() - {"natural", "domains", "indices"}))
@pytest.mark.slow
def test_every_partition_equals_that_of_data_in_memory(kind: str) -> None:
    assert_same_examples(
        section(Pictures(240), clients=4, partition={"kind": kind, **PARTITIONS.get(kind.replace("_", "-"), {})})
    )


def test_the_natural_partition_uses_an_attribute() -> None:
    data = loaded(section(Pictures(30), clients=None, partition={"kind": "natural"}))
    assert [set(rows % 3) for rows in np.split(data.order, data.offsets[1:-1])] == [{0}, {1}, {2}]


def test_wrapped_datasets_and_one_dataset_per_client() -> None:
    joined: Any = ConcatDataset([Subset(Pictures(200), range(199, 0, -2)), Pictures(100)])
    loaded(section(joined))
    assert len(READS) < 40  # The targets come from the wrapped datasets.
    assert_same_examples(section(joined))
    assert_same_examples(section([(Pictures(9), Pictures(3)), (Pictures(12), Pictures(2))], clients=None))
    assert_same_examples(section(TensorDataset(torch.rand(30, 5), torch.rand(30)), divide_by=None))
    assert_same_examples(section(Pictures(40), layout="channels_last"))


def test_the_validation_set_stays_lazy() -> None:
    assert_same_examples(section(Pictures(60)), validation=0.25)


def test_targets_are_scanned_if_there_is_no_attribute() -> None:
    class Unlisted:
        def __len__(self) -> int:
            return 30

        def __getitem__(self, k: int) -> Any:
            return np.full(2, k / 7), "cat" if k % 3 else "dog"

    assert_same_examples(section(Unlisted(), divide_by=None))


def test_channel_statistics_are_those_of_the_training_set() -> None:
    data = section(Pictures(50), normalise="channel")
    lazy, eager = loaded(data), loaded({**data, "lazy": False})
    np.testing.assert_allclose([lazy.mean, lazy.std], [eager.mean, eager.std], rtol=1e-6)


@pytest.mark.slow
def test_hugging_face_datasets() -> None:
    images = [Image.fromarray(np.random.default_rng(k).integers(0, 256, (5, 6, 3), np.uint8)) for k in range(30)]
    table = datasets.Dataset.from_dict({"image": images, "label": [0, 1] * 15, "site": list("abc") * 10})
    assert_same_examples(section(table, clients=None, client="site"))
    assert_same_examples(section({"train": table, "test": table.select(range(4))}, features=["image"]))
    numbers = datasets.Dataset.from_dict({"a": range(30), "b": [0.1] * 30, "y": [0, 1] * 15})
    assert_same_examples(section(numbers, features=["a", "b"]))
    with pytest.raises(ScenarioError, match=r"data\.features: 'a'"):
        loaded(section(numbers))

    def transform(rows: dict[str, Any]) -> dict[str, Any]:
        return {"pixels": [torch.rand(2) for _ in rows["image"]]}

    data = loaded(section(table.with_transform(transform), features=["pixels"]))
    first, second = (
        data.batches(np.array([0]), np.zeros((1, 1, 1), int), np.ones((1, 1), int), round, 0).x for round in (1, 2)
    )
    assert first.shape == (1, 1, 2)
    assert not np.array_equal(first, second)


def test_random_transforms_are_keyed_by_seed_round_client_step_and_example() -> None:
    class Noise:
        targets = (0, 1) * 15

        def __len__(self) -> int:
            return 30

        def __getitem__(self, k: int) -> Any:
            return np.array([torch.rand(1).item(), np.random.rand(), random.random()]), k % 2  # noqa: NPY002

    data, other_seed = (loaded(section(Noise()), seed=seed) for seed in (1, 2))

    def read(data: Any = data, round: int = 1, client: int = 0, step: int = 0, example: int = 0) -> Any:
        return data.batches(np.array([client]), np.array([[[example]]]), np.ones((1, 1), int), round, step).x[0, 0]

    draws = np.array([read(), read(other_seed), read(round=2), read(client=1), read(step=1), read(example=1)])
    assert all(len(set(column)) == 6 for column in draws.T)
    together = data.batches(np.array([1, 0]), np.tile([1, 0], (2, 2, 1)), np.full((2, 2), 2), 1, 0).x
    np.testing.assert_array_equal(together[[1, 0, 1, 1], [1, 1, 3, 0]], draws[[0, 3, 4, 5]])
    np.testing.assert_array_equal(data.test.x[:][1], data.test.x[1])


@pytest.mark.parametrize(
    "keys", [{"client": BASE["client"] | {"kernel": "torch"}}, {"model": {"name": "mlp", "hidden": [600]}}]
)
def test_batches_are_prefetched_in_another_thread(keys: dict[str, Any]) -> None:
    trained(section(Pictures(60, noisy=True)), rounds=1, **keys)
    assert any(thread.startswith("fedsim-prefetch") for _, thread in READS)


def fail() -> None:
    raise OSError("no such file")


@pytest.mark.parametrize(
    ("broken", "cause"),
    [
        (fail, "test_lazy.py:.*no such file"),
        (lambda: (np.zeros((3, 2, 2)), 1), "shape"),
        (lambda: (np.full((3, 6, 6), np.nan), 1), "NaN"),
        (lambda: (np.zeros((3, 6, 6)), 3), "`targets`"),
        (lambda: np.zeros(3), "pair"),
    ],
)
@pytest.mark.slow
def test_a_bad_item_is_named_when_it_is_read(broken: Any, cause: str) -> None:
    with pytest.raises(ScenarioError, match=rf"data\.dataset: .*item 5 .*{cause}"):
        trained(section((Pictures(60, broken=broken), Pictures(4))))


def test_keys_that_do_not_fit_are_rejected() -> None:
    with pytest.raises(ScenarioError, match=r"data\.dataset: .*`lazy`"):
        loaded(section((np.zeros((9, 2)), np.arange(9) % 2)))
    with pytest.raises(ScenarioError, match=r"data\.divide_by"):
        loaded(section(Pictures(20), divide_by=None))


def test_a_parameter_named_lazy_belongs_to_the_users_code() -> None:
    received = []

    def named(lazy: bool = False) -> Any:
        received.append(lazy)
        return Pictures(20)

    def any_keys(**options: Any) -> Any:
        return named(**options)

    assert not any(isinstance(loaded(section(function)), LazyData) for function in (named, any_keys))
    assert received == [True, True]


def test_the_hash_ignores_lazy_false_and_covers_the_data() -> None:
    def hashed(data: dict[str, Any]) -> str:
        return scenario_hash(from_dict({**BASE, "data": data}, {}))

    eager = section(Pictures(20), lazy=False)
    assert hashed(eager) == hashed({key: value for key, value in eager.items() if key != "lazy"})
    assert hashed(section(Pictures(20))) == hashed(section(Pictures(20)))
    others = (eager, section(Pictures(20)), section(Pictures(21)), section(Pictures(20, noisy=True)))
    assert len(set(map(hashed, others))) == 4


def test_without_the_key_each_item_is_read_once() -> None:
    trained(section((Pictures(30), Pictures(5)), lazy=False))
    assert len(READS) == 35


def test_cached_items_have_the_same_hash() -> None:
    pair = Pictures(6), Pictures(3)
    assert hash_examples(pair) == hash_examples(pair) == "d89d20b2798d4a08"  # as computed by release 0.2
    assert len(READS) == 9


@pytest.mark.parametrize("noisy", [False, True])
def test_loading_much_data_warns_once(
    noisy: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    data = section([Pictures(20, noisy) for _ in range(3)], lazy=False)
    with caplog.at_level(logging.WARNING):
        loaded(data)
        assert not caplog.messages
        # One client's data are below the limit, and those of all clients are above it.
        monkeypatch.setattr(dataset_cache, "LARGE_BYTES", 30 * 108 * (8 if noisy else 1))
        loaded(data)
    assert ["data.lazy" in message for message in caplog.messages] == [True]


CODE = """
import random

import numpy as np
import torch

import fedsim


class Jittered(torch.utils.data.Dataset):
    targets = [k % 3 for k in range(90)]

    def __len__(self):
        return 90

    def __getitem__(self, k):
        return torch.randn(5) + np.random.rand() + random.random() + k % 3, k % 3


def load():
    return torch.utils.data.Subset(Jittered(), range(5, 90))


class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Dropout(0.2), torch.nn.Linear(5, 3))


class Work:
    def train(self, module, batches, start, round, rng, state):
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        for x, y in batches:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(module(x + torch.rand(5)), y).backward()
            optimizer.step()
        return fedsim.LocalTrainingResult(module)
"""
JITTERED = {"dataset": "./mine.py:load", "clients": 4, "lazy": True}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize(
    ("engine", "model"),
    [
        pytest.param("processes", "linear", marks=pytest.mark.full),
        ("processes", "./mine.py:Net"),
        pytest.param("ray", "linear", marks=[pytest.mark.ray, pytest.mark.full]),
        pytest.param("ray", "./mine.py:Net", marks=[pytest.mark.ray, pytest.mark.full]),
    ],
)
def test_other_engines_equal_the_serial_engine(engine: str, model: str, request: pytest.FixtureRequest) -> None:
    Path("mine.py").write_text(CODE)
    address = {"address": request.getfixturevalue("cluster")} if engine == "ray" else {}
    hosts = {"kind": engine, "hosts": 2, "nodes": 2, **address}
    assert trained(JITTERED, model={"name": model}, engine=hosts) == trained(JITTERED, model={"name": model})


@pytest.mark.parametrize("client", [BASE["client"], {"work": "./mine.py:Work", "local_epochs": 1, "batch_size": 4}])
@pytest.mark.slow
def test_a_resumed_run_equals_an_uninterrupted_one(client: Any) -> None:
    Path("mine.py").write_text(CODE)
    whole, _ = trained(JITTERED, rounds=4, client=client)
    trained(JITTERED, client=client)
    assert fedsim.resume("run", rounds=4).summary["params_sha256"] == whole
    assert main(["verify", "run"]) == 0


@pytest.mark.slow
def test_a_run_on_an_object_resumes_with_that_object() -> None:
    whole, _ = trained(section(Pictures(40, noisy=True)), rounds=4)
    trained(section(Pictures(40, noisy=True)))
    assert fedsim.resume("run", rounds=4, data=section(Pictures(40, noisy=True))).summary["params_sha256"] == whole


class Tuples:
    num_clients, num_classes, nbytes, input_shape = 2, 2, 0, (3,)
    num_examples = np.array([8, 8])
    test = np.eye(3), np.array([0, 1, 0])

    def rows(self, clients: Any, positions: Any) -> Any:
        return torch.ones(*positions.shape, 3, dtype=torch.float64), positions % 2

    def label_counts(self, clients: Any = None) -> Any:
        return np.full((2, 2), 4)


def test_client_data_may_return_tuples(monkeypatch: pytest.MonkeyPatch) -> None:
    assert np.isfinite(trained({"dataset": Tuples()})[1]["test_loss"])
    monkeypatch.setattr(Tuples, "rows", lambda *_: {"x": 1})
    with pytest.raises(ScenarioError, match=r"data\.dataset: .*rows\(\).*Examples"):
        trained({"dataset": Tuples()})
