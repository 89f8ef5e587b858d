"""events.jsonl: all that a run has measured and noticed, from which any database can be filled again.

Each line is an event in the form of `event_json.py`. Lines are only appended, before any sink gets the event, so no
database is ahead of the file. What the folder's other files say is left out: the scenario, the summary and the paths.
A large array may have the key `lz4` in place of `data`, with its bytes as an LZ4 frame in base64.
"""

from __future__ import annotations

import base64
import io
import json
import logging
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy.typing as npt

from fedsim.core.run_files import EVENT_LOG, HIDDEN_EVENT_LOG
from fedsim.metrics.event_json import array_from_bytes, array_to_bytes, event_from_dict, event_to_json
from fedsim.metrics.events import Evaluated, Event, RoundDone, RunEnded, RunStarted
from fedsim.metrics.spool import trim_unfinished_line
from fedsim.plugins.extension_point import PluginConfig
from fedsim.system.files import reporting_disk_errors

log = logging.getLogger(__name__)

LARGE_ARRAY_BYTES = 4096
UNCOMPRESSED_BYTES = 2**22
"""Writing this much takes less time than importing pyarrow, so compression begins only afterward."""
_ENCODER = json.JSONEncoder(allow_nan=False, check_circular=False, separators=(",", ":"))
_OWN_LINE = re.compile(rb'^{"event":"\w+","run":"', re.MULTILINE)


def locate_file(folder: Path, name: str) -> Path:
    """Return the path of a run's file. The log has its hidden name if a user's file has, or may take, the usual one."""
    if name != EVENT_LOG:
        return folder / name
    is_hidden = (folder / HIDDEN_EVENT_LOG).exists()
    with suppress(OSError), open(folder / name, "rb") as file:
        is_hidden |= not _OWN_LINE.search(file.read(2**16))
    return folder / (HIDDEN_EVENT_LOG if is_hidden else name)


def hide_log(folder: Path, sinks: Sequence[object]) -> None:
    """Free the log's usual name if the run has a custom sink. Call this before the sinks are opened."""
    if any(isinstance(sink, PluginConfig) for sink in sinks):
        with reporting_disk_errors(folder):
            try:
                locate_file(folder, EVENT_LOG).rename(folder / HIDDEN_EVENT_LOG)
            except FileNotFoundError:
                (folder / HIDDEN_EVENT_LOG).touch()


def reveal_log(folder: Path) -> None:
    """Give the log its usual name, if no sink has taken it."""
    hidden = folder / HIDDEN_EVENT_LOG
    with suppress(OSError):
        if not hidden.stat().st_size:
            hidden.unlink()
        elif not os.path.lexists(folder / EVENT_LOG):
            hidden.rename(folder / EVENT_LOG)


class EventLog:
    """Appends to a run folder's log from `RunStarted` on, so that a resume that is rejected changes no file."""

    def __init__(self, folder: Path) -> None:
        self._path = locate_file(folder, EVENT_LOG)
        self._file: io.FileIO | None = None
        self._unwritten = b""
        self._array_bytes = 0
        self._is_closed = False
        self._lock = threading.RLock()

    def append(self, event: Event) -> None:
        """Write an event, so that it survives a crash of the process."""
        if not isinstance(event, RunEnded):
            self._try(lambda: self._write(event))

    def flush_to_disk(self) -> None:
        """Let the events so far survive a power failure."""
        if (file := self._file) is not None:
            self._try(lambda: os.fsync(file.fileno()))

    def close(self) -> None:
        """Close the file, and ignore later events."""
        with self._lock:
            self._is_closed = True
            if self._file is not None:
                self._file.close()

    def _write(self, event: Event) -> None:
        if isinstance(event, RunStarted):
            event = replace(event, scenario="", folder="", store="")
            self._file = self._file or io.FileIO(self._path, "a+")
            trim_unfinished_line(self._file.fileno())
        self._unwritten += b"".join(self._encode(event))
        while self._file is not None and self._unwritten:
            self._unwritten = self._unwritten[self._file.write(self._unwritten) :]

    def _encode(self, event: Event) -> Iterator[bytes]:
        if not isinstance(event, RoundDone | Evaluated):
            yield f"{event_to_json(event)}\n".encode()
            return
        # The arrays bypass `json`, whose search for characters to escape would take most of the time.
        head, key, tail = _encode_without_vectors(event).partition(',"vectors":{')
        yield (head + key).encode()
        for position, (name, array) in enumerate(event.vectors.items()):
            yield f"{',' if position else ''}{json.dumps(name)}:".encode()
            yield from self._encode_array(array)
        yield f"{tail}\n".encode()

    def _encode_array(self, array: npt.NDArray[Any]) -> Iterator[bytes]:
        dtype, shape, content = array_to_bytes(array)
        self._array_bytes += len(content)
        key = "data"
        if len(content) >= LARGE_ARRAY_BYTES and self._array_bytes > UNCOMPRESSED_BYTES:
            import pyarrow

            key = "lz4"
            content = pyarrow.compress(content, "lz4")
        yield f'{{"dtype":"{dtype}","shape":{shape},"{key}":"'.encode()
        yield base64.b64encode(content)
        yield b'"}'

    def _try(self, step: Callable[[], None]) -> None:
        with self._lock:
            try:
                if not self._is_closed:
                    step()
            except OSError as error:
                log.warning("%s cannot be written (%s), so it lacks the rest of the run", self._path, error.strerror)
                self.close()


def _encode_without_vectors(event: RoundDone | Evaluated) -> str:
    # Most rounds have only finite floats, and converting each in Python would slow a small model's round.
    try:
        return _ENCODER.encode({"event": type(event).__name__, **vars(event), "vectors": {}})
    except (TypeError, ValueError):
        return event_to_json(replace(event, vectors={}))


def decode_line(line: bytes) -> Event:
    """Return the event in a line of the log. Raise ValueError if the line is damaged."""
    content = json.loads(line)
    try:
        vectors = content.get("vectors", {})
        compressed = [name for name, item in vectors.items() if "lz4" in item]
        arrays = {name: _decompress(vectors.pop(name)) for name in compressed}
    except (AttributeError, KeyError, TypeError, OSError) as error:
        raise ValueError(f"the line is not a valid event: {error}") from error
    event = event_from_dict(content)
    if arrays and isinstance(event, RoundDone | Evaluated):
        return replace(event, vectors={**event.vectors, **arrays})
    return event


def _decompress(item: Mapping[str, Any]) -> npt.NDArray[Any]:
    import pyarrow

    frame = pyarrow.py_buffer(base64.b64decode(item["lz4"], validate=True))
    return array_from_bytes(item["dtype"], item["shape"], pyarrow.input_stream(frame, compression="lz4").read())
