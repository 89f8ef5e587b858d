"""The SQLite store and the run folder on network file systems, and on file systems without locks."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from fedsim.core import ScenarioError
from fedsim.core.run_files import SPOOL_FILE
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.store.database import Store
from fedsim.store.sink import DatabaseSink, write_spool_file_to_database
from fedsim.store.sqlalchemy_engines import JOURNAL_VARIABLE
from fedsim.system import filesystems
from tests.metrics.conftest import done, started

WRITERS, ROUNDS = 8, 25

# Eight processes create one store at the same moment. Each round is one transaction, and no spool hides a failure.
EIGHT_WRITERS = f"""
import multiprocessing, sys
from fedsim.metrics import RoundDone, RunStarted
from fedsim.store.database import Store

def write(number):
    barrier.wait()
    with Store(sys.argv[1], busy_s=120) as store:
        store.write([RunStarted(run=str(number), name="a", strategy="fedavg", seed=0, num_clients=1, rounds=1)])
        for round in range(1, {ROUNDS} + 1):
            store.write([RoundDone(run=str(number), round=round, values=dict(train_loss=100.0 * number + round))])

context = multiprocessing.get_context("fork")
barrier = context.Barrier({WRITERS})
with context.Pool({WRITERS}) as pool:
    pool.map(write, range({WRITERS}), chunksize=1)
"""

# Every lock fails with ENOSYS, as on Lustre mounted without the option `flock`. This also reaches SQLite's C code.
NO_LOCKS = """
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <linux/fcntl.h>
long syscall(long number, ...);
int flock(int file, int operation) { errno = ENOSYS; return -1; }
int lockf(int file, int operation, long length) { errno = ENOSYS; return -1; }
int lockf64(int file, int operation, long length) { errno = ENOSYS; return -1; }
int fcntl(int file, int command, long argument) {
    if (command == F_GETLK || command == F_SETLK || command == F_SETLKW) { errno = ENOSYS; return -1; }
    return syscall(SYS_fcntl, file, command, argument);
}
int fcntl64(int file, int command, long argument) { return fcntl(file, command, argument); }
"""


def journal_mode(file: Path) -> str:
    with closing(sqlite3.connect(file)) as connection:
        return str(connection.execute("PRAGMA journal_mode").fetchone()[0])


def assert_eight_writers_lose_nothing(file: Path, environment: dict[str, str]) -> None:
    subprocess.run([sys.executable, "-c", EIGHT_WRITERS, file], env=os.environ | environment, check=True)
    with closing(sqlite3.connect(file)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        rows = connection.execute("SELECT run, round, value FROM metrics ORDER BY run, round").fetchall()
    assert rows == [(str(n), round, 100.0 * n + round) for n in range(WRITERS) for round in range(1, ROUNDS + 1)]
    assert journal_mode(file) == "delete"


def mount_as(kind: str, options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a folder that the table of mounts lists with this type and these options, on top of autofs."""
    folder = tmp_path / "lab share"
    folder.mkdir(exist_ok=True)
    rows = [("/", "ext4", "rw"), (str(folder.resolve()), "autofs", "rw"), (str(folder.resolve()), kind, options)]
    mounts = [SimpleNamespace(mountpoint=point, fstype=type, opts=opts) for point, type, opts in rows]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    filesystems.supports_cross_machine_locks.cache_clear()
    return folder


