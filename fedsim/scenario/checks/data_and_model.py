"""Check that the dataset, the model and the data augmentation of a scenario are compatible with each other."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.data.plugin import CustomData, get_builtin_data_option
from fedsim.data.table import Table
from fedsim.data.traits import DataConfig, read_data_traits
from fedsim.models.config import Model
from fedsim.models.initialization import count_client_models
from fedsim.models.mlp import DenseNetwork, Mlp
from fedsim.models.traits import read_model_traits
from fedsim.participation import Participation
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario.checks.consistency import check_float32_range, run_section_validation_method
from fedsim.scenario.checks.probe import iterate_nested_participation_configs
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.data_use import reading_data_for

if TYPE_CHECKING:
    from fedsim.models.huggingface import HuggingFace
    from fedsim.models.point import Point
    from fedsim.task import LearningTask

IMAGE_SIZES = {"digits": 8, "cifar": 32}
"""The width and height of the images in pixels, for the datasets in which they are fixed."""


@register_check("data.find_problems_in")
def check_data_files(data: DataConfig, task: LearningTask | None, folder: str) -> ProblemIterator:
    """Run the validation that a dataset config defines, for example that its files exist."""
    with reading_data_for(task):
        problems = list(run_section_validation_method("data", data, folder))
    yield from problems


@register_check("data.dataset=quadratic")
def require_point_model_for_quadratic_data(data: DataConfig, model: Model) -> ProblemIterator:
    """Require the model `point`, a plain parameter vector, for the synthetic dataset `quadratic`."""
    if model.name != "point":
        yield ("model", "name"), f"the dataset quadratic requires the model point, got {model.name}"


@register_check("data.dataset=quadratic")
def reject_batch_options_for_quadratic_data(client: LocalTrainingConfig) -> ProblemIterator:
    """Reject mini-batch options for the synthetic `quadratic` dataset, which has no examples.

    These options are mixed precision, gradient accumulation and activation checkpointing.
    """
    if client.memory_saving_option is not None:
        yield ("client", client.memory_saving_option), "does not apply to the dataset quadratic; remove this key"


@register_check("model.name=point")
def require_quadratic_data_for_point_model(data: DataConfig, model: Model) -> ProblemIterator:
    """Reject the model `point`, a plain parameter vector, with any dataset but the synthetic `quadratic`."""
    if data.dataset != "quadratic":
        yield ("model", "name"), f"the model point requires the dataset quadratic, got {data.dataset}"


@register_check("model.name=point")
def check_initial_vector_matches_quadratic(data: DataConfig, model: Point) -> ProblemIterator:
    """Check that the initial parameter vector has the right length for the synthetic `quadratic` dataset.

    In that dataset, each client minimizes a quadratic function, whose center must have the same length.
    """
    centers = read_data_traits(data).centers
    wanted = len(centers[0]) if data.dataset == "quadratic" and centers else None
    given = len(model.initial_parameter_vectors[0])
    if wanted not in (None, given):
        yield (
            ("model", "init"),
            f"has {given} numbers, but each center in data.centers has {wanted}; the lengths must match",
        )


@register_check("data.dataset=quadratic")
def check_participation_has_class_labels(data: DataConfig, participation: Participation) -> ProblemIterator:
    """Reject participation probabilities that depend on class labels if the dataset has no labels."""
    distributions = (
        getattr(getattr(part, "probabilities", None), "law", None)
        for part in iterate_nested_participation_configs(participation)
    )
    if "label_dirichlet" in distributions:
        yield ("participation", "probabilities"), "label_dirichlet needs a dataset with labels, and quadratic has none"


@register_check("model.name=huggingface")
def check_pretrained_model(data: DataConfig, model: HuggingFace, folder: str) -> ProblemIterator:
    """Check the folder of a pretrained Hugging Face model, and that its head matches the columns of the dataset."""
    yield from run_section_validation_method("model", model, folder)
    if not isinstance(data, Table) or (model.head == "image_classification" and not data.text_columns):
        return
    if not data.text_columns:
        yield ("data", "text"), "is required for the model huggingface: give the name of the text column"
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


@register_check("data.text", "data.prompt")
def check_text_has_tokenizer(data: DataConfig, model: Model) -> ProblemIterator:
    """Require a model with a tokenizer if the dataset is a table with a text column."""
    has_text = get_builtin_data_option(data, "text") or get_builtin_data_option(data, "prompt")
    if isinstance(data, Table | CustomData) and has_text and model.name != "huggingface":
        text = "has no tokenizer for the table's text; use the model huggingface, or tokenize in a custom dataset"
        yield ("model", "name"), f"{model.name} {text}"


@register_check("model.is_convolutional")
def check_image_size(data: DataConfig, model: Model) -> ProblemIterator:
    """Require large enough images for a convolutional model. Datasets from files are checked when they are loaded."""
    smallest = model.min_image_side
    side = IMAGE_SIZES.get(data.dataset)
    if data.dataset in ("synthetic", "quadratic"):
        yield ("model", "name"), f"{model.name} needs images, and {data.dataset} has none; use linear or mlp"
    elif side is not None and side < smallest:
        text = f"{model.name} with these options needs images of at least {smallest}x{smallest} pixels"
        yield ("model", "name"), f"{text}, but {data.dataset} has {side}x{side}"


@register_check("model.is_convolutional", "data.normalise", "client.augment")
def check_images_are_channels_first(
    data: DataConfig, model: Model, client: LocalTrainingConfig, folder: str
) -> ProblemIterator:
    """Reject images that appear to be channels-last, which would be read as thin images with many channels."""
    if check := read_data_traits(data).find_image_problems_in:
        yield from run_section_validation_method("data", data, folder, check)


@register_check("data.find_scale_problems_in")
def check_feature_scale(data: DataConfig, model: Model, task: LearningTask | None, folder: str) -> ProblemIterator:
    """Reject unscaled features, such as pixels from 0 to 255, which give huge losses."""
    if check := read_data_traits(data).find_scale_problems_in:
        tokens = model.takes_token_ids or model.is_custom_module
        with reading_data_for(task):
            problems = list(run_section_validation_method("data", data, folder, partial(check, tokens=tokens)))
        yield from problems


@register_check("data.divide_by", "data.centers", "model.init")
def check_data_fits_float32(data: DataConfig, model: Model) -> ProblemIterator:
    """Check that `model.init`, `data.centers` and `data.divide_by` are within the range of float32."""
    traits = read_data_traits(data)
    yield from check_float32_range(traits.divide_by, ("data", "divide_by"))
    yield from check_float32_range(traits.centers, ("data", "centers"))
    yield from check_float32_range(read_model_traits(model).init, ("model", "init"))


@register_check("data.ids")
def require_model_that_embeds_ids(data: DataConfig, model: Model) -> ProblemIterator:
    """Reject a built-in model that would take the numbers of IDs for measurements."""
    if get_builtin_data_option(data, "ids") and not isinstance(model, DenseNetwork | PluginConfig):
        advice = "use mlp, linear, linear-regression or a model of your own"
        yield ("model", "name"), f"{model.name} cannot embed the columns in `data.ids`; {advice}"


@register_check("model.embedding")
def require_ids_for_embedding(data: DataConfig, model: Model) -> ProblemIterator:
    """Reject the size of an embedding that `mlp` would not have."""
    if isinstance(model, Mlp) and not (get_builtin_data_option(data, "ids") and model.hidden):
        yield ("model", "embedding"), "applies only with a table's `data.ids` and a hidden layer; remove this key"


@register_check("data.normalise")
def check_normalization_channels(data: DataConfig) -> ProblemIterator:
    """Require one normalization mean per image channel, if the dataset's number of channels is known."""
    traits = read_data_traits(data)
    channels = traits.channels
    mean = getattr(traits.normalise, "mean", None)
    if channels is not None and mean is not None and len(mean) != channels:
        yield ("data", "normalise", "mean"), f"give one number per channel: expected {channels}, got {len(mean)}"


@register_check("client.augment")
def check_augmentation(data: DataConfig, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject data augmentation for datasets without images. Datasets from files are checked when they are loaded."""
    if data.dataset in ("synthetic", "quadratic"):
        yield ("client", "augment"), f"needs images, and {data.dataset} has none; remove this key"


@register_check("strategy.initialisation=independent")
def reject_per_client_init_with_weight_file(model: Model, strategy: Strategy, folder: str) -> ProblemIterator:
    """Reject independently initialized client models if the file of initial weights has only one model."""
    if model.initial_weights_source is not None and not count_client_models(model.initial_weights_source, folder):
        text = "independent models cannot all start from `model.init.file`; write initialisation: common"
        yield ("strategy", "initialisation"), text
