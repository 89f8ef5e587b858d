"""Read the JSON files of the LEAF benchmark (Caldas et al. 2018), which list users and their examples."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.files import read_file_bytes


@dataclass(frozen=True)
class LeafUsers:
    """The users (clients) of a LEAF benchmark dataset: names, features `x`, labels `y` and each example's user."""

    names: tuple[str, ...]
    x: npt.NDArray[np.float32]
    y: Ints
    user_indices: Ints


def list_json_files(folder: Path) -> list[Path]:
    """Return the JSON files directly inside a folder, sorted by name."""
    return sorted(path for path in folder.glob("*.json") if path.is_file()) if folder.is_dir() else []


def read_leaf_users(files: Sequence[Path], size: int, classes: int, max_users: int | None = None) -> LeafUsers:
    """Read the examples of the first `max_users` users (default: all) from the JSON files of a LEAF dataset.

    Each example must have `size` features. The files are read in order, and reading stops once there are enough users.

    Raises
    ------
    ScenarioError : a file is not in LEAF's format, or has examples of another size or labels out of range.
    """
    names: list[str] = []
    parts: list[tuple[npt.NDArray[np.float32], Ints]] = []
    for path in files:
        for name, x, y in _read_users(path, size, classes):
            if name in names:
                raise ScenarioError(f"data.path: {path}: user {name} is listed twice; remove the duplicate")
            names.append(name)
            parts.append((x, y))
            if len(names) == max_users:
                break
        if len(names) == max_users:
            break
    if not names:
        raise ScenarioError(f"data.path: no user in {', '.join(map(str, files))} has an example")
    owners = np.repeat(np.arange(len(names)), [len(y) for _, y in parts])
    x = np.concatenate([x for x, _ in parts])
    y = np.concatenate([y for _, y in parts])
    return LeafUsers(tuple(names), x, y, owners)


def read_user_records(path: Path) -> list[tuple[str, Any]]:
    """Return the name and the entry of `user_data` of each user in one LEAF file."""
    try:
        content: Any = json.loads(read_file_bytes(path))
        return [(str(name), content["user_data"][name]) for name in content["users"]]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        reason = f"lacks {error}" if isinstance(error, KeyError) else str(error)
        raise ScenarioError(f"data.path: {path} is not a LEAF file ({{users, user_data}} in JSON): {reason}") from error


def _read_users(path: Path, size: int, classes: int) -> Iterator[tuple[str, npt.NDArray[np.float32], Ints]]:
    """Yield the name, features and labels of each user in one LEAF file. Users without examples are skipped."""
    for name, examples in read_user_records(path):
        try:
            x = np.asarray(examples["x"], np.float32)
            y = np.asarray(examples["y"])
        except (ValueError, KeyError, TypeError) as error:
            raise ScenarioError(
                f"data.path: {path}: user {name}: x and y should be lists of numbers: {error}"
            ) from error
        if not len(y) and not len(x):
            continue
        problem = _check_examples(x, y, size, classes)
        if problem:
            raise ScenarioError(f"data.path: {path}: user {name}: {problem}")
        yield name, x, y.astype(np.int64)


def _check_examples(x: npt.NDArray[np.float32], y: npt.NDArray[Any], size: int, classes: int) -> str | None:
    if x.ndim != 2 or x.shape[1] != size:
        return f"x should be rows of {size} numbers, got shape {x.shape}"
    if y.shape != x.shape[:1]:
        return f"x has {len(x)} examples, but the labels have shape {y.shape}"
    if y.dtype.kind not in "iu" or y.min() < 0 or y.max() >= classes:
        return f"labels should be whole numbers from 0 to {classes - 1}"
    if not np.isfinite(x).all():
        return "x holds NaN or infinite numbers"
    return None
