"""Read and write participation schedules as .npz files with one bit per round and client, using little memory.

The file holds these arrays:

- `matrix`: (rounds, ceil(clients / 8)) uint8. One row per round 1..R, packed along the clients with `numpy.packbits`.
- `rounds`, `clients` and optionally `format`: int64 scalars.
- `hash`: the SHA-256 of the bytes of `matrix`, as 64 hexadecimal digits.

The arrays are uncompressed, so that one round can be read without the others. A file written by
`numpy.savez_compressed` also works, but its matrix is loaded into memory.
"""

from __future__ import annotations

import csv
import os
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import IO, Any

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.client_names import ClientIds
from fedsim.core.config.input_files import FileSignature, read_file_size_and_timestamps
from fedsim.core.errors import InputsChangedError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.participation.membership import NamedGroupEnvironment
from fedsim.participation.simulator import ScheduleHash, pack_cohort_bits
from fedsim.system.files import TEMPORARY_SUFFIX, fsync_folder, reporting_disk_errors

SCHEDULE_FORMAT = VersionedFormat("schedule")
_BLOCK_BYTES = 4 * 2**20
# zipfile raises NotImplementedError for a compression that it does not know
_UNREADABLE = (
    zipfile.BadZipFile,
    zlib.error,
    EOFError,
    KeyError,
    NotImplementedError,
    RuntimeError,
    ValueError,
    csv.Error,
)


@dataclass(frozen=True, eq=False)
class SavedSchedule:
    """The participants of each round, read from a file that `fedsim schedule` wrote, and validated."""

    # The participants are stored as a bit matrix (rounds by clients) that may be memory-mapped. `signature` is used to
    # detect whether the file was modified after validation.

    rounds: int
    clients: int
    hash: str
    matrix: npt.NDArray[np.uint8]
    path: Path
    signature: FileSignature

    def get_round_participant_bitmask(self, round: int) -> npt.NDArray[np.uint8]:
        """Return a round's participants from a saved file, as a bit mask with one bit per client.

        After the last round in the file, the rounds repeat from the first one.

        Raises
        ------
        InputsChangedError : the file was modified while the run was reading it.
        """
        # Only a change in place matters. The memory map is not affected if the file is replaced or removed.
        if isinstance(self.matrix, np.memmap) and self._was_schedule_file_modified():
            raise InputsChangedError(f"participation.file: {self.path}: was modified while a run was reading it")
        return np.asarray(self.matrix[(round - 1) % self.rounds])

    def _was_schedule_file_modified(self) -> bool:
        try:
            size, changed, _, inode = read_file_size_and_timestamps(os.fspath(self.path))
        except OSError:  # The file was removed, but the memory map stays readable.
            return False
        return inode == self.signature[3] and (size, changed) != self.signature[:2]


