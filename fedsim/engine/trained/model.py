"""Rebuild a stored run's model as an `nn.Module`."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy.typing as npt
import torch

from fedsim.core import ScenarioError
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.core.model_input_fields import InputField, InputFields
from fedsim.core.wording import join_names_for_message
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.frozen_weights import compare_frozen_weights
from fedsim.engine.trained.model_config import load_model_config
from fedsim.engine.trained.record import build_record
from fedsim.models import Model
from fedsim.models.modules.building import build_model, build_parameter_layout
from fedsim.models.modules.frozen_weight_hash import compute_frozen_weights_sha256
from fedsim.models.recurrent_network import RecurrentNetwork, SequenceForm
from fedsim.plugins.extension_point import PluginConfig
from fedsim.run_folder.formats.preprocessing import read_preprocessing
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.previous_run import read_previous_run, reject_changed_overrides_on_resume
from fedsim.scenario.loading import use_python_objects_as_plugins
from fedsim.scenario.sections import SerialEngine

log = logging.getLogger("fedsim")


@dataclass(frozen=True)
class TrainedModel:
    """A stored run's model without its weights. `objects` are those that the caller has passed."""

    folder: Path
    metadata: RunMetadata
    config: Model
    record: Mapping[str, Any]
    objects: Mapping[str, Any]

    @classmethod
    def read(cls, folder: Path, objects: Mapping[str, Any], loaded: PluginConfig | None) -> TrainedModel:
        """Read a run's folder. One of an earlier release has no record of the model, so its data are loaded."""
        try:
            metadata = RunMetadata.read(folder)
        except METADATA_ERRORS as error:
            raise ScenarioError(f"{folder}: has no readable scenario; load its params.npz yourself") from error
        metadata.find_passwords(folder)
        record = read_preprocessing(folder)
        with loading_saved_scenario(first_format=metadata.first_format):
            if "model" in record:
                return cls(folder, metadata, load_model_config(folder, metadata, objects, loaded), record, objects)
            with use_python_objects_as_plugins([*objects.items()]):
                run = read_previous_run(folder)
                reject_changed_overrides_on_resume(folder, run.scenario, [*objects.items()])
            scenario = replace(
                run.scenario,
                engine=SerialEngine(nodes=run.scenario.engine.nodes),
                client=replace(run.scenario.client, kernel="torch", timeout_s=None),
            )
            with torch.enable_grad():
                experiment = build_experiment(scenario, None, run.inputs)
            return cls(folder, metadata, experiment.scenario.model, build_record(experiment), objects)

    def find_client(self, client: int | str | None) -> int | None:
        """Return a client's position. A text is a name, or a position if no name is a number."""
        if not isinstance(client, str):
            return client
        names = list(self.record["clients"] or ())
        if client in names:
            return names.index(client)
        if client.isdecimal() and not any(map(str.isdecimal, names)):
            return int(client)
        raise ScenarioError(f"client: {client!r} is unknown; give {join_names_for_message(names) or 'a number from 0'}")

    def build_module(self, arrays: Mapping[str, npt.NDArray[Any]]) -> torch.nn.Module:
        """Return the module with these tensors, in evaluation mode and with the hooks that select its logits."""
        config = self.config
        shapes = self.record["model"]
        if isinstance(config, RecurrentNetwork) and shapes["sequence"]:
            config = replace(config, form=SequenceForm(**shapes["sequence"]))
        module = build_model(
            config,
            tuple(shapes["input_shape"]),
            shapes["outputs"],
            self.metadata.scenario["seed"],
            tokens=shapes["tokens"],
            fields=shapes["fields"] and _read_fields(shapes["fields"]),
            trains=False,
        )
        layout = build_parameter_layout(module, config.buffer_mode)
        if not config.saves_frozen_tensors:
            digest = compute_frozen_weights_sha256(module, layout)
            for line in compare_frozen_weights(self.folder, self.metadata.frozen, digest, config.name, "train again"):
                log.warning("warning: %s", line)
        for name, shape in zip(layout.names, layout.shapes, strict=True):
            if name not in arrays or arrays[name].shape != shape:
                raise ScenarioError(f"{self.folder}: the saved model has no {name} of shape {shape}; restore its files")
        # The file may lack frozen tensors, and may also hold the models of clusters or peers.
        tensors = {name: torch.from_numpy(arrays[name]) for name in module.state_dict() if name in arrays}
        module.load_state_dict(tensors, strict=False)
        return module.eval()


def _read_fields(saved: Mapping[str, Any]) -> InputFields:
    fields = tuple(InputField(one["name"], tuple(one["shape"]), one["dtype"]) for one in saved["fields"])
    return InputFields(fields, saved["padded"], saved["padding_side"])
