"""Whether data, model and what clients do with examples are for each other."""

from __future__ import annotations

from functools import partial
from typing import Any

from fedsim.scenario.checks.consistency import asked, unfit
from fedsim.scenario.checks.goals import parts
from fedsim.scenario.checks.triggers import Found, about

IMAGE_SIDES = {"digits": 8, "cifar": 32}
"""Sides of the images of datasets that always have the same."""


@about("data.problems_in")
def data_files(data: Any, folder: str) -> Found:
    """The files a dataset names are there."""
    yield from asked("data", data, folder)


@about("data.dataset=quadratic")
def quadratic_needs_point(data: Any, model: Any) -> Found:
    """`dataset: quadratic` trains `model: point`."""
    if model.name != "point":
        yield ("model", "name"), f"dataset quadratic is for the model point, got {model.name}"


@about("model.name=point")
def point_needs_quadratic(data: Any, model: Any) -> Found:
    """`model: point` has no other data."""
    if data.dataset != "quadratic":
        yield ("model", "name"), f"the model point is for the dataset quadratic, got {data.dataset}"


@about("model.name=point")
def point_has_the_dimension(data: Any, model: Any) -> Found:
    """A starting point has as many numbers as a center."""
    wanted, given = len(data.centers[0]) if data.dataset == "quadratic" else None, len(model.starts[0])
    if wanted not in (None, given):
        yield ("model", "init"), f"has {given} numbers, but each center has {wanted}"


@about("data.dataset=quadratic")
def labels_for_the_law(data: Any, participation: Any) -> Found:
    """Participation that follows labels needs labels."""
    laws = (getattr(getattr(part, "probabilities", None), "law", None) for part in parts(participation))
    if "label_dirichlet" in laws:
        yield ("participation", "probabilities"), "label_dirichlet needs a dataset with labels, and quadratic has none"


@about("model.convolves")
def model_takes_the_examples(data: Any, model: Any) -> Found:
    """A convolutional model needs images, large enough; what only a file knows is checked when it is read."""
    smallest, side = model.smallest_side, IMAGE_SIDES.get(data.dataset)
    if data.dataset in ("synthetic", "quadratic"):
        yield ("model", "name"), f"{model.name} needs images, and {data.dataset} has none; use linear or mlp"
    elif side is not None and side < smallest:
        text = f"{model.name} as given needs images of at least {smallest}x{smallest}, {data.dataset} has {side}x{side}"
        yield ("model", "name"), text


@about("model.convolves", "data.normalise", "client.augment")
def images_have_their_channels_first(data: Any, model: Any, client: Any, folder: str) -> Found:
    """What looks like images with channels last would be taken for many channels of thin images."""
    if hasattr(data, "image_problems_in"):
        yield from asked("data", data, folder, data.image_problems_in)


@about("data.scale_problems_in")
def features_have_a_scale_to_learn_from(data: Any, model: Any, folder: str) -> Found:
    """Pixels up to 255 train at absurd losses."""
    yield from asked("data", data, folder, partial(data.scale_problems_in, tokens=model.tokens or model.brought))


@about("data.divide_by", "data.centers", "model.init")
def starts_and_data_fit_float32(data: Any, model: Any) -> Found:
    """Starting points, the centers of quadratic and what features are divided by are float32, too."""
    for name in ("divide_by", "centers"):
        yield from ((("data", *keys), message) for keys, message in unfit(getattr(data, name, None), (name,)))
    yield from ((("model", *keys), message) for keys, message in unfit(getattr(model, "init", None), ("init",)))


@about("data.normalise")
def normalise_gives_every_channel(data: Any) -> Found:
    """Statistics are given for each channel, where the dataset says how many there are."""
    channels, mean = getattr(data, "channels", None), getattr(data.normalise, "mean", None)
    if channels is not None and mean is not None and len(mean) != channels:
        yield ("data", "normalise", "mean"), f"give one number a channel: there are {channels}, got {len(mean)}"


@about("client.augment")
def augmented_examples_are_images(data: Any, client: Any) -> Found:
    """Only images are cropped and mirrored; what only a file knows is checked when it is read."""
    if data.dataset in ("synthetic", "quadratic"):
        yield ("client", "augment"), f"needs images, and {data.dataset} has none; leave it out"


@about("strategy.initialisation=independent")
def a_file_gives_one_start(model: Any, strategy: Any) -> Found:
    """Models that start independently cannot all start from one file."""
    if model.start_file is not None:
        text = "independent models cannot all start from `model.init.file`; write initialisation: common"
        yield ("strategy", "initialisation"), text
