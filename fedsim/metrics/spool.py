"""The spool: a JSON Lines file in the run folder that buffers events while the results database is unavailable.

The file exists only while it holds undelivered events. Its first line names the database (the store). A process locks
the file while it has it open, so another process can deliver the events of a killed run without touching those of a
running one.
"""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.core.run_files import LOCK_FILE
from fedsim.metrics.event_json import event_from_json, event_to_json
from fedsim.metrics.events import Event
from fedsim.system.files import fsync_folder
from fedsim.system.filesystems import supports_cross_machine_locks
from fedsim.system.process_resources import lock_file

log = logging.getLogger(__name__)

SPOOL_FORMAT = VersionedFormat("spool")
HEADER_START = b'{"spool":'
"""The bytes that a spool file starts with. The format version follows them."""

EVENTS_PER_TRANSACTION = 500
"""Events per transaction when a spool is delivered."""


def _encode_spool_file_header(store: str) -> bytes:
    return json.dumps({"spool": SPOOL_FORMAT.version, "store": store}, separators=(",", ":")).encode() + b"\n"


def parse_spool_file_header(line: bytes, path: Path) -> dict[str, Any]:
    """Parse the first line of a file of undelivered events (a spool). Return {} if it is not a complete header.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote the spool.
    """
    with suppress(ValueError):
        if line.startswith(HEADER_START) and line.endswith(b"\n"):
            header = json.loads(line)
            return SPOOL_FORMAT.upgrade({**header, KEY: header["spool"]}, path)
    return {}


class UndeliveredEventFile:
    """A file that buffers a run's events until the database or service can receive them.

    Any thread may call `append`, but only one thread at a time may call `deliver_buffered_events`.
    """

    def __init__(self, path: str | Path, store: str = "") -> None:
        self.path = Path(path)
        self._store = store
        self._mutex = threading.Lock()
        self._file: int | None = None
        self._delivered = 0  # Bytes already in the store. A new process starts at 0, which only repeats events.

    @property
    def has_undelivered_events(self) -> bool:
        """Whether the local buffer file exists, and so holds metrics that have not reached the database or service."""
        return self._file is not None or self.path.exists()

    def read_target_address(self) -> str:
        """Return the address of the database or service that the buffered events are for, or '' if it is unknown."""
        with open(self.path, "rb") as file:
            first = file.readline()
        return str(parse_spool_file_header(first, self.path).get("store", ""))

    def append(self, events: Sequence[Event]) -> None:
        """Append a run's undelivered events to the local buffer file, and flush the file to disk.

        If this raises OSError, none of the events has been appended.
        """
        content = "".join(event_to_json(event) + "\n" for event in events).encode()
        with self._mutex:
            file = self._open_and_lock_file(create=True)
            end = os.lseek(file, 0, os.SEEK_END)
            header = b"" if end else _encode_spool_file_header(self._store)
            try:
                remaining = memoryview(header + content)
                while remaining:
                    remaining = remaining[os.write(file, remaining) :]
                os.fsync(file)
            except OSError:
                os.ftruncate(file, end)  # a full disk may have taken half a line
                raise

    def deliver_buffered_events(self, write: Callable[[Sequence[Event]], None]) -> int:
        """Deliver the metric events that were saved in a local file while the database or service was unavailable.

        The events are passed to the callback `write` in order and in batches, and then the file is removed. Invalid
        lines are moved to a file with the suffix `.unreadable`. Return the number of delivered events.

        If `write` raises an exception, the exception propagates, and the next call continues with the failed batch.
        """
        count = 0
        while True:
            with self._mutex:
                if not self.has_undelivered_events:
                    return count
                lines, end = self._read_undelivered_lines()
                if not lines:
                    self._delete_buffer_file()
                    return count
            events = list(self._decode_event_lines(lines))  # outside the lock: a slow store must not hold up `append`
            if events:
                write(events)
            count += len(events)
            # Only this object knows the position. Another process may deliver the same batches again, which is safe
            # because writing an event twice has no further effect.
            self._delivered = end  # Advance only after `write` succeeded, so that a failed batch is retried.

    def close(self) -> None:
        """Close and unlock the file that buffers a run's undelivered events. The events stay in the file."""
        with self._mutex:
            if self._file is not None:
                os.close(self._file)
                self._file = None

    def _open_and_lock_file(self, *, create: bool) -> int:
        if self._file is not None:
            return self._file
        # Without locks, the lock file of the run folder is the only sign that the spool's owner may still be writing.
        if (
            not self._store
            and not supports_cross_machine_locks(self.path.parent)
            and self.path.with_name(LOCK_FILE).exists()
        ):
            raise BlockingIOError("the run that wrote this file of undelivered events may still be running")
        new = create and not self.path.exists()
        file = os.open(self.path, os.O_RDWR | (os.O_CREAT if create else 0), 0o644)
        try:
            lock_file(file)
            # If the file was removed between opening and locking, appended events would be lost.
            if not self.path.exists() or os.fstat(file).st_ino != self.path.stat().st_ino:
                raise BlockingIOError("another process has just delivered the events in this file and removed it")
            if new:
                fsync_folder(self.path.parent)  # the file's name must survive a power cut, too
            with open(self.path, "rb") as reader:
                parse_spool_file_header(reader.readline(), self.path)
            trim_unfinished_line(file)
        except BaseException:
            os.close(file)
            raise
        self._file = file
        self._delivered = 0
        return file

    def _read_undelivered_lines(self) -> tuple[list[bytes], int]:
        file = self._open_and_lock_file(create=False)
        lines: list[bytes] = []
        end = self._delivered
        # Duplicate the descriptor, so that the spool stays open and locked when the reader closes.
        with open(os.dup(file), "rb") as reader:
            reader.seek(end)
            for line in reader:
                end += len(line)
                if line.startswith(HEADER_START):
                    continue
                lines.append(line)
                if len(lines) == EVENTS_PER_TRANSACTION:
                    break
        return lines, end

    def _decode_event_lines(self, lines: Sequence[bytes]) -> Iterator[Event]:
        for line in lines:
            try:
                yield event_from_json(line)
            except ValueError as error:
                invalid_file = self.path.with_suffix(".unreadable")
                log.warning(
                    "%s: a line is not a valid event (%s); it was moved to %s", self.path, error, invalid_file.name
                )
                with open(invalid_file, "ab") as file:
                    file.write(line)

    def _delete_buffer_file(self) -> None:
        assert self._file is not None
        self.path.unlink(missing_ok=True)  # Still locked, so no other process can have started writing.
        os.close(self._file)
        self._file = None


def trim_unfinished_line(file: int) -> None:
    """Remove the half-written last line that a killed process left in a file of events.

    The write of that line was never confirmed, so the line is safe to drop.
    """
    size = os.lseek(file, 0, os.SEEK_END)
    keep = size
    while keep:
        step = min(keep, 1 << 16)
        newline = os.pread(file, step, keep - step).rfind(b"\n")
        if newline >= 0:
            keep = keep - step + newline + 1
            break
        keep -= step
    if keep < size:
        os.ftruncate(file, keep)
