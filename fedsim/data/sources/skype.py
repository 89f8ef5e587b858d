"""When 2,081 of Skype's supernodes were online during four weeks.

Guha, Daswani and Jain measured them for "An Experimental Study of the Skype Peer-to-Peer VoIP System", IPTPS 2006. The
file has the format of Godfrey's Repository of Availability Traces. fedsim takes a copy of it that states no license.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.fleet_log import FleetLog

REPOSITORY = "jzilic1991/hybrid-edge-blockchain"
COMMIT = "ea366c38598030036ebb9a50c5fd784135eb2b3a"
FILE = "SKYPE.avt"
TABLE = "skype.csv"
_MIRRORS = (f"https://raw.githubusercontent.com/{REPOSITORY}/{COMMIT}/data/",)


def read_sessions(file: Path) -> Iterator[tuple[int, int, int]]:
    """Yield each session's peer, start and end. A line has a peer's ID, a count, and that many pairs of seconds."""
    for peer, line in enumerate(file.read_bytes().splitlines()):
        times = [int(word) for word in line.split()[2:]]
        for start, end in zip(times[::2], times[1::2], strict=True):
            yield peer, start, end


@dataclass(frozen=True)
class Skype(FleetLog):
    """Converts the published file into a table of sessions."""

    def _download_from_publisher(self, folder: Path, into: Path) -> None:
        try:
            file = self.downloads[0].fetch(folder)
        except ScenarioError as error:
            raise ScenarioError(f"{error}; download the file elsewhere, and pass it with --from") from error
        self._write_table(read_sessions(file), into)

    def _unpack_local_archive_or_folder(self, path: Path, into: Path) -> None:
        file = next((one for one in (path / "data" / FILE, path / FILE, path) if one.is_file()), None)
        if file is None or file.suffix == ".csv":
            self._copy_table(path, into, f"its file data/{FILE}")
            return
        # The table's checksum covers the content, also in a clone with Windows line ends.
        try:
            self._write_table(read_sessions(file), into)
        except ValueError as error:
            raise ScenarioError(f"{file} {self.downloads[0].explain_wrong_checksum(file)}") from error


SOURCE = Skype(
    name="skype",
    description="when 2,081 peers of Skype were online in four weeks, for `participation.dataset`",
    license="none stated in this copy; cite Guha, Daswani and Jain, IPTPS 2006",
    package_name="",
    megabytes=0.5,
    command=(),
    files={TABLE: (TABLE, "fc503bd457d3379a6c41809bdb06026f5e318a52b7c4d1f898bb7ceab30aa4aa")},
    downloads=(
        DatasetFileDownload(FILE, _MIRRORS, "sha256:b454522e81f19e129db2ccbe8b8700c533beb3c482556f04894b777d7315b550"),
    ),
    repository=REPOSITORY,
    commit=COMMIT,
)
