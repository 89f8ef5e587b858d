"""Find, resolve and hash the input files that a config refers to.

A field of type `InputPath` is resolved relative to the scenario's folder, with `~` expanded. The file's content becomes
part of the hash that identifies the run. If the path is a folder, the config's method `inputs(folder)` lists the files
that it reads. Each file has a role, a name that says what it is for, so renaming the file does not change the hash.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import lru_cache
from hashlib import file_digest, sha256
from pathlib import Path
from stat import S_ISREG
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

from fedsim.core.config.annotations import get_container_item_type
from fedsim.core.config.class_cache import cache_per_class
from fedsim.core.errors import InputsChangedError, ScenarioError

FileSignature = tuple[int, int, int, int]
"""A file's size, mtime and ctime (ns), and inode. If these are unchanged, its content is assumed to be unchanged."""

SETTLED_NS = 2_000_000_000
"""File timestamps can be as coarse as two seconds, so a file younger than this may change without a new timestamp."""
ATTEMPTS = 3
FOLDER_SUFFIX = "/"
"""The suffix that marks an input's role (its key in `inputs`) as a whole folder with all files below it."""
DOWNLOAD_PREFIX = "downloaded:"
"""The prefix that marks an input's role (its key in `inputs`) as a file that every machine downloads itself."""
PYTORCH_SUFFIX = " of torch"
"""The end of the role of PyTorch's METADATA file, which is an input if a scenario names one of PyTorch's classes."""


@dataclass(frozen=True)
class InputPathMarker:
    """A type annotation that marks a string field of a config class as the path of an input file.

    With `or_name=True`, the field accepts either a path or a plain name. fedsim does not look for a file if the value
    is a plain name.
    """

    or_name: bool = False


InputPath = Annotated[str, InputPathMarker()]
"""A file or folder that a run reads; relative paths start at the scenario's folder."""


@dataclass(frozen=True)
class InputFile:
    """A file that a run reads, such as a dataset, with the scenario key that refers to it.

    Attributes
    ----------
    key : the config key that names the file or its folder.
    role : a label that distinguishes the files if one key refers to several. Otherwise it is empty.
    path : the location of the file.
    """

    key: tuple[str, ...]
    role: str
    path: Path


@dataclass(frozen=True)
class HashedInputFile:
    """An input file of a run, with the SHA-256 hash of its content.

    The attribute `signature` records the file's size and timestamps. While these stay the same, fedsim does not hash
    the file again. `signature` is None for a file that was modified just before hashing, because a second quick change
    might leave the timestamps the same.
    """

    key: tuple[str, ...]
    role: str
    path: str
    sha256: str
    signature: FileSignature | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"{'.'.join(self.key)}: {self.path}"

    @property
    def is_folder(self) -> bool:
        """Whether this input of a run, such as a dataset, is a whole folder rather than a single file."""
        return self.role.endswith(FOLDER_SUFFIX)

    @property
    def is_copied_to_other_machines(self) -> bool:
        """Whether this input file of a run is copied to cluster machines and to cloud storage.

        Folders, downloaded files and PyTorch's METADATA file are not copied.
        """
        return not (self.is_folder or self.role.startswith(DOWNLOAD_PREFIX) or self.role.endswith(PYTORCH_SUFFIX))


_transfer: ContextVar[tuple[str, str] | None] = ContextVar("sent", default=None)


@contextmanager
def using_transferred_files(root: str | os.PathLike[str], home: str) -> Iterator[None]:
    """Return a context manager in which a run's input files are read from copies that another machine sent.

    A file with the original path `/data/a.csv` is read from `<root>/data/a.csv`. The argument `home` is the home folder
    on the sending machine.
    """
    token = _transfer.set((os.fspath(root), home))
    try:
        yield
    finally:
        _transfer.reset(token)


