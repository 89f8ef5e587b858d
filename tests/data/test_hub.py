"""The dataset `hub`, with real Hugging Face tables behind a stand-in for the loader of flwr-datasets."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import datasets
import numpy as np
import pytest
from PIL import Image

from fedsim.core import ScenarioError
from fedsim.data.hub import Hub
from fedsim.data.partitions.natural import Natural


def table(**columns: Any) -> Any:
    """Return a split. The column `image` holds encoded images."""
    if "image" in columns:
        columns["image"] = [Image.fromarray(pixels) for pixels in columns["image"]]
    return datasets.Dataset.from_dict(columns)


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, Any]]:
    """A function that puts splits on the stand-in hub and returns what the reader was asked for."""

    def offer(**splits: Any) -> dict[str, Any]:
        asked: dict[str, Any] = {}

        class FederatedDataset:
            def __init__(self, **options: Any) -> None:
                asked.update(options)

            def load_split(self, name: str) -> Any:
                if name not in splits:
                    raise ValueError(f"The given split: '{name}' is not present")
                return splits[name]

        module = ModuleType("flwr_datasets")
        module.__spec__ = ModuleSpec("flwr_datasets", None)
        module.FederatedDataset = FederatedDataset  # type: ignore[attr-defined]
        monkeypatch.setitem(sys.modules, "flwr_datasets", module)
        return asked

    return offer


PICTURES = np.arange(8 * 4 * 5 * 3).reshape(8, 4, 5, 3).astype(np.uint8)
LABELS = np.arange(8) % 2


@pytest.mark.parametrize("lazy", [False, True])
def test_images_become_channels_first_and_are_scaled(hub: Callable[..., dict[str, Any]], lazy: bool) -> None:
    asked = hub(train=table(image=PICTURES, label=LABELS), test=table(image=PICTURES[:2], label=LABELS[:2]))
    data = Hub(path="somebody/pictures", clients=2, lazy=lazy).load(seed=1)
    assert asked == {"dataset": "somebody/pictures", "subset": None, "partitioners": {}, "shuffle": False}
    assert data.input_shape == (3, 4, 5)
    np.testing.assert_array_equal(data.test.x, np.moveaxis(PICTURES[:2], -1, 1).astype(np.float32) / np.float32(255))


@pytest.mark.parametrize("lazy", [False, True])
def test_plain_features_and_a_natural_partition(hub: Callable[..., dict[str, Any]], lazy: bool) -> None:
    hub(train=table(v=np.ones((8, 3)), kind=LABELS, who=["b", "a"] * 4))
    config = Hub(path="x", features="v", labels="kind", test=None, partition=Natural(column="who"), test_fraction=0.25)
    data = replace(config, lazy=lazy).load(seed=1)
    assert data.num_examples.tolist() == [3, 3]
    assert len(data.test) == 2
    assert data.label_counts().tolist() == [[0, 3], [3, 0]]


def test_a_missing_column_is_reported_with_the_available_ones(hub: Callable[..., dict[str, Any]]) -> None:
    hub(train=table(image=PICTURES, kind=LABELS))
    with pytest.raises(ScenarioError, match=r"data\.path: .*train.*label.*image, kind"):
        Hub(path="x", clients=2).load(seed=1)


def test_a_missing_split_is_reported(hub: Callable[..., dict[str, Any]]) -> None:
    hub(train=table(image=PICTURES, label=LABELS))
    with pytest.raises(ScenarioError, match=r"data\.path: x .*'test'"):
        Hub(path="x", clients=2).load(seed=1)


def test_without_the_extra_the_error_names_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.data.hub.find_spec", lambda name: None)
    with pytest.raises(ScenarioError, match=r"data\.dataset: .*flwr-datasets.*pip install"):
        Hub(path="x", clients=2).load(seed=1)


def test_clients_is_optional_only_for_the_natural_partition() -> None:
    assert [key for key, _ in Hub(path="x").find_problems()] == ["clients"]
    assert not list(Hub(path="x", partition=Natural()).find_problems())
