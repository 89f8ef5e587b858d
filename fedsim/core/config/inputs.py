"""Find, resolve and hash the input files that a config refers to.

A field of type `InputPath` is resolved relative to the scenario's folder, with `~` expanded, and the file's content
becomes part of the run's identity. If the path is a folder, the config's method `inputs(folder)` lists the files that
it reads. They are keyed by role instead of by file name, so that renaming one does not change the identity.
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

from fedsim.core.config.annotations import get_item_type
from fedsim.core.config.class_cache import cache_per_class
from fedsim.core.errors import InputsChangedError, ScenarioError

Signature = tuple[int, int, int, int]
"""A file's size, mtime and ctime (ns), and inode. If these are unchanged, its content is assumed to be unchanged."""

SETTLED_NS = 2_000_000_000
"""File timestamps can be as coarse as two seconds, so a file younger than this may change without a new timestamp."""
ATTEMPTS = 3
TREE = "/"
"""The suffix that marks an input's role (its key in `inputs`) as a whole folder with all files below it."""
DOWNLOADED = "downloaded:"
"""The prefix that marks an input's role (its key in `inputs`) as a file that every machine downloads itself."""


@dataclass(frozen=True)
class Reads:
    """Marks a string field as an input path. With `or_name`, the value may instead be a name that is not a file."""

    or_name: bool = False


InputPath = Annotated[str, Reads()]
"""A file or folder that a run reads; relative paths start at the scenario's folder."""


@dataclass(frozen=True)
class InputFile:
    """An input file: the config key that names it, its name within that key's folder (its role), and its path."""

    key: tuple[str, ...]
    role: str
    path: Path


@dataclass(frozen=True)
class HashedInput:
    """An input file with the hash of its content. `signature` is None if the file changed too recently to trust it."""

    key: tuple[str, ...]
    role: str
    path: str
    sha256: str
    signature: Signature | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"{'.'.join(self.key)}: {self.path}"

    @property
    def is_tree(self) -> bool:
        """Whether this input is a whole folder."""
        return self.role.endswith(TREE)

    @property
    def is_copied(self) -> bool:
        """Whether this input is copied to other machines and to buckets. Folders and downloads are only hashed."""
        return not self.is_tree and not self.role.startswith(DOWNLOADED)


_sent: ContextVar[tuple[str, str] | None] = ContextVar("sent", default=None)


@contextmanager
def using_transferred_files(root: str | os.PathLike[str], home: str) -> Iterator[None]:
    """Read input files from the copies that another machine sent. They lie under `root`, at their original paths.

    `home` is the home folder on that machine.
    """
    token = _sent.set((os.fspath(root), home))
    try:
        yield
    finally:
        _sent.reset(token)


def resolve_local_path(path: str | os.PathLike[str]) -> str:
    """Return the local path of a file: that of its transferred copy if there is one, and otherwise `path` itself."""
    given, sent = os.fspath(path), _sent.get()
    if sent is None:
        return given
    copy = sent[0] + os.path.abspath(given)  # os.path.join would drop the prefix before an absolute path
    return copy if os.path.exists(copy) else given


def place_of(path: str | os.PathLike[str], folder: str | os.PathLike[str] = "") -> Path:
    """Resolve a path: expand `~`, and interpret a relative path from `folder`.

    >>> str(place_of("a/b.csv", "/data")), str(place_of("/b.csv", "/data"))
    ('/data/a/b.csv', '/b.csv')
    """
    given, sent = os.fspath(path), _sent.get()
    if sent is not None and (given == "~" or given.startswith("~/")):
        given = sent[1] + given[1:]
    return Path(resolve_local_path(Path(folder, os.path.expanduser(given))))


def get_input_marker(annotation: Any) -> Reads | None:
    """Return the `Reads` marker of a type, or None if it is not an input path. `Path` always is one.

    >>> get_input_marker(InputPath | None), get_input_marker(str), get_input_marker(list[InputPath])
    (Reads(or_name=False), None, None)
    """
    origin = get_origin(annotation)
    if origin is Annotated:
        inner, *marks = get_args(annotation)
        return next((mark for mark in marks if isinstance(mark, Reads)), None) or get_input_marker(inner)
    if origin in (Union, UnionType):
        return next((mark for mark in map(get_input_marker, get_args(annotation)) if mark is not None), None)
    return Reads() if annotation is Path else None


