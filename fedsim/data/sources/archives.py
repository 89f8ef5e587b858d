"""Copy named files out of an archive. Paths inside the archive are never used as paths on disk."""

from __future__ import annotations

import io
import os
import shutil
import tarfile
from collections.abc import Container, Iterator, Mapping
from hashlib import file_digest
from pathlib import Path
from typing import IO
from zipfile import ZipFile, is_zipfile

from fedsim.core import ScenarioError
from fedsim.data.reading.npz_headers import FILE_READ_ERRORS

_AR_MAGIC = b"!<arch>\n"
_AR_HEADER_BYTES = 60


def compute_checksum(path: Path, algorithm: str = "sha256") -> str:
    """Return the hexadecimal hash of a file."""
    with open(path, "rb") as stream:
        return file_digest(stream, algorithm).hexdigest()


def extract_files(archive: Path, members: Mapping[str, str], into: Path) -> None:
    """Copy files out of a tar file, zip file or Debian package. `members` maps output names to paths in the archive.

    Raises
    ------
    ScenarioError : the archive cannot be read, or lacks some of the files.
    """
    names = {member_path: name for name, member_path in members.items()}
    try:
        for member_path, stream in _open_files_in_archive(archive, names):
            with open(into / names[member_path], "wb") as file:
                shutil.copyfileobj(stream, file)
    except (*FILE_READ_ERRORS, tarfile.TarError) as error:
        raise ScenarioError(f"{archive} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    if lacking := [name for name in members if not (into / name).exists()]:
        raise ScenarioError(f"{archive.name} lacks {', '.join(lacking)}; `fedsim data list` names the right files")


def _open_files_in_archive(archive: Path, member_paths: Container[str]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the path and an open stream of each wanted file in an archive."""
    if is_zipfile(archive):
        with ZipFile(archive) as zipped:
            for name in zipped.namelist():
                if name in member_paths:
                    with zipped.open(name) as member:
                        yield name, member
        return
    with _open_tar(archive) as tar:
        for entry in tar:
            member_path = os.path.normpath(entry.name)
            stream = tar.extractfile(entry) if member_path in member_paths and entry.isfile() else None
            if stream is not None:
                yield member_path, stream


def _open_tar(archive: Path) -> tarfile.TarFile:
    """Open a tar file. For a Debian package, open the tar file of data inside it."""
    with open(archive, "rb") as stream:
        if stream.read(len(_AR_MAGIC)) != _AR_MAGIC:
            return tarfile.open(archive)
        while len(header := stream.read(_AR_HEADER_BYTES)) == _AR_HEADER_BYTES:
            size = int(header[48:58])  # The size is written in decimal digits.
            content = stream.read(size + size % 2)  # Members start at even offsets.
            if header.startswith(b"data.tar"):
                return tarfile.open(fileobj=io.BytesIO(content))
    raise ValueError("the Debian package contains no data.tar archive")
