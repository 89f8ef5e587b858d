"""FedScale's two device files (Lai et al., "FedScale: benchmarking model and system performance", ICML 2022).

Both are pickled mappings with one entry per device. Client i is the i-th entry. As in FedScale, the entries repeat if
there are more clients than devices.

- `client_behave_trace` has `active` and `inactive`, the seconds at which windows begin and end (both inclusive), and
  `finish_time`, after which the device's windows repeat.
- `client_device_capacity` has `computation`, the milliseconds of inference per example, and `communication`, in
  kilobits per second. Training takes three times as long as inference.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.system.safe_pickle import decode_key, load_safe_pickle

TRAINING = 3.0
"""The cost of a training step in forward passes. The backward pass costs two."""


def is_pickled(path: Path) -> bool:
    """Return whether a file starts with the first byte of a pickle, which no text starts with."""
    try:
        with path.open("rb") as stream:
            return stream.read(1) == b"\x80"
    except OSError:
        return False


def read_windows(path: Path, num_clients: int | None = None) -> tuple[Ids, Vector, Vector, Vector]:
    """Return the client, start and end of each half-open window, and each client's cycle length (N,).

    By default, there is one client per device.
    """
    entries = _read_device_entries(path, num_clients)
    rows: list[tuple[int, float, float]] = []
    lengths, problems = np.ones(len(entries)), []
    for client, (name, held) in enumerate(entries):
        start, end = (_to_finite_vector(held.get(key)) for key in ("active", "inactive"))
        finish = _to_finite_vector([held.get("finish_time")])
        if start is None or end is None or finish is None:
            problems.append(f"entry {name!r} has no numbers `active`, `inactive` and `finish_time`")
        elif len(start) != len(end) or (start < 0).any() or (end < start).any() or not finish[0] > 0:
            problems.append(f"entry {name!r}: each of `active` must have an `inactive` that is no earlier")
        else:
            lengths[client] = finish[0]
            # FedScale's windows include their end, and fedsim's do not.
            rows += [(client, float(a), float(np.nextafter(b, np.inf))) for a, b in zip(start, end, strict=True)]
    _raise_problems(path, problems)
    if not rows:
        raise ScenarioError(f"{path}: no device is ever available")
    owners, starts, ends = zip(*rows, strict=True)
    return np.array(owners, np.int64), np.array(starts), np.array(ends), lengths


def read_speeds(path: Path, num_clients: int, batch_size: int) -> list[Vector]:
    """Return the steps, uploaded bytes and downloaded bytes per second, each of shape (N,)."""
    entries = _read_device_entries(path, num_clients)
    found, problems = np.ones((len(entries), 2)), []
    for client, (name, held) in enumerate(entries):
        pair = _to_finite_vector([held.get("computation"), held.get("communication")])
        if pair is None or not (pair > 0).all():
            problems.append(f"entry {name!r} has no positive numbers `computation` and `communication`")
        else:
            found[client] = pair
    _raise_problems(path, problems)
    # A kilobit has 1024 bits. Upload and download have the same bandwidth.
    steps, link = 1000.0 / (TRAINING * batch_size * found[:, 0]), found[:, 1] * 1024 / 8
    return [steps, link, link.copy()]


def _read_device_entries(path: Path, num_clients: int | None) -> Sequence[tuple[str, dict[str, Any]]]:
    try:
        content = load_safe_pickle(path.read_bytes())
    except Exception as error:
        raise ScenarioError(f"{path}: cannot be read as a device file of FedScale: {error}") from error
    if not isinstance(content, dict) or not content or not all(isinstance(one, dict) for one in content.values()):
        raise ScenarioError(f"{path}: is not a FedScale device file: expected a mapping with a mapping for each device")
    devices = [
        (decode_key(name), {decode_key(key): value for key, value in held.items()}) for name, held in content.items()
    ]
    return [devices[client % len(devices)] for client in range(len(devices) if num_clients is None else num_clients)]


def _to_finite_vector(values: object) -> Vector | None:
    """Return the values as a vector if they are all finite numbers, and None otherwise."""
    try:
        found = np.asarray(values, dtype=np.float64)
    except (TypeError, ValueError):
        return None
    return found if found.ndim == 1 and np.isfinite(found).all() else None


def _raise_problems(path: Path, problems: Sequence[str]) -> None:
    if problems:
        raise ScenarioError("\n".join(_format_problems(path, list(dict.fromkeys(problems)))))


def _format_problems(path: Path, problems: Sequence[str], most: int = 20) -> Iterator[str]:
    yield from (f"{path}: {problem}" for problem in problems[:most])
    if len(problems) > most:
        yield f"{path}: ... and {len(problems) - most} more"
