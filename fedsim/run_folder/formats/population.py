"""population.npz: what is known about each client before training.

An array holds one value per client, or a single one that all share. An array `texts.COLUMN` holds a JSON list. If there
is also an array `COLUMN`, its values are positions in that list.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import POPULATION_FILE
from fedsim.core.state_serialization import save_arrays
from fedsim.system.files import reporting_disk_errors

_TEXTS = "texts."


def write_population(
    folder: Path, numbers: Mapping[str, npt.NDArray[Any] | None], texts: Mapping[str, Sequence[str] | None]
) -> None:
    """Write the columns that are not None."""
    arrays = {name: _shrink(one) for name, one in numbers.items() if one is not None}
    arrays |= {_TEXTS + name: np.frombuffer(json.dumps(one).encode(), np.uint8) for name, one in texts.items() if one}
    # A run that is killed here writes the file again when it resumes, so it need not wait for the disk.
    with reporting_disk_errors(folder):
        save_arrays(folder / POPULATION_FILE, arrays)


def _shrink(column: npt.NDArray[Any]) -> npt.NDArray[Any]:
    if (column == column[0]).all():
        return column[:1]
    return column.astype(np.min_scalar_type(column.max())) if column.dtype.kind == "i" else column


def read_population(folder: Path, num_clients: int) -> dict[str, npt.NDArray[Any]]:
    """Return the columns, or none if the folder has no such file. Raise ScenarioError if it is damaged."""
    path = folder / POPULATION_FILE
    if not path.exists():
        return {}
    try:
        with open(path, "rb") as file, np.load(file, allow_pickle=False) as arrays:
            columns = dict(arrays)
        for name in [key.removeprefix(_TEXTS) for key in columns if key.startswith(_TEXTS)]:
            texts = np.array(json.loads(columns.pop(_TEXTS + name).tobytes()), object)
            columns[name] = texts[columns[name]] if name in columns else texts
        # The difference of two unsigned counts would wrap around.
        columns |= {name: column.astype(np.int64) for name, column in columns.items() if column.dtype.kind == "u"}
        return {name: np.broadcast_to(column, num_clients) for name, column in columns.items()}
    except (OSError, ValueError, TypeError, IndexError, EOFError, BadZipFile) as error:
        raise ScenarioError(f"{path}: is damaged; restore it, or remove it to read the other columns") from error
