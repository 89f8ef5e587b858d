"""Write the run's final model as a peft adapter or as a merged model, beside params.npz."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.model_input_fields import find_input_fields
from fedsim.core.run_files import ADAPTER_FOLDER, MERGED_MODEL_FOLDER
from fedsim.engine.experiment import Experiment
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.run_folder.user_files import remove_run_files
from fedsim.run_folder.writer import RunFolder
from fedsim.system.files import create_folder_atomically, reporting_disk_errors

log = logging.getLogger("fedsim")


def write_model_files(experiment: Experiment, arrays: Mapping[str, npt.NDArray[Any]], folder: RunFolder) -> None:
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
        remove_run_files(folder.path, name, folder.user_files)
    is_adapter = (
        lora is not None
        and not lora.updates_base_weights
        and not have_buffers_changed
        and can_export_as_adapter(config, trainer.module)
    )
    target = folder.get_path(ADAPTER_FOLDER if is_adapter else MERGED_MODEL_FOLDER)
    with _create_export_folder(target) as staging:
        if is_adapter:
            write_adapter(config, trainer.module, arrays, data, staging)
        else:
            write_merged_model(config, trainer.create_module(), arrays, data, staging)


@contextmanager
def _create_export_folder(target: Path) -> Iterator[Path]:
    """Yield a folder whose files go to `target`, beside any that the user has put there."""
    if not target.exists():
        with create_folder_atomically(target) as staging:
            yield staging
        return
    suffix = f".{os.getpid()}.tmp"
    with reporting_disk_errors(target), TemporaryDirectory(suffix, ".", target.parent) as name:
        yield Path(name)
        files = [*Path(name).iterdir()]
        if target.is_file() or any(os.path.lexists(target / file.name) for file in files):
            log.warning("%s: kept your files, whose names the model needs; it is saved only in params.npz", target)
            return
        for file in files:
            file.rename(target / file.name)
