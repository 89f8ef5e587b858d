"""Masks train with PyTorch's shapes, and move with their images."""

import numpy as np
import pytest
import torch
from torch.nn import functional

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.kernels.data_loading import create_example_source, load_client_examples
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict
from tests.task.helpers import IMAGES, build, find_refusal, make_scenario, train

LABELS = IMAGES.argmax(1)
BINARY = (IMAGES[:, :1] > 0).astype("f")
VOLUMES = IMAGES.reshape(30, 3, 2, 8, 8)
LAST = np.moveaxis(IMAGES, 1, -1)
TURNED = {"kind": "rotation", "angles": [90, 180]}


def pixel_loss(output, y):
    return functional.cross_entropy(output, y, reduction="none").mean((1, 2))


def with_border(y):
    return np.where(np.arange(8)[:, None] < 3, y, 255)


LEARNABLE = {
    "labels": (IMAGES, LABELS, {}),
    "labels with a channel axis": (IMAGES, LABELS[:, None], {"task__loss": "dice"}),
    "two classes": (IMAGES, BINARY[:, 0], {"model__channels": 2}),
    "volumes": (VOLUMES, VOLUMES.argmax(1), {"client__augment": ["flip"], "client__lane": 2}),
    "ignored binary": (IMAGES, with_border(BINARY), {"task__ignore_index": 255, "model__channels": 1}),
    "ignored channels": (IMAGES, with_border(IMAGES > 0), {"task__ignore_index": 255}),
    "custom loss": (IMAGES, with_border(LABELS), {"task__loss": pixel_loss, "task__ignore_index": 255}),
    "binary dice": (IMAGES, IMAGES > 0, {"task__loss": "dice", "client__lr": 10.0}),
    "crop": (IMAGES, BINARY, {"client__augment": ["crop"]}),
    "rotation": (IMAGES, BINARY, {"data__partition": TURNED}),
    "layout": (LAST, LAST[..., :2] > 0, {"data__layout": "channels_last", "data__partition": TURNED}),
    "layout of a model with channels last": (LAST, LAST > 0, {"data__layout": "channels_last", "model__last": True}),
    "stated axis": (IMAGES, LABELS, {"model__channels": 8, "task__class_axis": 1}),
}


@pytest.mark.parametrize("name", LEARNABLE)
@pytest.mark.slow
def test_masks_are_learned(name, tmp_path):
    x, y, keys = LEARNABLE[name]
    assert train(tmp_path, x, y, **keys).final["test_accuracy"] > 0.9


def test_a_perfect_segmentation_scores_one(tmp_path):
    y = BINARY * (np.arange(8) < 2)
    names = ["f1", "f1_binary", "f1_macro", "dice", "iou"]
    final = train(tmp_path, 0.1 * IMAGES + 3 * y, y, task__metrics=names).final
    assert [final[f"test_{name}"] for name in names] == [1.0] * 5


@pytest.mark.parametrize("channels", [3, 8])
def test_classes_last_keep_their_loss_and_metrics(channels):
    keys = {"model__last": True, "model__channels": channels}
    if channels == 8:
        assert "task.class_axis" in find_refusal(IMAGES, LABELS, **keys)
        keys["task__class_axis"] = -1
    experiment = build(IMAGES, LABELS, **keys)
    assert experiment.task.loss.kind == "token_cross_entropy"
    assert experiment.task.metric_names == ("accuracy", "perplexity")


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize("x", [IMAGES, VOLUMES], ids=["images", "volumes"])
@pytest.mark.parametrize("derive", [lambda x: x[:, 0], lambda x: (x > 0) * 1, lambda x: np.moveaxis(x, 1, -1)])
def test_targets_move_with_their_images(derive, x, lazy):
    dataset = torch.utils.data.TensorDataset(torch.tensor(x), torch.tensor(derive(x)))
    data = from_dict(make_scenario(x, None, data__dataset=dataset, data__lazy=lazy, data__partition=TURNED)).load_data()
    np.testing.assert_array_equal(data.test.y, derive(data.test.x[:]))
    source = create_example_source(data, torch.device("cpu"))
    images, y = load_client_examples(source, 0, np.arange(8), 1, 0, TrainingImageAugmenter(("crop", "flip"), 0, 1))
    assert (images == 0).any()
    np.testing.assert_array_equal(y, derive(images.numpy()))


def test_a_crop_pads_with_ignored_pixels():
    data = build(VOLUMES, VOLUMES.argmax(1), client__augment=["crop"], data__normalise="channel").data
    source = create_example_source(data, torch.device("cpu"))
    images, y = load_client_examples(source, 0, np.arange(8), 1, 0, TrainingImageAugmenter(("crop",), 0, 1))
    assert y[(images == source.normalized_black_pixel_value).all(1)].unique().tolist() == [-100]


def test_flat_masks_are_refused_if_the_images_move():
    assert "client.augment" in find_refusal(
        IMAGES, BINARY.reshape(60, -1), model__name="linear", client__augment=["flip"]
    )


@pytest.mark.parametrize(
    ("y", "keys", "pattern"),
    [
        (with_border(LABELS), {"model__channels": 3}, r"255.*task\.ignore_index.*task\.loss"),
        (BINARY * 255, {"model__channels": 1}, "divide them by 255"),
        (BINARY * 255, {"model__channels": 1, "task__loss": "dice"}, "255.*0 and 1"),
        (LABELS - 1, {"task__loss": "cross_entropy"}, r"-1.*task\.ignore_index"),
        (np.where(BINARY, 1, np.nan), {}, r"got nan in row 0.*task\.ignore_index"),
        (LABELS, {"task__class_axis": -1}, r"task\.class_axis"),
        (LABELS, {"task__loss": "dice", "model__channels": 1}, "up to 2"),
        (LABELS, {"task__loss": "token_cross_entropy"}, r"task\.loss: cross_entropy"),
        (BINARY, {"task": {"loss": "dice", "metrics": ["top_2"]}}, r"task\.metrics\.0"),
        (BINARY[..., ::2, ::2], {"client__augment": ["crop"]}, r"client\.augment"),
        (LAST > 0, {}, r"3, 8, 8.*8, 8, 3.*task\.loss"),
        (IMAGES, {"task__loss": "dice"}, r"task\.loss"),
        (LABELS, {"data__partition": {"kind": "dirichlet", "alpha": 1}}, r"data\.partition.*masks"),
    ],
)
def test_refusals_name_the_cause(y, keys, pattern):
    with pytest.raises(ScenarioError, match=pattern):
        build(IMAGES, y, **keys)


def flattened(axis: int = 2):
    return torch.nn.Sequential(torch.nn.Conv2d(3, 3, 1), torch.nn.Flatten(axis))


@pytest.mark.parametrize("loss", [None, "dice"])
@pytest.mark.slow
def test_class_scores_may_have_flat_pixels(loss, tmp_path):
    flat, square = (
        train(tmp_path, IMAGES, LABELS, model={"name": flattened, "axis": axis}, task__loss=loss) for axis in (2, 3)
    )
    assert flat.final == square.final


@pytest.mark.parametrize("loss", [None, "dice", "cross_entropy", pixel_loss])
@pytest.mark.parametrize(("y", "value"), [(255 * BINARY[:, 0], "256"), (with_border(LABELS), "ignore_index: 255")])
@pytest.mark.slow
def test_doubtful_masks_are_refused_under_any_loss(loss, y, value):
    assert value in find_refusal(IMAGES, y, task__loss=loss)
