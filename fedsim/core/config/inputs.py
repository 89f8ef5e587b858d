"""What a run reads: which fields of a config are paths, where these point, and what the files there hold.

A config marks a field as `InputPath`, and with it says everything: where relative paths start, `~`, and that the
content of the file is part of what the run is. Where the path is a folder, the method `inputs(folder)` names the files
that are read in it, by what they are and not by how they are called.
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

from fedsim.core.config.annotations import inside
from fedsim.core.config.class_cache import of_class
from fedsim.core.errors import InputsChangedError, ScenarioError

Signature = tuple[int, int, int, int]
"""Size, times of the last change of content and of anything (ns), inode: equal, and the file is the one it was."""

SETTLED_NS = 2_000_000_000
"""A file younger than this may change again without a new time: file systems count in steps of up to two seconds."""
ATTEMPTS = 3
TREE = "/"
"""A role that ends in this character stands for a folder with all files below it, however many they are."""


@dataclass(frozen=True)
class Reads:
    """Marks a text field that names what a run reads. `or_name`: it may also be a name of something that is no file."""

    or_name: bool = False


InputPath = Annotated[str, Reads()]
"""A file or folder that a run reads; relative paths start at the scenario's folder."""


@dataclass(frozen=True)
class InputFile:
    """A file that a config names: at which key, as what (a folder has several), and where."""

    key: tuple[str, ...]
    role: str
    path: Path


@dataclass(frozen=True)
class Input:
    """A file that a run reads, and what it holds. `signature` is None while the file is too young to be trusted."""

    key: tuple[str, ...]
    role: str
    path: str
    sha256: str
    signature: Signature | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"{'.'.join(self.key)}: {self.path}"

    @property
    def is_tree(self) -> bool:
        """Whether it is a whole folder. Such an input is hashed, but never copied to other machines or to buckets."""
        return self.role.endswith(TREE)


_sent: ContextVar[tuple[str, str] | None] = ContextVar("sent", default=None)


@contextmanager
def sent_along(root: str | os.PathLike[str], home: str) -> Iterator[None]:
    """Read files of another machine where they lie on this one: below `root`, by the paths that they have there.

    `home` is what `~` means there.
    """
    token = _sent.set((os.fspath(root), home))
    try:
        yield
    finally:
        _sent.reset(token)


def here(path: str | os.PathLike[str]) -> str:
    """Return where a file lies on this machine: where its path says, unless it was sent along."""
    given, sent = os.fspath(path), _sent.get()
    if sent is None:
        return given
    copy = sent[0] + os.path.abspath(given)  # as text: os.path.join forgets what stands before an absolute path
    return copy if os.path.exists(copy) else given


def place_of(path: str | os.PathLike[str], folder: str | os.PathLike[str] = "") -> Path:
    """Return where a path points: `~` is a home folder, and a relative path starts at `folder`.

    >>> str(place_of("a/b.csv", "/data")), str(place_of("/b.csv", "/data"))
    ('/data/a/b.csv', '/b.csv')
    """
    given, sent = os.fspath(path), _sent.get()
    if sent is not None and (given == "~" or given.startswith("~/")):
        given = sent[1] + given[1:]
    return Path(here(Path(folder, os.path.expanduser(given))))


def reads(annotation: Any) -> Reads | None:
    """Return the mark of a field's type, if it is one of an input, as every `Path` is.

    >>> reads(InputPath | None), reads(str), reads(list[InputPath])
    (Reads(or_name=False), None, None)
    """
    origin = get_origin(annotation)
    if origin is Annotated:
        inner, *marks = get_args(annotation)
        return next((mark for mark in marks if isinstance(mark, Reads)), None) or reads(inner)
    if origin in (Union, UnionType):
        return next((mark for mark in map(reads, get_args(annotation)) if mark is not None), None)
    return Reads() if annotation is Path else None


@of_class
def types_of(cls: type) -> Mapping[str, Any]:
    """Return the types of a config's fields, with their marks."""
    return get_type_hints(cls, include_extras=True)


def files_of(config: Any, folder: str, key: tuple[str, ...] = (), annotation: Any = Any) -> Iterator[InputFile]:
    """Yield every file that a config, or a config inside it, reads; `annotation` is the type of its place."""
    if is_dataclass(config) and not isinstance(config, type):
        named: Mapping[str, Mapping[str, Path]] = config.inputs(folder) if hasattr(config, "inputs") else {}
        for one in fields(config):
            where = (*key, one.name)
            if one.name in named:
                yield from (InputFile(where, role, path) for role, path in named[one.name].items())
            else:
                yield from files_of(getattr(config, one.name), folder, where, types_of(type(config))[one.name])
    elif isinstance(config, Mapping):
        for name, value in config.items():
            yield from files_of(value, folder, (*key, str(name)), inside(annotation, name))
    elif isinstance(config, list | tuple):
        for number, value in enumerate(config):
            if not isinstance(value, int | float):  # lists of numbers may be long, and name no file
                yield from files_of(value, folder, (*key, str(number)), inside(annotation, str(number)))
    elif isinstance(found := placed(config, annotation, folder), Path):
        yield InputFile(key, "", found)


