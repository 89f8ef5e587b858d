"""branch.npz: what a branch knows about the rounds that it took over from its parent."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.core.contracts import Vector
from fedsim.core.run_files import BRANCH_FILE
from fedsim.core.state_serialization import save_arrays
from fedsim.system.files import atomic_write


@dataclass(frozen=True, eq=False)
class BranchPoint:
    """Where a branch begins, and what its own scenario cannot tell about the rounds up to there.

    Attributes
    ----------
    parent, folder : the parent's id, and where it was.
    round : the last round that the parent trained.
    changed_after : the last round that trained with other settings than the branch's, or 0.
    rates : the clients' learning rate in each round before it was changed, or None.
    cohorts : the process's cohort in each round before availability was changed, as rows of packed bits, or None.
    """

    parent: str
    folder: str
    round: int
    changed_after: int = 0
    rates: Vector | None = None
    cohorts: npt.NDArray[np.uint8] | None = None

    @property
    def doubt(self) -> str | None:
        """Why a figure over all rounds may not describe the branch's settings, or None."""
        return (
            f"the first {self.changed_after} rounds of this branch had other settings" if self.changed_after else None
        )

    def write(self, folder: Path) -> None:
        """Save this in a run folder."""
        arrays = {name: value for name, value in vars(self).items() if value is not None}
        atomic_write(folder / BRANCH_FILE, lambda file: save_arrays(file, arrays))

    @classmethod
    def read(cls, folder: Path) -> BranchPoint:
        """Read a branch's folder. Raise ScenarioError if the file is missing or damaged."""
        try:
            with open(folder / BRANCH_FILE, "rb") as file, np.load(file, allow_pickle=False) as arrays:
                return cls(**{name: array if array.ndim else array.item() for name, array in arrays.items()})
        except (OSError, ValueError, TypeError, EOFError, BadZipFile) as error:
            raise ScenarioError(
                f"{folder / BRANCH_FILE}: is missing or damaged; restore it, or branch again"
            ) from error

    def describe(self) -> dict[str, object]:
        """Return the entry `parent` of the summary."""
        return {"run": self.parent, "round": self.round, "folder": self.folder}
