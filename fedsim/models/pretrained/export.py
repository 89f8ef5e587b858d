"""Write a trained model in the formats of peft and transformers, so that it can be used without fedsim."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from safetensors.torch import save_file, save_model
from torch import nn

from fedsim.core import ScenarioError
from fedsim.core.model_input_fields import InputFields
from fedsim.models.config import Model
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.models.lora.factors import PEFT_ADAPTER_NAME, get_factor_name_suffix
from fedsim.models.lora.layers import iterate_adapted_layers, merge_adapters

Arrays = Mapping[str, npt.NDArray[Any]]
_PEFT_TASKS = {"sequence_classification": "SEQ_CLS", "causal_lm": "CAUSAL_LM"}
CLASSES_FILE = "classes.json"
BASE_CONFIG_FOLDER = "base_config"
"""A config.json in the adapter's own folder would make transformers take it for a whole model."""


@dataclass(frozen=True)
class DataDescription:
    """What an exported model must know about the run's data: the class of each output, and how texts were padded."""

    classes: Sequence[str] = ()
    fields: InputFields | None = None


def can_export_as_adapter(config: Model, module: nn.Module) -> bool:
    """Return whether a LoRA-trained model can be exported as a peft adapter without losing trained parameters."""
    if (
        isinstance(config, HuggingFace) and config.initial_weights_source is not None
    ):  # The base is not the one at `model.path`.
        return False
    # peft loads a trained layer into a copy, so a layer that is tied to it would keep its pretrained values.
    saved = tuple(f"{name}." for name in _find_fully_trained_layers(config, module))
    trained = (name for name, value in module.named_parameters(remove_duplicate=False) if value.requires_grad)
    return all(
        name.startswith(saved) or name.endswith((get_factor_name_suffix("A"), get_factor_name_suffix("B")))
        for name in trained
    )


def _find_fully_trained_layers(config: Model, module: nn.Module) -> set[str]:
    """Return the names of the layers, such as a classifier head, whose own weights train in a LoRA run."""
    lora = find_lora(config)
    assert lora is not None, "only a model with `lora` has an adapter"
    patterns = [*config.find_head_modules(module), *lora.train]
    return {
        name for name, _ in module.named_modules() if any(f".{name}".endswith(f".{pattern}") for pattern in patterns)
    }


def write_adapter(config: Model, module: nn.Module, trained: Arrays, data: DataDescription, folder: Path) -> None:
    """Export the trained LoRA adapter as the files that `peft.PeftModel.from_pretrained(base, folder)` loads.

    Parameters
    ----------
    config : the model config, which must have LoRA options.
    module : the PyTorch module built from `config`. It supplies the tensors that do not train, such as a frozen factor.
    trained : the trained tensors by name.
    folder : the existing folder into which the files are written.
    """
    layers = _find_fully_trained_layers(config, module)
    factors = tuple(f"{name}.lora_{factor}." for name, _ in iterate_adapted_layers(module) for factor in "AB")
    prefixes = (*factors, *(f"{name}." for name in layers))
    tensors = {
        f"base_model.model.{name.replace(f'.{PEFT_ADAPTER_NAME}.', '.') if name.startswith(factors) else name}": (
            torch.from_numpy(np.array(trained[name])) if name in trained else value.detach().cpu().clone()
        )
        for name, value in module.state_dict().items()
        if name.startswith(prefixes)
    }
    save_file(tensors, folder / "adapter_model.safetensors", metadata={"format": "pt"})
    settings = deepcopy(vars(module)["peft_config"][PEFT_ADAPTER_NAME])
    settings.modules_to_save = sorted(layers) or None
    settings.inference_mode = True
    for key in ("target_modules", "exclude_modules"):  # peft keeps sets, whose order differs between processes.
        setattr(settings, key, sorted(getattr(settings, key) or ()) or None)
    if isinstance(config, HuggingFace):
        snapshot = config.locate_files()
        settings.base_model_name_or_path = config.path if snapshot.commit else str(snapshot.folder)
        settings.revision = snapshot.commit
        settings.task_type = _PEFT_TASKS.get(config.head)
        _describe_model(config, module, data).save_pretrained(folder / BASE_CONFIG_FOLDER)
        _save_preprocessor(config, module, data, folder)
    _write_classes(data, folder)
    settings.save_pretrained(str(folder))