def placed(value: Any, annotation: Any, folder: str) -> Any:
    """Return a value of some type with the paths in it, also in lists and mappings, where they point.

    >>> placed(["a.csv", 1], list[InputPath | int], "/data")
    [PosixPath('/data/a.csv'), 1]
    """
    if not _may_hold_paths(annotation):
        return value
    if isinstance(value, str | Path):
        mark, found = reads(annotation), place_of(value, folder)
        return value if mark is None or (mark.or_name and not found.is_file()) else found
    if isinstance(value, Mapping):
        return {name: placed(inner, inside(annotation, name), folder) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(placed(one, inside(annotation, str(k)), folder) for k, one in enumerate(value))
    if is_dataclass(value) and not isinstance(value, type):
        kinds = {one.name: types_of(type(value))[one.name] for one in fields(value) if one.init}
        held = {name: kind for name, kind in kinds.items() if _may_hold_paths(kind)}
        return replace(value, **{name: placed(getattr(value, name), kind, folder) for name, kind in held.items()})
    return value


@lru_cache(maxsize=1024)
def _may_hold_paths(annotation: Any) -> bool:
    config = isinstance(annotation, type) and is_dataclass(annotation)
    return config or reads(annotation) is not None or any(map(_may_hold_paths, get_args(annotation)))


def content(file: InputFile, known: Sequence[Input] = ()) -> Input:
    """Return a file with the hash of its content.

    The content is read, unless size, times and inode are those under which it is `known` or was read in this process.

    Raises
    ------
    ScenarioError : it cannot be read, or is being written.
    """
    path, sent = os.path.abspath(file.path), _sent.get()
    if sent is not None:  # it is called what it is called where it comes from
        path = path.removeprefix(sent[0])
    place, signed = here(path), _tree_signature if file.role.endswith(TREE) else signature
    try:
        for _ in range(ATTEMPTS):
            now = signed(place)
            before = (one.sha256 for one in known if one.path == path and one.signature == now)
            digest = next(before, None) or (_kept_sha256 if _settled(now) else _sha256)(place, now)
            if signed(place) == now:  # else it was written to while it was read
                return Input(file.key, file.role, path, digest, now if _settled(now) else None)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ScenarioError(f"{'.'.join(file.key)}: {path} cannot be read: {reason}") from error
    raise ScenarioError(f"{'.'.join(file.key)}: {path} is being written; try again when it is whole")


def signature(path: str) -> Signature:
    """Return size, times and inode of a regular file; raises OSError when there is none."""
    found = os.stat(path)
    if not S_ISREG(found.st_mode):
        raise OSError("it is no regular file")
    return found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino


def files_below(folder: str, prefix: str = "") -> Iterator[str]:
    """Yield the relative paths of all files below a folder, sorted by name. Hidden files and folders are skipped."""
    with os.scandir(folder) as entries:
        found = sorted(
            (entry.name, entry.is_dir()) for entry in entries if not entry.name.startswith((".", "__MACOSX"))
        )
    for name, is_folder in found:
        if is_folder:
            yield from files_below(os.path.join(folder, name), f"{prefix}{name}/")
        else:
            yield prefix + name


def _tree_signature(folder: str) -> Signature:
    """Return the total size and the latest times of the files below a folder, and a hash of their signatures."""
    size = changed = touched = 0
    found = sha256()
    for name in files_below(folder):
        try:
            one = signature(os.path.join(folder, name))
        except OSError as error:
            raise OSError(f"{name}: {error.strerror or error}") from error
        size, changed, touched = size + one[0], max(changed, one[1]), max(touched, one[2])
        found.update(os.fsencode(f"{name}\0{one}"))
    return size, changed, touched, int.from_bytes(found.digest()[:6])


def _settled(found: Signature) -> bool:
    return time.time_ns() - max(found[1], found[2]) > SETTLED_NS


def _sha256(path: str, state: Signature) -> str:
    if os.path.isdir(path):
        found = sha256()
        for name in files_below(path):
            found.update(os.fsencode(f"{name}\0{_sha256(os.path.join(path, name), state)}"))
        return found.hexdigest()
    with open(path, "rb") as stream:
        return file_digest(stream, "sha256").hexdigest()


_kept_sha256 = lru_cache(maxsize=1024)(_sha256)  # by path and signature: a file that changed is read anew


def hold(before: Sequence[Input], now: Sequence[Input] | None = None, since: str = "while it was read") -> None:
    """Raise InputsChangedError unless all files hold what they held; None looks at them now."""
    lines = changes(before, renewed(before) if now is None else now)
    if lines:
        raise InputsChangedError("\n".join(f"{line}; it changed {since}" for line in lines))


def renewed(inputs: Sequence[Input]) -> tuple[Input, ...]:
    """Return the same files as they are now; raises ScenarioError for one that cannot be read any more."""
    return tuple(content(InputFile(one.key, one.role, Path(one.path)), (one,)) for one in inputs)


def changes(before: Sequence[Input], now: Sequence[Input]) -> list[str]:
    """Return a line for every input that holds something else, is new, or is not read any more; names do not count.

    >>> changes([Input(("data", "path"), "", "/d.npz", "aaaaaaaaaaaa")], [Input(("data", "path"), "", "/d.npz", "bb")])
    ['data.path: /d.npz: sha256 was aaaaaaaa, is bb']
    """
    old, new = ({(one.key, one.role): one for one in inputs} for inputs in (before, now))
    lines = []
    for place, one in old.items():
        other = new.get(place)
        if other is None:
            lines.append(f"{one}: is not read any more, sha256 was {one.sha256[:8]}")
        elif other.sha256 != one.sha256:
            moved = f" (was {one.path})" if other.path != one.path else ""
            lines.append(f"{other}{moved}: sha256 was {one.sha256[:8]}, is {other.sha256[:8]}")
    lines += [
        f"{one}: was not read before, sha256 is {one.sha256[:8]}" for place, one in new.items() if place not in old
    ]
    return lines
