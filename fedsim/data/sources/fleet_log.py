"""The source of a log for `participation.dataset`."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.sources.archives import compute_checksum
from fedsim.data.sources.source import Source


@dataclass(frozen=True, kw_only=True)
class FleetLog(Source):
    """Files from a commit of a repository on GitHub. The cache holds them as one table of sessions, NAME.csv."""

    repository: str
    commit: str

    def _download_dataset_package(self, folder: Path, into: Path) -> None:
        raise ScenarioError(f"no package has this log; use --source publisher, or --from a clone of {self.repository}")

    def _write_table(self, sessions: Iterable[tuple[int, int, int]], into: Path) -> None:
        rows = "".join(f"{device},{start},{end}\n" for device, start, end in sessions)
        (into / f"{self.name}.csv").write_bytes(f"client,start_s,end_s\n{rows}".encode())
        self._verify(into)

    def _copy_table(self, path: Path, into: Path, original: str) -> None:
        """Take the table from another cache. `original` names the published files for the error message."""
        name = f"{self.name}.csv"
        table = path / name if path.is_dir() else path
        if not table.is_file():
            raise ScenarioError(f"{path}: --from takes a clone of {self.repository}, {original}, or {name}")
        shutil.copyfile(table, into / name)
        self._verify(into)

    def _verify(self, folder: Path) -> None:
        name = f"{self.name}.csv"
        if compute_checksum(folder / name) != self.files[name][1]:
            remedy = f"use the unchanged files of commit {self.commit[:8]} of {self.repository}"
            raise ScenarioError(f"the table has the wrong checksum; {remedy}")
