"""Write the run's final model as a peft adapter or as a merged model, beside params.npz."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.model_input_fields import find_input_fields
from fedsim.core.run_files import ADAPTER_FOLDER, MERGED_MODEL_FOLDER
from fedsim.engine.experiment import Experiment
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.system.files import create_folder_atomically


def write_model_files(experiment: Experiment, arrays: Mapping[str, npt.NDArray[Any]], folder: Path) -> None:
    """Export a fine-tuned LoRA or Hugging Face model to the run's folder.

    If a LoRA run left the base weights unchanged, only the adapter is written, to `adapter/` in the format of the
    PEFT library. If the base weights have changed, the complete model is written to `merged/`. Other models need no
    export, because the result file params.npz holds all their trained parameters.

    Parameters
    ----------
    arrays : the final model's tensors, as saved in params.npz.
    folder : the run's folder.
    """
    config = experiment.scenario.model
    trainer = experiment.trainer
    lora = find_lora(config)
    if lora is None and not (isinstance(config, HuggingFace) and config.train != "head"):
        return
    layout = trainer.layout
    initial = trainer.to_state_dict(trainer.create_initial_model()) if lora is not None and layout.buffers.size else {}
    # An adapter holds no running statistics of the base.
    have_buffers_changed = any(
        not np.array_equal(initial[name], arrays[name]) for name in layout.buffers.names if name in initial
    )
    from fedsim.engine.experiment.huggingface_labels import list_class_names
    from fedsim.models.pretrained.export import (
        DataDescription,
        can_export_as_adapter,
        write_adapter,
        write_merged_model,
    )

    data = DataDescription(list_class_names(experiment.data), find_input_fields(experiment.data))
    for name in (ADAPTER_FOLDER, MERGED_MODEL_FOLDER):  # A resumed run replaces its earlier result.
        shutil.rmtree(folder / name, ignore_errors=True)
    if (
        lora is not None
        and not lora.updates_base_weights
        and not have_buffers_changed
        and can_export_as_adapter(config, trainer.module)
    ):
        with create_folder_atomically(folder / ADAPTER_FOLDER) as staging:
            write_adapter(config, trainer.module, arrays, data, staging)
        return
    with create_folder_atomically(folder / MERGED_MODEL_FOLDER) as staging:
        write_merged_model(config, trainer.create_module(), arrays, data, staging)
