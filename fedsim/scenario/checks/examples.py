"""Check that the dataset, the model and the data augmentation fit together."""

from __future__ import annotations

from functools import partial
from typing import Any

from fedsim.data.table import Table
from fedsim.scenario.checks.consistency import ask_config, check_float32_range
from fedsim.scenario.checks.goals import walk_processes
from fedsim.scenario.checks.triggers import Found, about

IMAGE_SIDES = {"digits": 8, "cifar": 32}
"""The side length of the images, for datasets in which it is fixed."""


@about("data.problems_in")
def check_data_files(data: Any, folder: str) -> Found:
    """Run the dataset's own checks, for example that its files exist."""
    yield from ask_config("data", data, folder)


@about("data.dataset=quadratic")
def check_quadratic_needs_point(data: Any, model: Any) -> Found:
    """Require the model `point` for the dataset `quadratic`."""
    if model.name != "point":
        yield ("model", "name"), f"the dataset quadratic requires the model point, got {model.name}"


@about("model.name=point")
def check_point_needs_quadratic(data: Any, model: Any) -> Found:
    """Require the dataset `quadratic` for the model `point`."""
    if data.dataset != "quadratic":
        yield ("model", "name"), f"the model point requires the dataset quadratic, got {data.dataset}"


@about("model.name=point")
def check_point_dimension(data: Any, model: Any) -> Found:
    """Check that the starting point has the same dimension as the centers."""
    wanted, given = len(data.centers[0]) if data.dataset == "quadratic" else None, len(model.starts[0])
    if wanted not in (None, given):
        yield ("model", "init"), f"has {given} numbers, but each center has {wanted}"


@about("data.dataset=quadratic")
def check_participation_labels(data: Any, participation: Any) -> Found:
    """Reject label-dependent participation for a dataset without labels."""
    laws = (getattr(getattr(part, "probabilities", None), "law", None) for part in walk_processes(participation))
    if "label_dirichlet" in laws:
        yield ("participation", "probabilities"), "label_dirichlet needs a dataset with labels, and quadratic has none"


@about("model.name=huggingface")
def check_pretrained_model(data: Any, model: Any, folder: str) -> Found:
    """Check the folder of a pretrained model, and that its head suits the columns of a table."""
    yield from ask_config("model", model, folder)
    if not isinstance(data, Table) or (model.head == "image_classification" and not data.text_columns):
        return
    if not data.text_columns:
        yield ("data", "text"), "is required for the model huggingface: name the column of text"
    elif model.head == "image_classification" or (model.head != "causal_lm" and data.text is None):
        wanted = "causal_lm" if data.label is None else "sequence_classification"
        yield (
            ("model", "head"),
            f"{model.head} cannot be trained on `data.{next(iter(data.text_columns))}`; use {wanted}",
        )
    elif model.head == "causal_lm" and data.label is not None:
        yield ("data", "label"), "causal_lm predicts the next token; remove `label`, or use sequence_classification"
    elif model.head != "causal_lm" and data.label is None:
        yield ("data", "label"), f"is required for {model.head}: name the column to predict"


@about("data.text", "data.prompt")
def check_text_has_tokenizer(data: Any, model: Any) -> Found:
    """Require a model with a tokenizer for a table of texts."""
    if isinstance(data, Table) and model.name != "huggingface":
        text = "has no tokenizer for the table's text; use the model huggingface, or tokenize in a custom dataset"
        yield ("model", "name"), f"{model.name} {text}"


@about("model.convolves")
def check_image_size(data: Any, model: Any) -> Found:
    """Require large enough images for a convolutional model. Datasets from files are checked when they are loaded."""
    smallest, side = model.smallest_side, IMAGE_SIDES.get(data.dataset)
    if data.dataset in ("synthetic", "quadratic"):
        yield ("model", "name"), f"{model.name} needs images, and {data.dataset} has none; use linear or mlp"
    elif side is not None and side < smallest:
        text = f"{model.name} as given needs images of at least {smallest}x{smallest}, {data.dataset} has {side}x{side}"
        yield ("model", "name"), text


@about("model.convolves", "data.normalise", "client.augment")
def check_channels_first(data: Any, model: Any, client: Any, folder: str) -> Found:
    """Reject images that appear to be channels-last, which would be read as thin images with many channels."""
    if hasattr(data, "image_problems_in"):
        yield from ask_config("data", data, folder, data.image_problems_in)


@about("data.scale_problems_in")
def check_feature_scale(data: Any, model: Any, folder: str) -> Found:
    """Reject unscaled features, such as pixels from 0 to 255, which give huge losses."""
    yield from ask_config("data", data, folder, partial(data.scale_problems_in, tokens=model.tokens or model.brought))


@about("data.divide_by", "data.centers", "model.init")
def check_data_fits_float32(data: Any, model: Any) -> Found:
    """Check that starting points, quadratic centers and `data.divide_by` are within the range of float32."""
    for name in ("divide_by", "centers"):
        yield from (
            (("data", *keys), message) for keys, message in check_float32_range(getattr(data, name, None), (name,))
        )
    yield from (
        (("model", *keys), message) for keys, message in check_float32_range(getattr(model, "init", None), ("init",))
    )


@about("data.normalise")
def check_normalization_channels(data: Any) -> Found:
    """Require one mean per channel, if the dataset's number of channels is known."""
    channels, mean = getattr(data, "channels", None), getattr(data.normalise, "mean", None)
    if channels is not None and mean is not None and len(mean) != channels:
        yield ("data", "normalise", "mean"), f"give one number per channel: expected {channels}, got {len(mean)}"


@about("client.augment")
def check_augmentation(data: Any, client: Any) -> Found:
    """Require images for augmentation. Datasets from files are checked when they are loaded."""
    if data.dataset in ("synthetic", "quadratic"):
        yield ("client", "augment"), f"needs images, and {data.dataset} has none; remove this key"


@about("strategy.initialisation=independent")
def check_independent_initialization(model: Any, strategy: Any) -> Found:
    """Reject independent initialization together with initial weights from a file."""
    if model.start_file is not None:
        text = "independent models cannot all start from `model.init.file`; write initialisation: common"
        yield ("strategy", "initialisation"), text