@cache_per_class
def get_field_types(cls: type) -> Mapping[str, Any]:
    """Return the types of a config's fields, including their `Annotated` metadata."""
    return get_type_hints(cls, include_extras=True)


def iterate_input_files(
    config: Any, folder: str, key: tuple[str, ...] = (), annotation: Any = Any
) -> Iterator[InputFile]:
    """Yield every input file of a config and its nested configs. `annotation` is the type of the enclosing field."""
    if is_dataclass(config) and not isinstance(config, type):
        named: Mapping[str, Mapping[str, Path]] = config.inputs(folder) if hasattr(config, "inputs") else {}
        for one in fields(config):
            where = (*key, one.name)
            if one.name in named:
                yield from (InputFile(where, role, path) for role, path in named[one.name].items())
            elif not one.metadata.get("internal"):
                yield from iterate_input_files(
                    getattr(config, one.name), folder, where, get_field_types(type(config))[one.name]
                )
    elif isinstance(config, Mapping):
        for name, value in config.items():
            yield from iterate_input_files(value, folder, (*key, str(name)), get_item_type(annotation, name))
    elif isinstance(config, list | tuple):
        for number, value in enumerate(config):
            if not isinstance(value, int | float):  # skip numbers quickly, because their lists can be long
                yield from iterate_input_files(
                    value, folder, (*key, str(number)), get_item_type(annotation, str(number))
                )
    elif isinstance(found := placed(config, annotation, folder), Path):
        yield InputFile(key, "", found)


