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
from fedsim.core.model_input_fields import InputField, InputFields
from fedsim.core.wording import join_names_for_message
from fedsim.data.quadratic import QuadraticData
from fedsim.data.reading.table_encoding import count_ids, read_encodings
from fedsim.engine.experiment.build_from_scenario import convert_data_for_model
from fedsim.engine.experiment.model_inputs import fit_model
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.engine.run.frozen_weights import compare_frozen_weights
from fedsim.engine.trained.model_config import load_model_config, reject_changed_settings
from fedsim.engine.trained.record import build_record
from fedsim.models import Model
from fedsim.models.modules.building import build_model, build_parameter_layout
from fedsim.models.modules.frozen_weight_hash import compute_frozen_weights_sha256
from fedsim.models.recurrent_network import RecurrentNetwork, SequenceForm
from fedsim.plugins.extension_point import PluginConfig
from fedsim.run_folder.formats.preprocessing import read_preprocessing
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.migrations.readings import recover_reading
from fedsim.run_folder.previous_run import load_stored_scenario
from fedsim.scenario.loading import load_section, use_python_objects_as_plugins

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
        """Read a run's folder. If it has no record of the model, its data are loaded."""
        try:
            metadata = RunMetadata.read(folder)
        except METADATA_ERRORS as error:
            raise ScenarioError(f"{folder}: has no readable scenario; load its params.npz yourself") from error
        metadata.find_passwords()
        record = read_preprocessing(folder)
        if "model" in record:
            config = load_model_config(folder, metadata, objects, loaded)
        else:
            reject_changed_settings(metadata, objects)
            with use_python_objects_as_plugins([*objects.items()]), torch.enable_grad():
                config, record = _describe_from_data(folder, metadata)
        return cls(folder, metadata, config, record, objects)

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
        if ids := count_ids(read_encodings(self.record)):
            config = replace(config, numbered_inputs=tuple(ids.items()))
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


def _describe_from_data(folder: Path, metadata: RunMetadata) -> tuple[Model, dict[str, Any]]:
    # Without `evaluate`, the held-out clients shape the scales, as they did in all runs that lack a record.
    keys = ("name", "seed", "rounds", "folder", "data", "validation", "pooled", "model", "task")
    scenario, _ = load_stored_scenario(folder, metadata, keys)
    if personal := metadata.scenario.get("personal"):
        scenario = replace(scenario, personal=load_section("personal", personal, scenario.folder))
    scenario = replace(scenario, model=scenario.model.resolve_files(scenario.folder))
    data = convert_data_for_model(scenario, scenario.read_data()[0])
    scenario = fit_model(scenario, data)
    choice = None if isinstance(data, QuadraticData) else TaskChoice(scenario, data)
    return scenario.model, recover_reading(metadata.stored, build_record(scenario, data, choice))


def _read_fields(saved: Mapping[str, Any]) -> InputFields:
    fields = tuple(InputField(one["name"], tuple(one["shape"]), one["dtype"]) for one in saved["fields"])
    return InputFields(fields, saved["padded"], saved["padding_side"])
