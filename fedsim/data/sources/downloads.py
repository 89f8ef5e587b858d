"""Download a dataset's official files by HTTPS, verify their checksums, and unpack them."""

from __future__ import annotations

import gzip
import logging
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.sources.archives import compute_checksum, extract_files

_TIMEOUT_S = 30


@dataclass(frozen=True)
class DatasetFileDownload:
    """One file to download from a dataset's publisher, with its mirrors and its checksum.

    Attributes
    ----------
    name : the file's name.
    mirrors : the HTTPS addresses of the folders that hold it, in the order in which they are tried.
    checksum : the expected checksum in the form `algorithm:hash`, which the download library pooch uses.
    members : for an archive, the files to extract. It maps each output file name to a path inside the archive.
    gunzip : whether the file is stored decompressed, without `.gz`.
    """

    name: str
    mirrors: Sequence[str]
    checksum: str
    members: Mapping[str, str] = field(default_factory=dict)
    gunzip: bool = False

    @property
    def unpacked_file_names(self) -> tuple[str, ...]:
        """The names of the files that result from unpacking this download."""
        return tuple(self.members) or (self.name.removesuffix(".gz") if self.gunzip else self.name,)

    def has_valid_checksum(self, file: Path) -> bool:
        """Return whether a local file has the checksum that is expected for this dataset download."""
        algorithm, _, expected = self.checksum.partition(":")
        return compute_checksum(file, algorithm) == expected

    def fetch(self, folder: Path) -> Path:
        """Download one file of a dataset into a folder, unless it is already there, and return its path.

        Raises
        ------
        ScenarioError : no mirror delivers a file with the right checksum.
        """
        import pooch

        pooch.get_logger().setLevel(logging.WARNING)
        downloader = pooch.HTTPDownloader(progressbar=True, chunk_size=1 << 16, timeout=_TIMEOUT_S)
        failures = []
        for url in (mirror + self.name for mirror in self.mirrors):
            try:
                return Path(pooch.retrieve(url, self.checksum, self.name, folder, downloader=downloader))
            except OSError as error:  # This includes all errors of `requests`.
                failures.append(f"{url}: {_describe_root_cause(error)}")
            except ValueError:
                failures.append(f"{url}: the file has the wrong checksum")
        raise ScenarioError(f"the download failed ({'; '.join(failures)})")

    def unpack(self, file: Path, into: Path) -> None:
        """Unpack or copy a downloaded file, whose checksum has been verified, into the folder `into`."""
        if self.members:
            extract_files(file, self.members, into)
            return
        with (
            gzip.open(file) if self.gunzip else open(file, "rb") as stream,
            open(into / self.unpacked_file_names[0], "wb") as out,
        ):
            shutil.copyfileobj(stream, out)


def _describe_root_cause(error: BaseException) -> str:
    """Return the innermost message of a network error, such as "Connection refused"."""
    while (inner := error.__cause__ or error.__context__) is not None:
        error = inner
    return str(getattr(error, "strerror", None) or error)
