"""preprocessing.json and examples.npz: how a run read its data, and which examples its model has seen."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import EXAMPLES_FILE, PREPROCESSING_FILE
from fedsim.core.state_serialization import save_arrays
from fedsim.system.files import reporting_disk_errors


@dataclass(frozen=True)
class SeenExamples:
    """Sorted fingerprints; see `fedsim.data.fingerprints`.

    Attributes
    ----------
    trained : the training examples of the run, and of the runs from whose weights it descends.
    duplicates : its held-out examples that equal a training example only because the data repeat it.
    """

    trained: npt.NDArray[np.uint64]
    duplicates: npt.NDArray[np.uint64]

    @classmethod
    def read(cls, folder: Path) -> SeenExamples | None:
        """Return a run's fingerprints, or None if its file is missing or damaged."""
        try:
            with open(folder / EXAMPLES_FILE, "rb") as file, np.load(file, allow_pickle=False) as arrays:
                return cls(arrays["trained"], arrays["duplicates"])
        except (OSError, ValueError, KeyError, EOFError, BadZipFile):
            return None


def write_preprocessing(folder: Path, record: Mapping[str, Any], seen: SeenExamples | None) -> None:
    """Write both files. A run that is killed here writes them again when it resumes."""
    with reporting_disk_errors(folder):
        (folder / PREPROCESSING_FILE).write_text(json.dumps(record, indent=1, default=str), encoding="utf-8")
        if seen is not None:
            save_arrays(folder / EXAMPLES_FILE, vars(seen))


def read_preprocessing(folder: Path) -> dict[str, Any]:
    """Return the record, or {} if there is none. Before format 8, only tables have one, and it lacks `model`."""
    path = folder / PREPROCESSING_FILE
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ScenarioError(
            f"{path}: is damaged; restore it, or remove it to let fedsim read the run's data"
        ) from error