@pytest.fixture(scope="module")
def without_locks(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Environment variables for a process in which no file can be locked."""
    library = tmp_path_factory.mktemp("no-locks") / "no_locks.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"], input=NO_LOCKS, text=True, check=True)
    return {"LD_PRELOAD": str(library)}


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("nfs4", "delete"), ("lustre", "delete"), ("gpfs", "delete"), ("fuse.sshfs", "delete"), ("xfs", "wal")],
)
def test_the_journal_mode_follows_the_file_system(
    kind: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "link").symlink_to(mount_as(kind, "rw", tmp_path, monkeypatch))
    for file, mode in (("link/runs/fedsim.db", expected), ("lab share 2/fedsim.db", "wal")):
        Store(tmp_path / file).close()
        assert journal_mode(tmp_path / file) == mode


@pytest.mark.parametrize("options", ["rw,flock", "rw,localflock"])
def test_an_existing_wal_store_is_converted_and_stays_converted(
    options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "lab share" / "fedsim.db"
    with Store(file) as store:
        store.write([started(), done(1)])
    assert journal_mode(file) == "wal"
    for kind, mounted_with in (("lustre", options), ("ext4", "rw")):  # the file server sees a local disk
        mount_as(kind, mounted_with, tmp_path, monkeypatch)
        with Store(file) as store:
            assert store.values() == [("a", 1, "train_loss", 1.0)]
            assert journal_mode(file) == "delete"


def test_local_only_locks_are_replaced_by_a_lock_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    folder = mount_as("nfs", "rw,nolock", tmp_path, monkeypatch)
    with Store(folder / "fedsim.db") as store:
        with store.write_transaction():
            assert (folder / "fedsim.db.lock").is_dir()
        assert not (folder / "fedsim.db.lock").exists()
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_without_locks_a_running_runs_spool_is_not_delivered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = mount_as("lustre", "rw,localflock", tmp_path, monkeypatch)
    spool = UndeliveredEventFile(folder / SPOOL_FILE, str(folder / "fedsim.db"))
    spool.append([started(), done(1)])
    spool.close()  # its owner's lock is on another machine
    (folder / ".lock").touch()
    with pytest.raises(BlockingIOError):
        write_spool_file_to_database(folder / SPOOL_FILE, folder / "fedsim.db")
    (folder / ".lock").unlink()
    assert write_spool_file_to_database(folder / SPOOL_FILE, folder / "fedsim.db") == 2


def test_a_replaced_store_is_noticed_without_a_write_ahead_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = mount_as("nfs4", "rw", tmp_path, monkeypatch) / "fedsim.db"
    sink = DatabaseSink(file, tmp_path / SPOOL_FILE)
    sink.write([started(), done(1)])
    file.unlink()
    sink.write([done(2)])
    sink.close()
    with Store(file, create=False) as store:
        assert [(run.run, run.round) for run in store.runs()] == [("a", 2)]


def test_the_environment_overrides_the_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = mount_as("nfs4", "rw", tmp_path, monkeypatch) / "fedsim.db"
    monkeypatch.setenv(JOURNAL_VARIABLE, "wal")
    Store(file).close()
    assert journal_mode(file) == "wal"
    monkeypatch.setenv(JOURNAL_VARIABLE, "fast")
    with pytest.raises(ScenarioError, match=JOURNAL_VARIABLE):
        DatabaseSink(file, tmp_path / SPOOL_FILE)


@pytest.mark.slow
def test_eight_processes_lose_no_row_with_a_rollback_journal(tmp_path: Path) -> None:
    assert_eight_writers_lose_nothing(tmp_path / "fedsim.db", {JOURNAL_VARIABLE: "delete"})


@pytest.mark.slow
def test_eight_processes_lose_no_row_without_locks(tmp_path: Path, without_locks: dict[str, str]) -> None:
    assert_eight_writers_lose_nothing(tmp_path / "fedsim.db", without_locks)


@pytest.fixture
def fuse_mount(tmp_path: Path) -> Iterator[Path]:
    for name in ("disk", "mount"):
        (tmp_path / name).mkdir()
    subprocess.run(["bindfs", tmp_path / "disk", tmp_path / "mount"], check=True)
    yield tmp_path / "mount"
    subprocess.run(["umount", tmp_path / "mount"], check=True)


@pytest.mark.full
@pytest.mark.needs("root", "bindfs")
def test_eight_processes_lose_no_row_on_a_real_fuse_mount(fuse_mount: Path) -> None:
    assert_eight_writers_lose_nothing(fuse_mount / "fedsim.db", {})


@pytest.mark.slow
def test_a_run_completes_without_locks_and_warns_once(tmp_path: Path, without_locks: dict[str, str]) -> None:
    (tmp_path / "s.yaml").write_text(
        "{name: a, rounds: 3, data: {dataset: quadratic, centers: [[0.0], [1.0]]},"
        " model: {name: point, init: [5.0]}, client: {lr: 0.1}, engine: {kind: serial}}"
    )
    command = [sys.executable, "-m", "fedsim", "run", "s.yaml", "--out", "runs/a"]
    ended = subprocess.run(command, cwd=tmp_path, env=os.environ | without_locks, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    (warning,) = ended.stderr.splitlines()
    assert "locks" in warning
    with Store(tmp_path / "runs" / "fedsim.db", create=False) as store:
        assert [(run.status, run.round) for run in store.runs()] == [("completed", 3)]
