"""Detect that a custom model's frozen weights have changed since a run began.

A module may load frozen weights by itself, from a file or a model hub. They are neither in the scenario nor in a
checkpoint, so the run folder records their hash beside the scenario hash.
"""

from __future__ import annotations

import platform
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import torch

from fedsim.clients import mkl
from fedsim.core import FedsimError
from fedsim.core.errors import InputsChangedError
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.run.mkl_worker import call_in_worker
from fedsim.run_folder.metadata import FrozenWeightsHash
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.previous_run import read_previous_run


def hash_frozen_weights(experiment: Experiment) -> FrozenWeightsHash | None:
    """Return a hash of a model's frozen (untrained) weights, with the software and processor that built the model.

    Return None if the model has no frozen weights.
    """
    return _add_software(experiment.trainer.frozen_sha256)


def _add_software(digest: str | None) -> FrozenWeightsHash | None:
    processor = f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}"
    built_with = f"torch {torch.__version__}, numpy {np.__version__}, {processor}"
    return None if digest is None else FrozenWeightsHash(digest, built_with)


def check_frozen_weights(
    folder: Path, before: FrozenWeightsHash | None, experiment: Experiment, remedy: str
) -> list[str]:
    """Check that a model's frozen (untrained) weights have not changed since a run began, and return any warnings.

    `before` is the hash of these weights that the run recorded. A model may compute its frozen weights when it is
    built, and other software or another processor may round them differently. So if the software or the processor has
    changed, a different hash causes only a warning.

    Raises
    ------
    InputsChangedError : the weights differ, although the software and the processor type are the same.
    """
    digest = experiment.trainer.frozen_sha256
    return compare_frozen_weights(folder, before, digest, experiment.scenario.model.name, remedy)


def compare_frozen_weights(
    folder: Path, before: FrozenWeightsHash | None, digest: str | None, model: str, remedy: str
) -> list[str]:
    """Do as `check_frozen_weights` for a module that this process has built, given its hash."""
    now = _add_software(digest)
    if before is None or (now is not None and now.sha256 == before.sha256):
        return []
    text = (
        f"model: the frozen weights of {model} have changed since the run began "
        f"(sha256 was {before.sha256[:12]}, is {now.sha256[:12] if now else 'none'})"
    )
    if now is not None and now.built_with != before.built_with:
        return [
            f"{text}; this may be rounding, because they were built with {before.built_with} and now with "
            f"{now.built_with}. Check that the files that the model loads are the same."
        ]
    branch = MklBranches.read(folder).driver
    if now is not None and branch is not None and not mkl.uses_branch(branch):
        rebuilt = None
        with suppress(FedsimError):  # A trained model can be loaded without the run's data.
            rebuilt = call_in_worker(folder, partial(_hash_stored_model, folder))
        if rebuilt == before.sha256:
            return []
        if rebuilt is None:
            return [
                f"{text}; this may be rounding, because they were built with MKL's branch {branch}. "
                "Check that the files that the model loads are the same."
            ]
    raise InputsChangedError(f"{folder}: {text}; restore the files that the model loads, or {remedy}")


def _hash_stored_model(folder: Path) -> str:
    run = read_previous_run(folder)
    experiment = build_experiment(run.scenario, None, run.inputs, branch=run.branch, is_stored=True)
    return experiment.trainer.frozen_sha256 or ""
