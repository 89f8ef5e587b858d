"""The branches of MKL with which a run began; see `fedsim.clients.mkl`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.core.file_formats import NewerFormatError
from fedsim.scenario.migrations.steps import DAMAGE, read_stored_run

METADATA_KEY = "mkl_branches"
BRANCH_KEY = "mkl_cbwr"
DRIVER_KEY = "driver_mkl_cbwr"
"""In a summary's `machine`, the driver's branch if it is not that of the hosts."""


@dataclass(frozen=True)
class MklBranches:
    """The driver's branch, and that of the hosts if they have another. None stands for any."""

    driver: str | None = None
    hosts: str | None = None

    @classmethod
    def read(cls, folder: Path) -> MklBranches:
        """Read a run folder. Damage is left to the readers that report it."""
        try:
            record = read_stored_run(folder).record
            driver, hosts = (record[METADATA_KEY][name] for name in ("driver", "hosts"))
        except (*DAMAGE, NewerFormatError):
            return cls()
        return cls(str(driver) if driver else None, str(hosts) if hosts else None)


def get_driver_branch(machine: Mapping[str, Any]) -> str | None:
    """Return the driver's branch from a summary's `machine` or a checkpoint's `versions`."""
    branch = machine.get(DRIVER_KEY, machine.get(BRANCH_KEY))
    return str(branch) if branch else None