def placed(value: Any, annotation: Any, folder: str) -> Any:
    """Return a value with its input paths resolved, including those inside lists, mappings and configs.

    >>> placed(["a.csv", 1], list[InputPath | int], "/data")
    [PosixPath('/data/a.csv'), 1]
    """
    if not _may_hold_paths(annotation):
        return value
    if isinstance(value, str | Path):
        mark, found = get_input_marker(annotation), place_of(value, folder)
        return value if mark is None or (mark.or_name and not found.is_file()) else found
    if isinstance(value, Mapping):
        return {name: placed(inner, get_item_type(annotation, name), folder) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(placed(one, get_item_type(annotation, str(k)), folder) for k, one in enumerate(value))
    if is_dataclass(value) and not isinstance(value, type):
        kinds = {one.name: get_field_types(type(value))[one.name] for one in fields(value) if one.init}
        held = {name: kind for name, kind in kinds.items() if _may_hold_paths(kind)}
        return replace(value, **{name: placed(getattr(value, name), kind, folder) for name, kind in held.items()})
    return value


@lru_cache(maxsize=1024)
def _may_hold_paths(annotation: Any) -> bool:
    config = isinstance(annotation, type) and is_dataclass(annotation)
    return config or get_input_marker(annotation) is not None or any(map(_may_hold_paths, get_args(annotation)))


def hash_input(file: InputFile, known: Sequence[HashedInput] = ()) -> HashedInput:
    """Hash an input file or folder.

    It is not read again if its signature matches an entry of `known` or an earlier call in this process.

    Raises
    ------
    ScenarioError : the input cannot be read, or it keeps changing.
    """
    path, sent = os.path.abspath(file.path), _sent.get()
    if sent is not None:  # record the path that the file has on the original machine
        path = path.removeprefix(sent[0])
    place, signed = resolve_local_path(path), _read_folder_signature if file.role.endswith(TREE) else read_signature
    try:
        for _ in range(ATTEMPTS):
            now = signed(place)
            before = (one.sha256 for one in known if one.path == path and one.signature == now)
            digest = next(before, None) or (_kept_sha256 if _is_settled(now) else _hash_path)(place, now)
            if signed(place) == now:  # otherwise it changed while it was being read
                return HashedInput(file.key, file.role, path, digest, now if _is_settled(now) else None)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ScenarioError(f"{'.'.join(file.key)}: {path} cannot be read: {reason}") from error
    raise ScenarioError(f"{'.'.join(file.key)}: {path} is being written; try again when it is complete")


def read_signature(path: str) -> Signature:
    """Return a file's `Signature`. Raises OSError if the path is not a regular file."""
    found = os.stat(path)
    if not S_ISREG(found.st_mode):
        raise OSError("it is not a regular file")
    return found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino


def iterate_files(folder: str, prefix: str = "") -> Iterator[str]:
    """Yield the relative paths of all files below a folder, sorted by name. Hidden files and folders are skipped."""
    with os.scandir(folder) as entries:
        found = sorted(
            (entry.name, entry.is_dir()) for entry in entries if not entry.name.startswith((".", "__MACOSX"))
        )
    for name, is_folder in found:
        if is_folder:
            yield from iterate_files(os.path.join(folder, name), f"{prefix}{name}/")
        else:
            yield prefix + name


def _read_folder_signature(folder: str) -> Signature:
    """Return the total size and the latest times of the files below a folder, and a hash of their signatures."""
    size = changed = touched = 0
    found = sha256()
    for name in iterate_files(folder):
        try:
            one = read_signature(os.path.join(folder, name))
        except OSError as error:
            raise OSError(f"{name}: {error.strerror or error}") from error
        size, changed, touched = size + one[0], max(changed, one[1]), max(touched, one[2])
        found.update(os.fsencode(f"{name}\0{one}"))
    return size, changed, touched, int.from_bytes(found.digest()[:6])


def _is_settled(found: Signature) -> bool:
    return time.time_ns() - max(found[1], found[2]) > SETTLED_NS


def _hash_path(path: str, state: Signature) -> str:
    if os.path.isdir(path):
        found = sha256()
        for name in iterate_files(path):
            found.update(os.fsencode(f"{name}\0{_hash_path(os.path.join(path, name), state)}"))
        return found.hexdigest()
    with open(path, "rb") as stream:
        return file_digest(stream, "sha256").hexdigest()


_kept_sha256 = lru_cache(maxsize=1024)(_hash_path)  # keyed by path and signature, so a changed file is read again


def require_unchanged(
    before: Sequence[HashedInput], now: Sequence[HashedInput] | None = None, since: str = "while it was read"
) -> None:
    """Raise InputsChangedError if the files `now` differ from `before`. If `now` is None, hash them again."""
    lines = describe_input_changes(before, rehash_inputs(before) if now is None else now)
    if lines:
        raise InputsChangedError("\n".join(f"{line}; it changed {since}" for line in lines))


def rehash_inputs(inputs: Sequence[HashedInput]) -> tuple[HashedInput, ...]:
    """Hash the same files again. Raises ScenarioError if one is no longer readable."""
    return tuple(hash_input(InputFile(one.key, one.role, Path(one.path)), (one,)) for one in inputs)


def describe_input_changes(before: Sequence[HashedInput], now: Sequence[HashedInput]) -> list[str]:
    """Return a line for each input that was changed, added or removed. A renamed file counts as unchanged.

    >>> describe_input_changes(
    ...     [HashedInput(("data", "path"), "", "/d.npz", "aaaaaaaaaaaa")],
    ...     [HashedInput(("data", "path"), "", "/d.npz", "bb")],
    ... )
    ['data.path: /d.npz: sha256 was aaaaaaaa, is bb']
    """
    old, new = ({(one.key, one.role): one for one in inputs} for inputs in (before, now))
    lines = []
    for place, one in old.items():
        other = new.get(place)
        if other is None:
            lines.append(f"{one}: is no longer an input of the run (its sha256 was {one.sha256[:8]})")
        elif other.sha256 != one.sha256:
            moved = f" (was {one.path})" if other.path != one.path else ""
            lines.append(f"{other}{moved}: sha256 was {one.sha256[:8]}, is {other.sha256[:8]}")
    lines += [
        f"{one}: is a new input of the run (its sha256 is {one.sha256[:8]})"
        for place, one in new.items()
        if place not in old
    ]
    return lines
