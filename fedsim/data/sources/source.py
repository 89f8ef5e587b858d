"""A dataset that `fedsim data get` can download, and its folder in the cache.

Files are accepted only by their checksums. They are collected in a temporary folder that is renamed at the end, so a
failed download leaves the cache as it was.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.sources.archives import compute_checksum, extract
from fedsim.data.sources.downloads import Download
from fedsim.data.sources.packages import run_client
from fedsim.system.portable import lock

SOURCES = ("publisher", "packages")
"""The values of `--source` and `FEDSIM_DATA_SOURCE`."""
MANIFEST = ".sha256.json"
"""The checksums of the files that were unpacked from official downloads."""
_PACKAGE, _DOWNLOADS = "fetched", "downloads"
"""The temporary folders that are kept after a failure, so that finished downloads are not repeated."""


@dataclass(frozen=True)
class Source:
    """Where a dataset comes from: its publisher, a package, or both.

    Attributes
    ----------
    name : the dataset's name, as in `data: {dataset: ...}`.
    about, licence : a description and the license, for `fedsim data list`.
    origin : the package that contains the dataset; empty if there is none.
    megabytes : the size of the download.
    command : the command line that downloads the package's archive into the current folder.
    files : for each file in the package, its path in the archive and its SHA-256, by its name in the cache.
    downloads : the publisher's files.
    alternatives : other official archives that `--from` accepts, each of which holds the whole dataset.
    sdist_sha256 : the checksum of the package, if it is a source distribution on PyPI.
    """

    name: str
    about: str
    licence: str
    origin: str
    megabytes: float
    command: Sequence[str]
    files: Mapping[str, tuple[str, str]]
    downloads: Sequence[Download] = ()
    alternatives: Sequence[Download] = ()
    sdist_sha256: str = ""

    @property
    def folder(self) -> Path:
        """The dataset's folder in the cache."""
        return cache_folder() / self.name

    @property
    def is_here(self) -> bool:
        """Whether all files exist. `whole` also verifies their contents."""
        official = ([name for one in edition for name in one.unpacked_names] for edition in self._list_file_sets())
        return any(
            names and all((self.folder / name).is_file() for name in names) for names in (list(self.files), *official)
        )

    def missing(self) -> str:
        """Return the error message for a scenario that uses the dataset before it is downloaded."""
        size = f"{self.megabytes:.0f} MB"
        return (
            f"{self.name} has not been downloaded; `fedsim data get {self.name}` fetches it ({size}) into {self.folder}"
        )

    def whole(self) -> bool:
        """Return whether all files exist and have the right checksums."""
        with suppress(OSError, ValueError, AttributeError):
            if _has_files(self.folder, json.loads((self.folder / MANIFEST).read_text())):
                return self.is_here
        return _has_files(self.folder, self._package_checksums())

    def get(self, archive: Path | None = None, source: str | None = None) -> bool:
        """Put the dataset into the cache. An intact copy is never replaced, so its content hash does not change.

        Parameters
        ----------
        archive : use this instead of downloading: an official file, a folder with such files, or the package.
        source : "publisher" or "packages". The default is `FEDSIM_DATA_SOURCE`, or else the publisher if there is one.

        Returns
        -------
        False if there was nothing to do.

        Raises
        ------
        ScenarioError : the download fails, or a file is missing or has the wrong checksum.
        """
        source, intact = self._choose_source(source), self.whole()
        if archive is None and intact:
            return False
        try:
            with self._staging_folder() as staging:
                new = staging / "new"
                new.mkdir()
                if archive is not None:
                    self._import_local_files(archive, new)
                elif source == "publisher":
                    self._download(staging / _DOWNLOADS, new)
                else:
                    self._fetch_package(staging / _PACKAGE, new)
                if not intact:
                    if self.folder.exists():
                        os.replace(self.folder, staging / "old")  # A rename cannot replace a folder that holds files.
                    os.replace(new, self.folder)
        except ScenarioError as error:
            raise ScenarioError(f"{self.name}: {error}") from error
        except OSError as error:
            raise ScenarioError(f"{self.name}: {error.filename or self.folder}: {error.strerror or error}") from error
        return True

    def _choose_source(self, source: str | None) -> str:
        chosen = source or os.environ.get("FEDSIM_DATA_SOURCE") or "publisher"
        if chosen not in SOURCES:
            key = "--source" if source else "FEDSIM_DATA_SOURCE"
            raise ScenarioError(f"{key}: must be {' or '.join(SOURCES)}, got {chosen!r}")
        if source == "publisher" and not self.downloads:
            raise ScenarioError(f"--source: {self.name} is available only from {self.origin}; use --source packages")
        return chosen if self.downloads else "packages"

    def _list_file_sets(self) -> list[Sequence[Download]]:
        """Return the sets of official files, each of which makes up the dataset."""
        return [edition for edition in (self.downloads, *([one] for one in self.alternatives)) if edition]

    def _package_checksums(self) -> dict[str, str]:
        return {name: sha256 for name, (_, sha256) in self.files.items()}

    @contextmanager
    def _staging_folder(self) -> Iterator[Path]:
        """Lock and yield a temporary folder on the same disk as the cache."""
        parent = self.folder.parent
        parent.mkdir(parents=True, exist_ok=True)
        for left in parent.glob(f".{self.name}-{'?' * 8}"):  # Killed processes of release 0.1 left these behind.
            shutil.rmtree(left, ignore_errors=True)
        staging = parent / f".{self.name}-part"
        staging.mkdir(exist_ok=True)
        held = os.open(staging, os.O_RDONLY)
        try:
            lock(held)
            for name in ("new", "old"):
                shutil.rmtree(staging / name, ignore_errors=True)
            try:
                yield staging
                shutil.rmtree(staging)
            finally:
                if not any(any(staging.glob(f"{name}/*")) for name in (_PACKAGE, _DOWNLOADS)):
                    shutil.rmtree(staging, ignore_errors=True)
        except BlockingIOError as error:
            raise ScenarioError("another process is fetching it") from error
        finally:
            os.close(held)

    def _download(self, folder: Path, into: Path) -> None:
        try:
            files = [one.fetch(folder) for one in self.downloads]
        except ScenarioError as error:
            other = ", or use --source packages" if self.command else ""
            raise ScenarioError(f"{error}; download the files elsewhere and pass them with --from{other}") from error
        _unpack_official(self.downloads, files, into)

    def _fetch_package(self, folder: Path, into: Path) -> None:
        if not self.command:
            raise ScenarioError(f"no package contains it; use --source publisher, or --from {self.downloads[0].name}")
        folder.mkdir(exist_ok=True)
        for earlier in folder.iterdir():
            with suppress(ScenarioError):  # An interrupted download left only a part of the archive.
                self._unpack_package(earlier, into)
                return
        archive = run_client(self.command, folder, self.sdist_sha256)
        try:
            self._unpack_package(archive, into)
        except ScenarioError:
            shutil.rmtree(folder)  # The client would consider the bad archive complete and not download it again.
            raise

    def _unpack_package(self, archive: Path, into: Path) -> None:
        shutil.rmtree(into)
        into.mkdir()
        extract(archive, {name: place for name, (place, _) in self.files.items()}, into)
        for name, sha256 in self._package_checksums().items():
            if compute_checksum(into / name) != sha256:
                raise ScenarioError(f"{name} of {archive.name} has the wrong checksum; download the archive again")

    def _import_local_files(self, given: Path, into: Path) -> None:
        """Unpack the local archive or folder that the user passed with `--from`."""
        if given.is_dir():
            self._import_folder(given, into)
        elif len(self.downloads) > 1 and given.name in {one.name for one in self.downloads}:
            self._import_folder(given.parent, into)
        elif self.files:
            self._unpack_package(given, into)
        else:
            archives = [*self.downloads, *self.alternatives]
            found = next((one for one in archives if one.has_valid_checksum(given)), None)
            if found is None:
                names = " or ".join(one.name for one in archives)
                raise ScenarioError(f"{given} does not have the checksum of {names}; download it again")
            _unpack_official([found], [given], into)

    def _import_folder(self, folder: Path, into: Path) -> None:
        if _has_files(folder, self._package_checksums()):  # For example, the folder is a copy of another cache.
            for name in self.files:
                shutil.copyfile(folder / name, into / name)
            return
        for edition in self._list_file_sets():
            files = [folder / one.name for one in edition]
            if all(file.is_file() for file in files):
                for one, file in zip(edition, files, strict=True):
                    if not one.has_valid_checksum(file):
                        raise ScenarioError(f"{file} has the wrong checksum; download it again")
                _unpack_official(edition, files, into)
                return
        lacking = [one.name for one in self.downloads if not (folder / one.name).is_file()]
        raise ScenarioError(f"{folder} lacks {', '.join(lacking) or f'the files of {self.origin}'}")


def cache_folder() -> Path:
    """Return the folder of downloaded datasets: `FEDSIM_DATA`, or `fedsim` in the user's cache folder."""
    given = os.environ.get("FEDSIM_DATA")
    if given:
        return Path(given).expanduser()
    return Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "fedsim"


def _unpack_official(downloads: Sequence[Download], files: Sequence[Path], into: Path) -> None:
    """Unpack verified files, and record the checksums of the results for `Source.whole`."""
    for one, file in zip(downloads, files, strict=True):
        one.unpack(file, into)
    checksums = {name: compute_checksum(into / name) for one in downloads for name in one.unpacked_names}
    (into / MANIFEST).write_text(json.dumps(checksums, indent=1))


def _has_files(folder: Path, checksums: Mapping[str, str]) -> bool:
    """Return whether a folder holds files with these checksums, of which there must be at least one."""
    return bool(checksums) and all(
        (folder / name).is_file() and compute_checksum(folder / name) == sha256 for name, sha256 in checksums.items()
    )
