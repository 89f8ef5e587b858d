"""FedScale's two device files (Lai et al., "FedScale: benchmarking model and system performance", ICML 2022).

Both are pickled mappings with an entry a device; client i is the i-th entry, and the first again after the last, as
there. `client_behave_trace` has `active` and `inactive`, the seconds at which windows begin and end, both included,
and `finish_time`, after which a device's windows begin anew. `client_device_capacity` has `computation`, the
milliseconds that a model's inference takes an example, three times which a training step takes, and `communication`,
kilobits a second.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.system.safe_pickle import unpickled, word

TRAINING = 3.0
"""Inferences that a training step takes: the backward pass costs two."""


def is_pickled(path: Path) -> bool:
    """Return whether a file begins as pickles do, and no text does."""
    try:
        with path.open("rb") as stream:
            return stream.read(1) == b"\x80"
    except OSError:
        return False


def windows(path: Path, num_clients: int | None = None) -> tuple[Ids, Vector, Vector, Vector]:
    """Return client, start and end (half-open) of each window, and the length (N,) after which a client starts again.

    Without a number of clients there are as many as devices.
    """
    entries = _entries(path, num_clients)
    rows: list[tuple[int, float, float]] = []
    lengths, problems = np.ones(len(entries)), []
    for client, (name, held) in enumerate(entries):
        start, end = (_numbers(held.get(key)) for key in ("active", "inactive"))
        finish = _numbers([held.get("finish_time")])
        if start is None or end is None or finish is None:
            problems.append(f"entry {name!r} has no numbers `active`, `inactive` and `finish_time`")
        elif len(start) != len(end) or (start < 0).any() or (end < start).any() or not finish[0] > 0:
            problems.append(f"entry {name!r}: each of `active` must have an `inactive` that is no earlier")
        else:
            lengths[client] = finish[0]
            # there a window holds its last moment, here it ends just before its end
            rows += [(client, float(a), float(np.nextafter(b, np.inf))) for a, b in zip(start, end, strict=True)]
    _refuse(path, problems)
    if not rows:
        raise ScenarioError(f"{path}: no device is ever there")
    owners, starts, ends = zip(*rows, strict=True)
    return np.array(owners, np.int64), np.array(starts), np.array(ends), lengths


def speeds(path: Path, num_clients: int, batch_size: int) -> list[Vector]:
    """Return each client's steps, bytes up and bytes down a second, (N,) each; a step has `batch_size` examples."""
    entries = _entries(path, num_clients)
    found, problems = np.ones((len(entries), 2)), []
    for client, (name, held) in enumerate(entries):
        pair = _numbers([held.get("computation"), held.get("communication")])
        if pair is None or not (pair > 0).all():
            problems.append(f"entry {name!r} has no positive numbers `computation` and `communication`")
        else:
            found[client] = pair
    _refuse(path, problems)
    # kilobits of 1024 bits -> bytes, the same both ways
    steps, link = 1000.0 / (TRAINING * batch_size * found[:, 0]), found[:, 1] * 1024 / 8
    return [steps, link, link.copy()]


def _entries(path: Path, num_clients: int | None) -> Sequence[tuple[str, dict[str, Any]]]:
    try:
        content = unpickled(path.read_bytes())
    except Exception as error:
        raise ScenarioError(f"{path}: cannot be read as a device file of FedScale: {error}") from error
    if not isinstance(content, dict) or not content or not all(isinstance(one, dict) for one in content.values()):
        raise ScenarioError(f"{path}: is no device file of FedScale: expected a mapping with a mapping for each device")
    devices = [(word(name), {word(key): value for key, value in held.items()}) for name, held in content.items()]
    return [devices[client % len(devices)] for client in range(len(devices) if num_clients is None else num_clients)]


def _numbers(values: object) -> Vector | None:
    """Return finite numbers, or None for anything else."""
    try:
        found = np.asarray(values, dtype=np.float64)
    except (TypeError, ValueError):
        return None
    return found if found.ndim == 1 and np.isfinite(found).all() else None


def _refuse(path: Path, problems: Sequence[str]) -> None:
    if problems:
        raise ScenarioError("\n".join(_told(path, list(dict.fromkeys(problems)))))


def _told(path: Path, problems: Sequence[str], most: int = 20) -> Iterator[str]:
    yield from (f"{path}: {problem}" for problem in problems[:most])
    if len(problems) > most:
        yield f"{path}: ... and {len(problems) - most} more"
