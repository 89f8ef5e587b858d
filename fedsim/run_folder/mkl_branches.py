"""The branches of MKL with which a run began; see `fedsim.clients.mkl`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.core.run_files import CHECKPOINT_FOLDER, MANIFEST_FILE, METADATA_FILE, SUMMARY_FILE

METADATA_KEY = "mkl_branches"
BRANCH_KEY = "mkl_cbwr"
DRIVER_KEY = "driver_mkl_cbwr"
"""In a summary's `machine`, the driver's branch if it is not that of the hosts."""
OLD_DEFAULT = "AVX2"
"""What the releases up to 0.10 asked for."""
_ERRORS = (OSError, ValueError, KeyError, TypeError, RecursionError)


@dataclass(frozen=True)
class MklBranches:
    """The driver's branch, and that of the hosts if they have another. None stands for any."""

    driver: str | None = None
    hosts: str | None = None

    @classmethod
    def read(cls, folder: Path) -> MklBranches:
        """Read a run folder. Damage is left to the readers that report it."""
        try:
            metadata = _read_json(folder / METADATA_FILE)
            if METADATA_KEY not in metadata:
                return cls(_read_old_branch(folder))
            driver, hosts = (metadata[METADATA_KEY][name] for name in ("driver", "hosts"))
        except _ERRORS:
            return cls()
        return cls(str(driver) if driver else None, str(hosts) if hosts else None)


def get_driver_branch(machine: Mapping[str, Any]) -> str | None:
    """Return the driver's branch from a summary's `machine` or a checkpoint's `versions`."""
    branch = machine.get(DRIVER_KEY, machine.get(BRANCH_KEY))
    return str(branch) if branch else None


def _read_old_branch(folder: Path) -> str | None:
    """Until release 0.10, only the summary and the checkpoints recorded the branch."""
    with suppress(*_ERRORS):
        return get_driver_branch(dict(_read_json(folder / SUMMARY_FILE)["machine"]))
    for manifest in sorted(folder.glob(f"{CHECKPOINT_FOLDER}/*/{MANIFEST_FILE}"), reverse=True):
        with suppress(*_ERRORS):
            return get_driver_branch(dict(_read_json(manifest)["versions"]))
    return OLD_DEFAULT


def _read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())
