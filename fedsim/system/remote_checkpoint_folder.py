"""Read and write checkpoints in a remote folder with an fsspec URL, such as `s3://bucket/prefix`.

Object stores cannot rename atomically. A checkpoint therefore counts only once its manifest exists, and the manifest is
written last. Each worker process uploads the files of its own clients and reports their SHA-256 digests to the main
process.
"""

from __future__ import annotations

import platform
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

from fedsim.core import DiskError, ScenarioError
from fedsim.core.addresses import hide_address_password

Digests = dict[str, tuple[str, int]]
"""The SHA-256 digest and the size of each file, by name."""
CHECK_ACCESS = "check_access"
"""The name under which `call_node_with_remote_checkpoint` tests a host's access to a URL."""
SHARING_ADVICE = (
    "each host saves its own clients' state, so set checkpoint.path to a folder that all machines share, or to a bucket"
)


def is_url(path: str) -> bool:
    """Return whether a path is a URL other than `file://`.

    >>> is_url("s3://lab/checkpoints"), is_url("file:///data"), is_url("runs/a")
    (True, False, False)
    """
    return "://" in path and not path.startswith("file://")


@dataclass(frozen=True)
class RemoteCheckpointFolder:
    """A remote folder for checkpoints, such as an S3 prefix. Its methods raise `DiskError` if an operation fails."""

    url: str

    def __str__(self) -> str:
        return hide_address_password(self.url)

    def __truediv__(self, name: str) -> RemoteCheckpointFolder:
        return RemoteCheckpointFolder(f"{self.url.rstrip('/')}/{name}")

    @property
    def name(self) -> str:
        """The name of the remote folder, which is the last part of its URL."""
        return self.url.rstrip("/").rpartition("/")[2]

    @property
    def parent(self) -> RemoteCheckpointFolder:
        """The remote folder that contains this folder."""
        return RemoteCheckpointFolder(self.url.rstrip("/").rpartition("/")[0])

    def check_protocol(self) -> RemoteCheckpointFolder:
        """Check that the URL's protocol, such as `s3`, is supported, and return `self`. No connection is made.

        Raises
        ------
        ScenarioError : fsspec does not know the protocol, or the package for it is not installed.
        """
        try:
            _resolve_filesystem(self.url)
        except (ValueError, ImportError) as error:
            raise ScenarioError(f"checkpoint.path: {self.url}: {error}") from error
        return self

    def check_access(self) -> None:
        """Check that checkpoints can be kept in this folder, by writing, listing, reading and deleting a test file.

        Raises
        ------
        ScenarioError : one of the four operations fails, for example because the bucket does not exist.
        """
        name = f".fedsim-access-{secrets.token_hex(8)}"
        try:
            with self._open_filesystem() as (files, root):
                _create_remote_folder(files, root)
                files.pipe_file(f"{root}/{name}", b"test")
                try:
                    files.ls(root)
                    files.cat_file(f"{root}/{name}")
                finally:
                    files.rm_file(f"{root}/{name}")
        except DiskError as error:
            raise ScenarioError(
                f"checkpoint.path: {error}; the bucket must already exist, and every machine needs credentials to "
                "list, read, write and delete its objects"
            ) from error

    def list_entry_names(self, kind: str = "directory") -> list[str]:
        """Return the sorted names of the remote folder's subfolders, or of its files if `kind` is "file"."""
        with self._open_filesystem() as (files, root):
            try:
                entries = files.ls(root, detail=True)
            except FileNotFoundError:
                return []
            return sorted(entry["name"].rstrip("/").rpartition("/")[2] for entry in entries if entry["type"] == kind)

    def has_file(self, name: str) -> bool:
        """Return whether the remote folder contains a file with the given name."""
        with self._open_filesystem() as (files, root):
            return bool(files.exists(f"{root}/{name}"))

    def upload_file(self, file: Path, name: str) -> None:
        """Upload one local file to the remote folder, under the given name."""
        with self._open_filesystem() as (files, root):
            _create_remote_folder(files, root)
            files.put_file(str(file), f"{root}/{name}")

    def download_file(self, name: str, file: Path) -> None:
        """Download the file `name` from the remote folder to the local path `file`."""
        with self._open_filesystem() as (files, root):
            files.get_file(f"{root}/{name}", str(file))

    def upload(self, folder: Path) -> Digests:
        """Upload all files of a local folder to the remote folder, and return their SHA-256 digests and sizes."""
        digests = hash_files(folder)
        for name in digests:
            self.upload_file(folder / name, name)
        return digests

    def download(self, folder: Path, prefix: str = "") -> None:
        """Download the remote folder's files whose names begin with `prefix` into a local folder."""
        with self._open_filesystem() as (files, root):
            for path in files.ls(root, detail=False):
                name = path.rpartition("/")[2]
                if name.startswith(prefix):
                    files.get_file(path, str(folder / name))

    def remove(self, first: str | None = None) -> None:
        """Remove a remote checkpoint folder and its contents.

        The file named `first` is removed before all others. Pass the file that marks the checkpoint as complete, so
        that an interrupted removal does not leave a partial checkpoint that looks valid.
        """
        with self._open_filesystem() as (files, root):
            if first is not None and files.exists(f"{root}/{first}"):
                files.rm_file(f"{root}/{first}")
            if files.exists(root):
                files.rm(root, recursive=True)

    @contextmanager
    def _open_filesystem(self) -> Iterator[tuple[Any, str]]:
        try:
            files, root = _resolve_filesystem(self.url)
            files.invalidate_cache()  # other processes write here too
            yield files, root.rstrip("/")
        except Exception as error:  # each store's library has exceptions of its own
            raise DiskError(f"{self.url}: cannot access this remote folder: {error!r}") from error


