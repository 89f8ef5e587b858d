"""Random crops and flips: their distributions, and that they depend only on (seed, round, client, step, position)."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.data import Partitioned
from fedsim.data.reading.normalization import ChannelStatistics, normalize_data
from fedsim.models.linear import Linear
from tests.clients.fakes import COUNTS, collect, ragged, train

EVERYONE = np.arange(len(COUNTS))
SIDE = 12


def numbered(many: int) -> torch.Tensor:
    """Return images (1, 1, many, 1, 12, 12) whose pixels are numbered from 1."""
    return torch.arange(1.0, SIDE * SIDE + 1).view(1, 1, 1, 1, SIDE, SIDE).expand(1, 1, many, 1, -1, -1).contiguous()


def applied(names: tuple[str, ...], many: int = 4000, round: int = 1) -> torch.Tensor:
    positions = np.arange(many)[None, None]
    return TrainingImageAugmenter(names, 7, round).apply(numbered(many), np.array([3]), 0, positions)[0, 0, :, 0]


def test_crop_draws_all_81_offsets_uniformly_and_pads_with_black() -> None:
    original, counted = numbered(1)[0, 0, 0, 0], Counter[tuple[int, int]]()
    wide = torch.zeros(SIDE + 8, SIDE + 8)
    wide[4:-4, 4:-4] = original
    shifts = {(a, b): wide[a : a + SIDE, b : b + SIDE] for a in range(9) for b in range(9)}
    by_middle = {float(image[6, 6]): shift for shift, image in shifts.items()}
    for image in applied(("crop",)):
        shift = by_middle[float(image[6, 6])]
        assert torch.equal(image, shifts[shift])
        counted[shift] += 1
    expected = 4000 / 81
    assert len(counted) == 81
    chi2 = sum((count - expected) ** 2 / expected for count in counted.values())
    assert chi2 < 80 + 5 * np.sqrt(160)


def test_half_of_the_images_are_mirrored_left_to_right() -> None:
    original = numbered(1)[0, 0, 0, 0]
    mirrored = [torch.equal(image, original.flip(1)) for image in applied(("flip",))]
    assert all(m or torch.equal(image, original) for m, image in zip(mirrored, applied(("flip",)), strict=True))
    assert abs(sum(mirrored) - 2000) < 5 * np.sqrt(1000)


def test_augmentation_depends_on_round_step_client_and_position() -> None:
    def middles(round: int = 1, client: int = 3, first: int = 0, shift: int = 0) -> list[float]:
        positions = np.arange(shift, shift + 50)[None, None]
        out = TrainingImageAugmenter(("crop", "flip"), 7, round).apply(
            numbered(50), np.array([client]), first, positions
        )
        return [float(value) for value in out[0, 0, :, 0, 6, 6]]

    assert middles() == middles()
    assert middles()[10:] == middles(shift=10)[:40]
    others = [middles(round=2), middles(client=4), middles(first=1), middles(shift=50)]
    assert all(sum(a == b for a, b in zip(middles(), other, strict=True)) < 10 for other in others)


@pytest.mark.parametrize(("name", "border"), [("crop", -2.0), ("crop_mean", 0.0)])
def test_crop_pads_with_black_or_the_mean_color(name: str, border: float) -> None:
    black = torch.full((1, 1, 1), -2.0)
    found = TrainingImageAugmenter((name,), 7, 1).apply(
        numbered(20), np.array([3]), 0, np.arange(20)[None, None], black
    )
    assert found[found < 1].unique().tolist() == [border]


def test_black_padding_follows_the_standardization() -> None:
    x = np.zeros((6, 2, 5, 5), np.uint8)
    data = replace(ragged((2, 5, 5), np.array([6])), x=x)
    plain = train(Linear(), LocalTrainingConfig(lane=1, augment=("crop",)), data, np.array([0]))
    assert np.array_equal(plain.deltas, train(Linear(), LocalTrainingConfig(lane=1), data, np.array([0])).deltas)
    given = normalize_data(data, ChannelStatistics(mean=(0.5, 0.25), std=(0.5, 2.0)))
    cropped = train(Linear(), LocalTrainingConfig(lane=1, augment=("crop",)), given, np.array([0]))
    assert np.array_equal(cropped.deltas, train(Linear(), LocalTrainingConfig(lane=1), given, np.array([0])).deltas)


@pytest.mark.parametrize("normalise", [None, "channel"])
@pytest.mark.parametrize("amount", [{"local_epochs": 2}, {"local_steps": 4}])
@pytest.mark.slow
def test_augmented_batched_training_equals_sequential_training(amount: dict[str, int], normalise: Any) -> None:
    data: Partitioned = normalize_data(ragged((2, 6, 6)), normalise)
    work = LocalTrainingConfig(batch_size=4, lr=0.05, lane=1, augment=("crop", "flip"), **amount)
    alone = train(Linear(), work, data, EVERYONE)
    lanes = train(Linear(), replace(work, lane=5), data, EVERYONE)
    norms = np.linalg.norm(alone.deltas, axis=1)
    assert (np.linalg.norm(lanes.deltas - alone.deltas, axis=1) <= 1e-5 * norms).all()
    one = train(Linear(), work, data, EVERYONE[5:6])
    assert np.array_equal(one.deltas[0], alone.deltas[5])
    assert not np.array_equal(train(Linear(), replace(work, augment=()), data, EVERYONE).deltas, alone.deltas)
    assert not np.array_equal(train(Linear(), replace(work, augment=("flip",)), data, EVERYONE).deltas, alone.deltas)


def test_augmentation_does_not_depend_on_how_steps_are_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    data, work = ragged((2, 6, 6)), LocalTrainingConfig(batch_size=4, lane=5, augment=("crop", "flip"), local_epochs=2)
    for lane in (1, 5):
        monkeypatch.undo()
        whole = train(Linear(), replace(work, lane=lane), data, EVERYONE)
        monkeypatch.setattr("fedsim.clients.kernels.data_loading._GATHER_BYTES", 1)
        assert np.array_equal(whole.deltas, train(Linear(), replace(work, lane=lane), data, EVERYONE).deltas)


def test_augmentation_rejects_data_that_are_not_images() -> None:
    with pytest.raises(ScenarioError, match=r"client\.augment.*\(6,\)"):
        collect(Trainer(Linear(), LocalTrainingConfig(augment=("flip",)), ragged((6,)), seed=1), EVERYONE)
