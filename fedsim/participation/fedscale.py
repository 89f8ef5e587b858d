"""Read FedScale's files of device availability and device speed.

They come from Lai et al., "FedScale: benchmarking model and system performance", ICML 2022. Both are pickled mappings
with one entry per device. Client i is the i-th entry. As in FedScale, the entries repeat if there are more clients than
devices.

- `client_behave_trace` has `active` and `inactive`, the seconds at which availability windows begin and end (both
  inclusive), and `finish_time`, after which the device's windows repeat.
- `client_device_capacity` has `computation`, the milliseconds of inference per example, and `communication`, in
  kilobits per second. Training takes three times as long as inference.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_names import ClientIds
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.membership import get_file_scope
from fedsim.participation.traces.log import DeviceLog, hash_file
from fedsim.participation.traces.rows import LogClock
from fedsim.participation.traces.sessions import Sessions
from fedsim.system.safe_pickle import decode_pickle_key, load_safe_pickle

Entries = Sequence[tuple[str, dict[str, Any]]]
FORWARD_PASSES_PER_STEP = 3.0
"""The cost of a training step in forward passes. The backward pass costs two."""


def is_pickled(path: Path) -> bool:
    """Return whether a file is a pickle and not a text file, based on its first byte."""
    try:
        with path.open("rb") as stream:
            return stream.read(1) == b"\x80"
    except OSError:
        return False


def _convert_windows(path: Path, entries: Entries) -> tuple[Ids, Vector, Vector, Vector]:
    """Return each window's device, start and exclusive end, and the period after which each device repeats."""
    starts = []
    ends = []
    lengths = np.ones(len(entries))
    problems = []
    for client, (name, device) in enumerate(entries):
        start, end = (_to_finite_vector(device.get(key)) for key in ("active", "inactive"))
        finish = _to_finite_vector([device.get("finish_time")])
        if start is None or end is None or finish is None:
            problems.append(f"entry {name!r} must have numbers under `active`, `inactive` and `finish_time`")
        elif len(start) != len(end) or (start < 0).any() or (end < start).any() or not finish[0] > 0:
            problems.append(f"entry {name!r}: each `active` time needs an `inactive` time that is not earlier")
        else:
            lengths[client] = finish[0]
            starts.append(start)
            ends.append(end)
    _raise_device_file_errors(path, problems)
    clients = np.repeat(np.arange(len(starts)), [len(start) for start in starts])
    if not len(clients):
        raise ScenarioError(f"{path}: no device is ever available; the trace needs at least one availability window")
    # FedScale's windows include their end, and fedsim's do not.
    return clients, np.concatenate(starts), np.nextafter(np.concatenate(ends), np.inf), lengths


def read_log(path: Path, world: EnvironmentInfo | None, ids: ClientIds | None) -> DeviceLog:
    """Read `client_behave_trace` as a log, unless this process has read the same content."""
    content = hash_file(path)
    if world is None:
        return _build_log(path, content, None)
    return _build_log(path, content, tuple(_choose_devices(path, _load_entries(path, content), world, ids)))


@lru_cache(maxsize=8)
def _build_log(path: Path, content: str, chosen: tuple[int, ...] | None) -> DeviceLog:
    entries = _load_entries(path, content)
    if chosen is not None:
        entries = [entries[index] for index in chosen]
    devices, start, end, periods = _convert_windows(path, entries)
    count = len(periods)
    last_s = float(periods.max())
    names = tuple(map(str, range(count)))
    sessions = Sessions.merge(count, devices, start, end)
    return DeviceLog(path, names, np.zeros(count, np.int64), sessions, LogClock(), 0, last_s, last_s, periods_s=periods)


def read_speeds(path: Path, world: EnvironmentInfo, batch_size: int, ids: ClientIds | None = None) -> list[Vector]:
    """Read each client's steps, uploaded bytes and downloaded bytes per second from FedScale's device file."""
    devices = _load_entries(path, hash_file(path))
    entries = [devices[index] for index in _choose_devices(path, devices, world, ids)]
    capacities = np.ones((len(entries), 2))
    problems = []
    for client, (name, device) in enumerate(entries):
        pair = _to_finite_vector([device.get("computation"), device.get("communication")])
        if pair is None or not (pair > 0).all():
            problems.append(f"entry {name!r} must have positive numbers under `computation` and `communication`")
        else:
            capacities[client] = pair
    _raise_device_file_errors(path, problems)
    # A kilobit has 1024 bits. Upload and download have the same bandwidth.
    steps = 1000.0 / (FORWARD_PASSES_PER_STEP * batch_size * capacities[:, 0])
    bandwidth = capacities[:, 1] * 1024 / 8
    return [steps, bandwidth, bandwidth.copy()]


# A run has a file of availability and one of speeds.
@lru_cache(maxsize=2)
def _load_entries(path: Path, digest: str) -> Entries:
    try:
        content = load_safe_pickle(path.read_bytes())
    except Exception as error:
        raise ScenarioError(f"{path}: cannot be read as a device file of FedScale: {error}") from error
    if not isinstance(content, dict) or not content or not all(isinstance(entry, dict) for entry in content.values()):
        raise ScenarioError(f"{path}: is not a FedScale device file: expected a mapping with a mapping for each device")
    return [
        (decode_pickle_key(name), {decode_pickle_key(key): value for key, value in device.items()})
        for name, device in content.items()
    ]


def _choose_devices(path: Path, entries: Entries, world: EnvironmentInfo, ids: ClientIds | None) -> list[int]:
    """Return the entry of each client: the one with its name if all have one, and otherwise the entries in turn."""
    scope, members = get_file_scope(world)
    names, positions = scope.client_names.undo_validation(scope.num_clients)
    clients: list[int] = np.flatnonzero(np.array(positions) >= 0)[members].tolist()
    in_turn = [client % len(entries) for client in clients]
    if names.names is None or ids == "positions":
        return in_turn
    entry_of = {client: entry for entry, client in enumerate(names.find_by_name([str(key) for key, _ in entries]))}
    missing = [names.names[client] for client in clients if client not in entry_of]
    if missing and ids == "names":
        raise ScenarioError(f"{path}: has no entry for client {missing[0]}; add it, or set `client_ids: positions`")
    if missing:
        return in_turn
    by_name = [entry_of[client] for client in clients]
    if ids is None and not names.prefers_names and by_name != in_turn:
        advice = "set `client_ids: names`, or `client_ids: positions` to take the devices in turn"
        raise ScenarioError(f"{path}: its keys may be the data's client names; {advice}")
    return by_name


def _to_finite_vector(values: object) -> Vector | None:
    """Return the values as a vector if they are all finite numbers, and None otherwise."""
    try:
        vector = np.asarray(values, dtype=np.float64)
    except (TypeError, ValueError):
        return None
    return vector if vector.ndim == 1 and np.isfinite(vector).all() else None


def _raise_device_file_errors(path: Path, problems: Sequence[str], limit: int = 20) -> None:
    unique = list(dict.fromkeys(problems))
    lines = unique if len(unique) <= limit else [*unique[:limit], f"... and {len(unique) - limit} more"]
    if lines:
        raise ScenarioError("\n".join(f"{path}: {line}" for line in lines))
