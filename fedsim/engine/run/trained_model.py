"""Rebuild a stored run's model as an `nn.Module`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy.typing as npt
import torch

from fedsim.clients.personal.trainer import find_full_model_trainer
from fedsim.core import ScenarioError
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.core.run_files import PARAMS_FILE
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.frozen_weights import check_frozen_weights
from fedsim.models.modules.input_output_hooks import remove_input_output_hooks
from fedsim.run_folder.previous_run import PreviousRun
from fedsim.scenario.sections import SerialEngine


def build_trained_module(folder: Path, run: PreviousRun, arrays: Mapping[str, npt.NDArray[Any]]) -> torch.nn.Module:
    """Build the run's module on the CPU, with these tensors and in evaluation mode. The data give its shapes."""
    scenario = replace(
        run.scenario,
        engine=SerialEngine(nodes=run.scenario.engine.nodes),
        client=replace(run.scenario.client, kernel="torch", timeout_s=None),
    )
    with loading_saved_scenario(first_format=run.first_format):
        experiment = build_experiment(scenario, None, run.inputs)
    if not scenario.model.saves_frozen_tensors:
        check_frozen_weights(folder, run.frozen_weights, experiment, "restore the model's files")
    trainer = find_full_model_trainer(experiment.trainer)
    module = trainer.create_module()
    for name, shape in zip(trainer.layout.names, trainer.layout.shapes, strict=True):
        if name not in arrays or arrays[name].shape != shape:
            raise ScenarioError(f"{folder / PARAMS_FILE}: has no {name} of shape {shape}; restore the run's own file")
    # The file may lack frozen tensors, and may also hold the models of clusters or peers.
    tensors = {name: torch.from_numpy(arrays[name]) for name in module.state_dict() if name in arrays}
    module.load_state_dict(tensors, strict=False)
    remove_input_output_hooks(module)
    return module.eval()