def _resolve_filesystem(url: str) -> tuple[Any, str]:
    from fsspec.core import url_to_fs  # imported here, because most runs and studies use no URL

    files, root = url_to_fs(url)
    return files, root


def _create_remote_folder(files: Any, root: str) -> None:
    """Create a folder in remote storage, such as S3. If its bucket does not exist, do nothing.

    The check is needed because fsspec's `makedirs` would create the missing bucket.
    """
    bucket = root.partition("/")[0]  # empty on file systems with absolute paths
    if not bucket or files.exists(bucket):
        files.makedirs(root, exist_ok=True)


def hash_files(folder: Path) -> Digests:
    """Return the SHA-256 digest and the size of every file in a folder."""
    digests: Digests = {}
    for path in sorted(folder.iterdir()):
        with path.open("rb") as file:
            digests[path.name] = (file_digest(file, "sha256").hexdigest(), path.stat().st_size)
    return digests


def try_writing(node: Any, folder: str) -> str:
    """Create a test file in a folder. If that fails, return this machine's name and the cause."""
    try:
        Path(folder, f"{uuid4().hex}.test").touch()
    except OSError as error:
        return _describe_failed_access(Path(folder), error)
    return ""


def _describe_failed_access(folder: Path, error: OSError) -> str:
    is_hidden = isinstance(error, FileNotFoundError) and not folder.exists()
    return f"the machine {platform.node()} ({'it does not share the folder' if is_hidden else error.strerror})"


def call_node_with_remote_checkpoint(node: Any, method: str, arguments: Sequence[Any]) -> Any:
    """Call the named method of a node (a group of clients), and transfer its checkpoint files if they are remote.

    A node saves and restores checkpoints only in local folders. If the first of `arguments` is a remote folder, such as
    one on S3, the method therefore receives a temporary local folder instead. The files are downloaded into it before a
    restore, and uploaded from it after a save.
    """
    if not arguments or not isinstance(arguments[0], RemoteCheckpointFolder):
        try:
            return getattr(node, method)(*arguments)
        except FileNotFoundError as error:
            # A machine that joined during the run has not been checked.
            if method not in ("save", "restore") or arguments[0] is None or arguments[0].exists():
                raise
            machine = _describe_failed_access(arguments[0], error)
            raise DiskError(f"{arguments[0].parent} cannot be reached from {machine}; {SHARING_ADVICE}") from error
    remote, *rest = arguments
    if method == CHECK_ACCESS:
        return remote.check_protocol().check_access()
    with TemporaryDirectory(prefix="fedsim-") as name:
        if method == "restore":
            remote.download(Path(name), f"node-{node.index}.")  # the dot keeps node-1 from matching node-10
            node.restore(Path(name), *rest)
            return None
        getattr(node, method)(Path(name), *rest)
        return remote.upload(Path(name))
