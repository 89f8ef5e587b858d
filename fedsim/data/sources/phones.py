"""When 300 phones were charging during six days.

The log comes from FLASH: Yang et al., "Characterizing Impacts of Heterogeneity in Federated Learning upon Large-Scale
Smartphone Data", WWW 2021. The repository dhruvsgarg/flame converted it, and made up each phone's first five minutes.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Sequence
from contextlib import redirect_stderr
from dataclasses import dataclass
from io import StringIO
from itertools import pairwise
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.fleet_log import FleetLog

REPOSITORY = "dhruvsgarg/flame"
COMMIT = "6ef1133bbf8cfc64589ad56d982523538c4cdad3"
FOLDER = "lib/python/examples/async_cifar10/trainer/config_dir0.1_num300_traceFail_6d_3state"
TABLE = "phones.csv"
_MIRRORS = (f"https://raw.githubusercontent.com/{REPOSITORY}/{COMMIT}/{FOLDER}/",)


def read_events(file: Path) -> list[tuple[int, str]]:
    """Return the second and the new state of each of a phone's changes, or nothing for any other file."""
    try:
        text = json.loads(file.read_bytes())["hyperparameters"]["avl_events_2_state"]
        return [(int(time), state) for time, state in re.findall(r"\((\d+), '(\w+)'\)", text)]
    except (ValueError, KeyError, TypeError):
        return []


@dataclass(frozen=True)
class PhoneFile(DatasetFileDownload):
    """One phone's file. The checksum of the converted table covers its events."""

    def has_valid_checksum(self, file: Path) -> bool:
        return bool(read_events(file))


@dataclass(frozen=True)
class Phones(FleetLog):
    """Converts the publisher's files into one table of sessions."""

    def _download_from_publisher(self, folder: Path, into: Path) -> None:
        from tqdm import tqdm

        try:
            # One bar for all files replaces a bar for each.
            with tqdm(self.downloads, ncols=79, unit="file") as downloads, redirect_stderr(StringIO()):
                files = [download.fetch(folder) for download in downloads]
        except ScenarioError as error:
            raise ScenarioError(f"{error}; clone the repository elsewhere, and pass it with --from") from error
        try:
            self._convert(files, into)
        finally:
            shutil.rmtree(folder)

    def _unpack_local_archive_or_folder(self, path: Path, into: Path) -> None:
        candidates = [path / FOLDER, path]
        if path.suffix == ".json":
            candidates.append(path.parent)
        for folder in candidates:
            if (folder / self.downloads[0].name).is_file():
                self._convert([folder / download.name for download in self.downloads], into)
                return
        self._copy_table(path, into, f"its folder {FOLDER}")

    def _convert(self, files: Sequence[Path], into: Path) -> None:
        # A phone's log ends with its last event.
        sessions = (
            (phone, start, end)
            for phone, file in enumerate(files)
            for (start, state), (end, _) in pairwise(read_events(file))
            if state == "AVL_TRAIN" and start < end
        )
        self._write_table(sessions, into)


SOURCE = Phones(
    name="phones",
    description="when 300 phones were online in six days, for `participation.dataset`",
    license="BSD 2-Clause (FLASH; cite Yang et al., WWW 2021), Apache 2.0 (dhruvsgarg/flame)",
    package_name="",
    megabytes=2.6,
    command=(),
    files={TABLE: (TABLE, "218ed1d752abce7c03f2c50f9562367bc2611207174a3670b8e1fc70efac2b7d")},
    downloads=tuple(PhoneFile(f"trainer_{number}.json", _MIRRORS, "") for number in range(1, 301)),
    repository=REPOSITORY,
    commit=COMMIT,
)
