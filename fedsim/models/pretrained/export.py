"""Write a trained model in the formats of peft and transformers, so that it can be used without fedsim."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from safetensors.torch import save_file, save_model
from torch import nn

from fedsim.core import ScenarioError
from fedsim.models.config import Model
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.models.lora.factors import PEFT_ADAPTER_NAME, get_factor_name_suffix
from fedsim.models.lora.layers import iterate_adapted_layers, merge_adapters

Arrays = Mapping[str, npt.NDArray[Any]]
_PEFT_TASKS = {"sequence_classification": "SEQ_CLS", "causal_lm": "CAUSAL_LM"}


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


def write_adapter(config: Model, module: nn.Module, trained: Arrays, folder: Path) -> None:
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
    settings.modules_to_save, settings.inference_mode = sorted(layers) or None, True
    for key in ("target_modules", "exclude_modules"):  # peft keeps sets, whose order differs between processes.
        setattr(settings, key, sorted(getattr(settings, key) or ()) or None)
    if isinstance(config, HuggingFace):
        snapshot = config.locate_files()
        settings.base_model_name_or_path = config.path if snapshot.commit else str(snapshot.folder)
        settings.revision, settings.task_type = snapshot.commit, _PEFT_TASKS.get(config.head)
    settings.save_pretrained(str(folder))


def write_merged_model(config: Model, module: nn.Module, trained: Arrays, classes: Sequence[str], folder: Path) -> None:
    """Export the whole trained model in float32, with any LoRA adapters merged into its weights.

    A Hugging Face model is written with `save_pretrained`, together with its tokenizer or image processor. Any other
    module is written as the file model.safetensors.

    Parameters
    ----------
    module : a newly built module of the model `config`. It is modified.
    trained : the trained tensors by name.
    classes : the names of the classes, if they are known.
    folder : an existing folder.
    """
    module.float()  # In 16 bits, the small change of a weight would be rounded away.
    for name, value in module.state_dict().items():
        if name in trained:
            value.copy_(torch.from_numpy(np.array(trained[name])))
    if find_lora(config) is not None:
        merge_adapters(module)
    if isinstance(config, HuggingFace):
        _save_pretrained(config, module, classes, folder)
    else:
        save_model(module, str(folder / "model.safetensors"))


def _save_pretrained(config: HuggingFace, module: Any, classes: Sequence[str], folder: Path) -> None:
    from fedsim.models.pretrained.loading import load_image_processor, load_tokenizer, silence_transformers

    if hasattr(module.config, "use_cache"):
        module.config.use_cache = True
    if config.head == "causal_lm" and module.get_output_embeddings().weight is not module.get_input_embeddings().weight:
        module.config.tie_word_embeddings = False  # Merging an adapter into the head unties it.
    if config.head != "causal_lm" and len(classes) == module.config.num_labels:
        module.config.id2label = dict(enumerate(classes))
        module.config.label2id = {name: number for number, name in enumerate(classes)}
    with silence_transformers():
        module.save_pretrained(folder)
    try:
        preprocessor = (load_image_processor if config.head == "image_classification" else load_tokenizer)(config)
    except ScenarioError:  # The data was already tokenized, and the model has no tokenizer.
        return
    preprocessor.save_pretrained(folder)