def write_schedule(path: str | Path, process: ParticipationProcess, rounds: int) -> str:
    """Write rounds 1..`rounds` of a participation process to `path` atomically, and return the schedule's hash."""
    path = Path(path)
    clients = process.num_clients
    shape = (rounds, (clients + 7) // 8)
    running = ScheduleHash(clients)
    with _open_atomically(path) as stream, zipfile.ZipFile(stream, "w", zipfile.ZIP_STORED) as archive:
        # force_zip64: the size is not known yet and may exceed 2 GiB.
        with archive.open(_create_zip_entry("matrix"), "w", force_zip64=True) as member:
            header = {"descr": "|u1", "fortran_order": False, "shape": shape}
            np.lib.format.write_array_header_1_0(member, header)
            for round in range(1, rounds + 1):
                cohort = process.cohort(round)
                running.update(cohort)
                member.write(pack_cohort_bits(cohort, clients).tobytes())
        scalars = {"rounds": np.int64(rounds), "clients": np.int64(clients), "hash": np.str_(running.hexdigest())}
        for name, value in {**scalars, KEY: np.int64(SCHEDULE_FORMAT.version)}.items():
            with archive.open(_create_zip_entry(name), "w") as member:
                np.lib.format.write_array(member, np.asarray(value), allow_pickle=False)
    return running.hexdigest()


def write_npz_atomically(path: Path, arrays: Mapping[str, Any]) -> None:
    """Write named arrays to an .npz file atomically. Equal arrays give identical files."""
    with _open_atomically(path) as stream, zipfile.ZipFile(stream, "w", zipfile.ZIP_STORED) as archive:
        for name, value in arrays.items():
            with archive.open(_create_zip_entry(name), "w", force_zip64=True) as member:
                np.lib.format.write_array(member, np.asarray(value), allow_pickle=False)


def read_schedule(
    path: str | Path, world: EnvironmentInfo | None = None, ids: ClientIds | None = None, encoding: str | None = None
) -> SavedSchedule:
    """Read and validate a schedule file or an availability matrix. Raise ScenarioError if it is unreadable or invalid.

    A matrix's rows are matched with the clients of `world`, if it is given.
    """
    from fedsim.participation.schedules.matrix import read_matrix

    path = Path(path)
    if path.is_dir():
        raise ScenarioError(f"{path}: is a folder, not a schedule file")
    try:
        initial_signature = read_file_size_and_timestamps(os.fspath(path))
        if _is_table(path):
            available = read_matrix(path, world, ids, encoding)
            clients, rounds = available.shape
            matrix = np.packbits(available.T, axis=1)
            return SavedSchedule(rounds, clients, sha256(matrix.tobytes()).hexdigest(), matrix, path, initial_signature)
        with zipfile.ZipFile(path) as archive:
            saved = _validate_schedule_archive(path, archive, initial_signature)
        return _select_members(saved, world) if isinstance(world, NamedGroupEnvironment) else saved
    except OSError as error:
        raise ScenarioError(f"{path}: cannot be read: {error.strerror or error}") from None
    except _UNREADABLE as error:
        raise ScenarioError(f"{path}: truncated, corrupted or not a schedule file: {error}") from None


def read_arrivals(path: Path) -> npt.NDArray[np.int64] | None:
    """Return the round in which each client was first seen, if the file is the record of an open fleet."""
    if _is_table(path):
        return None
    with np.load(path) as archive:
        arrivals: npt.NDArray[np.int64] | None = archive.get("arrivals")
    return arrivals


def _select_members(saved: SavedSchedule, group: NamedGroupEnvironment) -> SavedSchedule:
    if saved.clients == group.outer.num_clients:
        matrix = np.array([np.packbits(np.unpackbits(row)[group.members]) for row in saved.matrix])
        return replace(saved, clients=group.num_clients, hash=sha256(matrix.tobytes()).hexdigest(), matrix=matrix)
    if saved.clients != group.num_clients:
        sizes = f"the run has {group.outer.num_clients} and the group {group.num_clients}"
        raise ScenarioError(f"{saved.path}: was written for {saved.clients} clients, but {sizes}")
    return saved


def _is_table(path: Path) -> bool:
    if not zipfile.is_zipfile(path):
        return path.suffix.lower() != ".npz"
    with zipfile.ZipFile(path) as archive:  # A workbook, or a zipped table.
        return path.suffix.lower() != ".npz" and not any(name.endswith(".npy") for name in archive.namelist())


def _validate_schedule_archive(path: Path, archive: zipfile.ZipFile, initial_signature: FileSignature) -> SavedSchedule:
    if f"{KEY}.npy" in archive.namelist():  # Without it, the version is 1.
        SCHEDULE_FORMAT.check_version(int(_read_scalar_from_archive(archive, KEY)), path)
    if "step_s.npy" in archive.namelist():
        raise ScenarioError(f"{path}: is the schedule of a buffered server; use it as `server.file`")
    missing = sorted({"matrix.npy", "rounds.npy", "clients.npy", "hash.npy"} - set(archive.namelist()))
    if missing:
        names = ", ".join(name.removesuffix(".npy") for name in missing)
        raise ScenarioError(
            f"{path}: not a schedule file: lacks {names} (the required arrays are matrix, rounds, clients and hash)"
        )
    rounds, clients = (int(_read_scalar_from_archive(archive, name)) for name in ("rounds", "clients"))
    if rounds < 1 or clients < 1:
        raise ScenarioError(f"{path}: rounds and clients must be at least 1, got {rounds} and {clients}")
    with archive.open("matrix.npy") as member:
        _check_npy_matrix_header(path, member, (rounds, (clients + 7) // 8))
        start = member.tell()
        digest = sha256()
        padding_bits = 0
        row_bytes = (clients + 7) // 8
        for block in _read_matrix_row_blocks(member, rounds, row_bytes):
            digest.update(block.tobytes())
            # The padding bits after the last client must be 0.
            padding_bits |= int(np.bitwise_or.reduce(block[:, -1])) & (0xFF >> ((clients - 1) % 8 + 1))
    if digest.hexdigest() != str(_read_scalar_from_archive(archive, "hash")):
        raise ScenarioError(f"{path}: corrupted: the participation matrix does not match the hash stored in the file")
    if padding_bits:
        raise ScenarioError(
            f"{path}: the participation matrix marks clients that do not exist (the last client is {clients - 1})"
        )
    matrix = _load_participation_matrix(path, archive, start, (rounds, row_bytes))
    return SavedSchedule(rounds, clients, digest.hexdigest(), matrix, path, initial_signature)


def _read_scalar_from_archive(archive: zipfile.ZipFile, name: str) -> Any:
    if archive.getinfo(f"{name}.npy").file_size > 4096:  # Check before reading: a small archive may expand to any size.
        raise ValueError(f"the schedule's array {name} is not a single value")
    with archive.open(f"{name}.npy") as member:
        value = np.lib.format.read_array(member, allow_pickle=False)
    if value.size != 1 or value.dtype.kind not in ("U" if name == "hash" else "iu"):
        raise ValueError(f"the schedule's array {name} is not a single {'string' if name == 'hash' else 'integer'}")
    return value.reshape(-1)[0]


def _check_npy_matrix_header(path: Path, member: IO[bytes], expected: tuple[int, int]) -> None:
    version = np.lib.format.read_magic(member)
    read = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    shape, fortran, dtype = read(member)
    if shape != expected or dtype != np.uint8:
        wanted = f"{expected[0]} x {expected[1]} of uint8 for {expected[0]} rounds (ceil(clients / 8) bytes each)"
        raise ScenarioError(f"{path}: the participation matrix has shape {shape} of {dtype}, expected {wanted}")
    if fortran and min(shape) > 1:
        raise ScenarioError(
            f"{path}: the participation matrix is stored column by column; store it row by row (numpy order C)"
        )


def _read_matrix_row_blocks(member: IO[bytes], rounds: int, row_bytes: int) -> Iterator[npt.NDArray[np.uint8]]:
    rows = max(1, _BLOCK_BYTES // row_bytes)
    for first in range(0, rounds, rows):
        size = min(rows, rounds - first) * row_bytes
        data = member.read(size)
        if len(data) < size:
            raise EOFError("the participation matrix has fewer rounds than its .npy header declares")
        yield np.frombuffer(data, np.uint8).reshape(-1, row_bytes)
    if member.read(1):
        raise ValueError("the participation matrix has more data than its .npy header declares")


def _load_participation_matrix(
    path: Path, archive: zipfile.ZipFile, start: int, shape: tuple[int, int]
) -> npt.NDArray[np.uint8]:
    entry = archive.getinfo("matrix.npy")
    if entry.compress_type != zipfile.ZIP_STORED:
        return np.frombuffer(archive.read(entry)[start:], np.uint8).reshape(shape)
    with path.open("rb") as stream:
        stream.seek(entry.header_offset + 26)  # the local header: 30 bytes, then the name and an extra field
        lengths = np.frombuffer(stream.read(4), "<u2")
    return np.memmap(path, np.uint8, "r", entry.header_offset + 30 + int(lengths.sum()) + start, shape)


def _create_zip_entry(name: str) -> zipfile.ZipInfo:
    """Return a zip entry with a fixed date, so that saving the same arrays always gives an identical .npz file."""
    return zipfile.ZipInfo(f"{name}.npy", date_time=(1980, 1, 1, 0, 0, 0))


@contextmanager
def _open_atomically(path: Path) -> Iterator[IO[bytes]]:
    """Open a temporary file that replaces `path` on success and is removed on failure."""
    if path.is_dir():
        raise ScenarioError(f"--out {path}: is a folder; name a file, e.g. {path / 'schedule.npz'}")
    partial = path.with_name(f".{path.name}.{os.getpid()}{TEMPORARY_SUFFIX}")
    with reporting_disk_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            with partial.open("wb") as stream:
                yield stream
                stream.flush()
                os.fsync(stream.fileno())
            partial.replace(path)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
        fsync_folder(path.parent)