def resolve_local_path(path: str | os.PathLike[str]) -> str:
    """Return where to read an input file, such as a dataset, on this machine.

    This is the local copy if another machine of the cluster sent the file, and otherwise `path` itself.
    """
    text = os.fspath(path)
    transfer = _transfer.get()
    if transfer is None:
        return text
    copy = transfer[0] + os.path.abspath(text)  # os.path.join would drop the prefix before an absolute path
    return copy if os.path.exists(copy) else text


def resolve_path(path: str | os.PathLike[str], folder: str | os.PathLike[str] = "") -> Path:
    """Resolve a path: expand `~`, and interpret a relative path from `folder`.

    >>> str(resolve_path("a/b.csv", "/data")), str(resolve_path("/b.csv", "/data"))
    ('/data/a/b.csv', '/b.csv')
    """
    text = os.fspath(path)
    transfer = _transfer.get()
    if transfer is not None and (text == "~" or text.startswith("~/")):
        text = transfer[1] + text[1:]
    return Path(resolve_local_path(Path(folder, os.path.expanduser(text))))


def get_cache_folder() -> Path:
    """Return the folder of downloaded datasets: `FEDSIM_DATA`, or `fedsim` in the user's cache folder."""
    configured = os.environ.get("FEDSIM_DATA")
    if configured:
        return Path(configured).expanduser()
    return Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "fedsim"


def get_input_path_marker(annotation: Any) -> InputPathMarker | None:
    """Return the `InputPathMarker` of a config field's type if the field holds an input file's path, else None.

    A field of type `Path` always counts as an input path.

    >>> get_input_path_marker(InputPath | None), get_input_path_marker(str), get_input_path_marker(list[InputPath])
    (InputPathMarker(or_name=False), None, None)
    """
    origin = get_origin(annotation)
    if origin is Annotated:
        inner, *marks = get_args(annotation)
        return next((mark for mark in marks if isinstance(mark, InputPathMarker)), None) or get_input_path_marker(inner)
    if origin in (Union, UnionType):
        return next((mark for mark in map(get_input_path_marker, get_args(annotation)) if mark is not None), None)
    return InputPathMarker() if annotation is Path else None


@cache_per_class
def get_field_types(cls: type) -> Mapping[str, Any]:
    """Return the types of a config's fields, including their `Annotated` metadata."""
    return get_type_hints(cls, include_extras=True)


def iterate_input_files(
    config: Any, folder: str, key: tuple[str, ...] = (), annotation: Any = Any
) -> Iterator[InputFile]:
    """Yield every input file, such as a dataset, that a scenario section or its subsections refer to.

    Parameters
    ----------
    config : the scenario section to search.
    folder : the folder against which relative paths are resolved.
    key : the location of the section in the scenario, such as `("data",)`.
    annotation : the declared type of the section.
    """
    if config is None or type(config) in (bool, int, float):
        return
    if is_dataclass(config) and not isinstance(config, type):
        listed: Mapping[str, Mapping[str, Path]] = config.inputs(folder) if hasattr(config, "inputs") else {}
        for config_field in fields(config):
            field_key = (*key, config_field.name)
            if config_field.name in listed:
                yield from (InputFile(field_key, role, path) for role, path in listed[config_field.name].items())
            elif not config_field.metadata.get("internal"):
                yield from iterate_input_files(
                    getattr(config, config_field.name),
                    folder,
                    field_key,
                    get_field_types(type(config))[config_field.name],
                )
    elif isinstance(config, Mapping):
        for name, value in config.items():
            yield from iterate_input_files(value, folder, (*key, str(name)), get_container_item_type(annotation, name))
    elif isinstance(config, list | tuple):
        for number, value in enumerate(config):
            if not isinstance(value, int | float):  # skip numbers quickly, because their lists can be long
                yield from iterate_input_files(
                    value, folder, (*key, str(number)), get_container_item_type(annotation, str(number))
                )
    elif isinstance(resolved := resolve_input_paths(config, annotation, folder), Path):
        yield InputFile(key, "", resolved)