def write_merged_model(config: Model, module: nn.Module, trained: Arrays, data: DataDescription, folder: Path) -> None:
    """Export the whole trained model in float32, with any LoRA adapters merged into its weights.

    A Hugging Face model is written with `save_pretrained`, together with its tokenizer or image processor. Any other
    module is written as the file model.safetensors.

    Parameters
    ----------
    module : a newly built module of the model `config`. It is modified.
    trained : the trained tensors by name.
    folder : an existing folder.
    """
    module.float()  # In 16 bits, the small change of a weight would be rounded away.
    for name, value in module.state_dict().items():
        if name in trained:
            value.copy_(torch.from_numpy(np.array(trained[name])))
    if find_lora(config) is not None:
        merge_adapters(module)
    if isinstance(config, HuggingFace):
        _save_pretrained(config, module, data, folder)
    else:
        save_model(module, str(folder / "model.safetensors"))
    _write_classes(data, folder)


def _write_classes(data: DataDescription, folder: Path) -> None:
    if data.classes:
        (folder / CLASSES_FILE).write_text(json.dumps(list(data.classes), ensure_ascii=False, indent=1), "utf-8")


def _save_pretrained(config: HuggingFace, module: Any, data: DataDescription, folder: Path) -> None:
    from fedsim.models.pretrained.loading import silence_transformers

    module.config = _describe_model(config, module, data)
    if config.head == "causal_lm" and module.get_output_embeddings().weight is not module.get_input_embeddings().weight:
        module.config.tie_word_embeddings = False  # Merging an adapter into the head unties it.
    with silence_transformers():
        module.save_pretrained(folder)
    _save_preprocessor(config, module, data, folder)


def _describe_model(config: HuggingFace, module: Any, data: DataDescription) -> Any:
    """Return a copy of the module's transformers configuration for inference, with the names of its outputs."""
    settings = deepcopy(module.config)
    settings.architectures = [type(module).__name__]
    if hasattr(settings, "use_cache"):
        settings.use_cache = True
    if hasattr(settings, "use_mems_eval"):
        settings.use_mems_eval = False  # A pipeline cannot split a batch of XLNet's cached states.
    if config.head != "causal_lm" and len(data.classes) == settings.num_labels:
        settings.id2label = dict(enumerate(data.classes))
        settings.label2id = {name: number for number, name in enumerate(data.classes)}
    return settings


def _save_preprocessor(config: HuggingFace, module: Any, data: DataDescription, folder: Path) -> None:
    """Save the image processor, or the tokenizer set to pad a batch as the run did."""
    from fedsim.models.pretrained.loading import find_pad_id, load_image_processor, load_tokenizer

    try:
        preprocessor: Any = (load_image_processor if config.head == "image_classification" else load_tokenizer)(config)
    except ScenarioError:  # The data was already tokenized, and the model has no tokenizer.
        return
    if config.head != "image_classification":
        pad_id = find_pad_id(module.config) if config.head == "sequence_classification" else None
        # Padding with an ordinary token would make it special, and change how texts are split.
        if pad_id not in preprocessor.all_special_ids:
            pad_id = find_pad_id(module.config, preprocessor)
        if pad_id in preprocessor.all_special_ids:
            preprocessor.pad_token = preprocessor.convert_ids_to_tokens(pad_id)
    if config.head == "sequence_classification" and data.fields is not None:
        # Only the arguments with which a tokenizer was created are saved.
        preprocessor.padding_side = preprocessor.init_kwargs["padding_side"] = data.fields.padding_side
    preprocessor.save_pretrained(folder)