def resolve_input_paths(value: Any, annotation: Any, folder: str) -> Any:
    """Resolve the paths of input files in a config value, including those in nested lists, mappings and configs.

    >>> resolve_input_paths(["a.csv", 1], list[InputPath | int], "/data")
    [PosixPath('/data/a.csv'), 1]
    """
    if not _type_may_hold_input_paths(annotation):
        return value
    if isinstance(value, str | Path):
        mark = get_input_path_marker(annotation)
        path = resolve_path(value, folder)
        return value if mark is None or (mark.or_name and not path.is_file()) else path
    if isinstance(value, Mapping):
        return {
            name: resolve_input_paths(inner, get_container_item_type(annotation, name), folder)
            for name, inner in value.items()
        }
    if isinstance(value, list | tuple):
        return type(value)(
            resolve_input_paths(item, get_container_item_type(annotation, str(k)), folder)
            for k, item in enumerate(value)
        )
    if is_dataclass(value) and not isinstance(value, type):
        types = {f.name: get_field_types(type(value))[f.name] for f in fields(value) if f.init}
        path_fields = {name: kind for name, kind in types.items() if _type_may_hold_input_paths(kind)}
        return replace(
            value,
            **{name: resolve_input_paths(getattr(value, name), kind, folder) for name, kind in path_fields.items()},
        )
    return value


@lru_cache(maxsize=1024)
def _type_may_hold_input_paths(annotation: Any) -> bool:
    config = isinstance(annotation, type) and is_dataclass(annotation)
    return (
        config
        or get_input_path_marker(annotation) is not None
        or any(map(_type_may_hold_input_paths, get_args(annotation)))
    )


def hash_input_file(file: InputFile, known: Sequence[HashedInputFile] = ()) -> HashedInputFile:
    """Hash the content of an input file or folder.

    An earlier hash is reused if the file's size and timestamps have not changed. Earlier hashes come from previous
    calls of this function, and from the already hashed files in the argument `known`.

    Raises
    ------
    ScenarioError : the input cannot be read, or it keeps changing.
    """
    # Every run may continue with another PyTorch. One that has it as an input keeps the hash with which it began.
    for entry in known if file.role.endswith(PYTORCH_SUFFIX) else ():
        if (entry.key, entry.role) == (file.key, file.role):
            return entry
    path = os.path.abspath(file.path)
    transfer = _transfer.get()
    if transfer is not None:  # record the path that the file has on the original machine
        path = path.removeprefix(transfer[0])
    local_path = resolve_local_path(path)
    read = _read_folder_metadata if file.role.endswith(FOLDER_SUFFIX) else read_file_size_and_timestamps
    try:
        for _ in range(ATTEMPTS):
            signature = read(local_path)
            known_hashes = (entry.sha256 for entry in known if entry.path == path and entry.signature == signature)
            digest = next(known_hashes, None) or (
                _hash_path_cached if _has_reliable_timestamps(signature) else _hash_path
            )(local_path, signature)
            if read(local_path) == signature:  # otherwise it changed while it was being read
                return HashedInputFile(
                    file.key, file.role, path, digest, signature if _has_reliable_timestamps(signature) else None
                )
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ScenarioError(f"{'.'.join(file.key)}: {path} cannot be read: {reason}") from error
    raise ScenarioError(f"{'.'.join(file.key)}: {path} is being written; try again when it is complete")


def read_file_size_and_timestamps(path: str) -> FileSignature:
    """Return the metadata that shows whether a file has changed: its size, mtime, ctime and inode.

    Raise OSError if the path is not a regular file.
    """
    stat = os.stat(path)
    if not S_ISREG(stat.st_mode):
        raise OSError("the path is not a regular file")
    return stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino


def iterate_files_in_folder(folder: str, prefix: str = "") -> Iterator[str]:
    """Yield the relative paths of all files below a folder, sorted by name. Hidden files and folders are skipped."""
    with os.scandir(folder) as entries:
        listing = sorted(
            (entry.name, entry.is_dir()) for entry in entries if not entry.name.startswith((".", "__MACOSX"))
        )
    for name, is_folder in listing:
        if is_folder:
            yield from iterate_files_in_folder(os.path.join(folder, name), f"{prefix}{name}/")
        else:
            yield prefix + name


def _read_folder_metadata(folder: str) -> FileSignature:
    """Return the metadata that shows whether a folder has changed, without reading its files.

    It consists of the files' total size, their latest timestamps, and a hash of the `stat` results of all files.
    """
    size = changed = touched = 0
    hasher = sha256()
    for name in iterate_files_in_folder(folder):
        try:
            signature = read_file_size_and_timestamps(os.path.join(folder, name))
        except OSError as error:
            raise OSError(f"{name}: {error.strerror or error}") from error
        size = size + signature[0]
        changed = max(changed, signature[1])
        touched = max(touched, signature[2])
        hasher.update(os.fsencode(f"{name}\0{signature}"))
    return size, changed, touched, int.from_bytes(hasher.digest()[:6])


def _has_reliable_timestamps(signature: FileSignature) -> bool:
    return time.time_ns() - max(signature[1], signature[2]) > SETTLED_NS


def _hash_path(path: str, signature: FileSignature) -> str:
    if os.path.isdir(path):
        hasher = sha256()
        for name in iterate_files_in_folder(path):
            hasher.update(os.fsencode(f"{name}\0{_hash_path(os.path.join(path, name), signature)}"))
        return hasher.hexdigest()
    with open(path, "rb") as stream:
        return file_digest(stream, "sha256").hexdigest()


_hash_path_cached = lru_cache(maxsize=1024)(_hash_path)  # keyed by path and signature, so a changed file is read again


def require_unchanged_input_files(
    before: Sequence[HashedInputFile], now: Sequence[HashedInputFile] | None = None, since: str = "while it was read"
) -> None:
    """Raise InputsChangedError if any input file has changed since it was hashed.

    `before` holds the earlier hashes and `now` the current ones. If `now` is None, the files are hashed again.
    """
    lines = describe_input_changes(before, rehash_input_files(before) if now is None else now)
    if lines:
        raise InputsChangedError("\n".join(f"{line}; it changed {since}" for line in lines))


def rehash_input_files(inputs: Sequence[HashedInputFile]) -> tuple[HashedInputFile, ...]:
    """Hash a run's input files again. Raise ScenarioError if a file is no longer readable."""
    return tuple(hash_input_file(InputFile(entry.key, entry.role, Path(entry.path)), (entry,)) for entry in inputs)


def describe_input_changes(before: Sequence[HashedInputFile], now: Sequence[HashedInputFile]) -> list[str]:
    """Return a message for each input file of a run that was changed, added or removed. Renames do not count.

    >>> describe_input_changes(
    ...     [HashedInputFile(("data", "path"), "", "/d.npz", "aaaaaaaaaaaa")],
    ...     [HashedInputFile(("data", "path"), "", "/d.npz", "bb")],
    ... )
    ['data.path: /d.npz: sha256 was aaaaaaaa, is bb']
    """
    old, new = ({(entry.key, entry.role): entry for entry in inputs} for inputs in (before, now))
    lines = []
    for identity, entry in old.items():
        other = new.get(identity)
        if other is None:
            lines.append(f"{entry}: is no longer an input of the run (its sha256 was {entry.sha256[:8]})")
        elif other.sha256 != entry.sha256:
            moved = f" (was {entry.path})" if other.path != entry.path else ""
            lines.append(f"{other}{moved}: sha256 was {entry.sha256[:8]}, is {other.sha256[:8]}")
    lines += [
        f"{entry}: is a new input of the run (its sha256 is {entry.sha256[:8]})"
        for identity, entry in new.items()
        if identity not in old
    ]
    return lines
