"""Recording never slows or stops a run, and loses no events when the database is locked, full, damaged or missing."""

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import psutil
import pytest

from fedsim.core import ScenarioError
from fedsim.metrics import Event, RoundDone, RunEnded
from fedsim.metrics.recorder import RunEventRecorder
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.store.database import Store
from fedsim.store.sink import DatabaseSink
from tests.metrics.conftest import done, started

Table = list[tuple[str, int, str, float]]


def table(path: Path | str) -> Table:
    with Store(path, create=False) as store:
        return store.values()


def expected(rounds: int) -> Table:
    return [("a", r, "train_loss", 1.0 / r) for r in range(1, rounds + 1)]


def emit_rounds(recorder: RunEventRecorder, first: int, last: int) -> None:
    for r in range(first, last + 1):
        recorder.emit(done(r))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "runs" / "fedsim.db"


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    (tmp_path / "runs" / "one").mkdir(parents=True)
    return tmp_path / "runs" / "one" / "spool.jsonl"


@pytest.fixture
def database(file: Path, spool: Path) -> Callable[[], DatabaseSink]:
    return lambda: DatabaseSink(file, spool, busy_s=0.05)


LOCKER = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("BEGIN EXCLUSIVE")
print("locked", flush=True)
sys.stdin.readline()
connection.execute("ROLLBACK")
connection.close()
"""


@pytest.fixture
def lock(file: Path) -> Iterator[Callable[[], Callable[[], None]]]:
    """A function that locks the database from another process, and returns a function that releases the lock."""
    with ExitStack() as stack:

        def locked() -> Callable[[], None]:
            command = [sys.executable, "-c", LOCKER, str(file)]
            other = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert other.stdout is not None
            assert other.stdout.readline() == b"locked\n"
            return lambda: other.communicate(b"go\n", timeout=60) and None

        yield locked


class RecordingSink(Sink):
    """A sink that keeps the events that it receives."""

    interval_s = 0.0

    def __init__(self) -> None:
        self.received: list[Event] = []
        self.rescued: list[Event] = []
        self.closed = False

    def write(self, events: Sequence[Event]) -> None:
        self.received.extend(events)

    def close(self) -> None:
        self.closed = True

    def rescue(self, events: Sequence[Event]) -> None:
        self.rescued.extend(events)


class HangingSink(RecordingSink):
    """Hangs in `write` until it is released."""

    def __init__(self) -> None:
        super().__init__()
        self.entered, self.release = threading.Event(), threading.Event()

    def write(self, events: Sequence[Event]) -> None:
        self.entered.set()
        self.release.wait(60)
        super().write(events)


class FailingSink(RecordingSink):
    """A sink whose `write` always raises an error."""

    def write(self, events: Sequence[Event]) -> None:
        raise RuntimeError("the port is taken")


def test_flush_waits_for_every_sink() -> None:
    sinks = [RecordingSink(), RecordingSink()]
    with RunEventRecorder(sinks) as recorder:
        emit_rounds(recorder, 1, 100)
        assert recorder.flush()
        assert [[e.round for e in sink.received if isinstance(e, RoundDone)] for sink in sinks] == [
            list(range(1, 101))
        ] * 2


def test_close_delivers_all_events_and_closes_the_sinks() -> None:
    sink = RecordingSink()
    recorder = RunEventRecorder([sink])
    emit_rounds(recorder, 1, 5)
    assert recorder.close()
    assert recorder.close()
    assert recorder.flush()
    assert (len(sink.received), sink.closed) == (5, True)


def test_emit_rejects_an_unregistered_metric() -> None:
    with RunEventRecorder([]) as recorder, pytest.raises(AssertionError, match="no_such_metric"):
        recorder.emit(done(1, no_such_metric=1.0))


def test_failing_sink_is_disabled_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    good = RecordingSink()
    with RunEventRecorder([FailingSink(), good]) as recorder:
        emit_rounds(recorder, 1, 1)
        recorder.flush()
        emit_rounds(recorder, 2, 2)
        recorder.flush()
    assert len(good.received) == 2
    assert caplog.text.count("the port is taken") == 1


def test_hanging_sink_does_not_block_and_its_events_are_rescued() -> None:
    sink = HangingSink()
    recorder = RunEventRecorder([sink])
    emit_rounds(recorder, 1, 1)
    assert sink.entered.wait(30)
    emit_rounds(recorder, 2, 50)
    assert not recorder.flush(timeout_s=0.01)
    assert not recorder.close(timeout_s=0.01)
    assert len(sink.rescued) == 50
    sink.release.set()


def test_successful_run_is_stored_without_a_spool(
    database: Callable[[], DatabaseSink], file: Path, spool: Path
) -> None:
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
        emit_rounds(recorder, 1, 20)
        recorder.flush()
        assert table(file) == expected(20)
        recorder.emit(RunEnded(run="a", status="completed"))
    assert not spool.exists()
    with Store(file, create=False) as store:
        assert [row.status for row in store.runs()] == ["completed"]


@pytest.mark.slow
def test_a_run_on_postgresql_is_in_the_store(address: str, tmp_path: Path) -> None:
    with RunEventRecorder([DatabaseSink(address, tmp_path / "spool.jsonl")]) as recorder:
        recorder.emit(started())
        emit_rounds(recorder, 1, 20)
    assert table(address) == expected(20)


def test_events_are_spooled_while_the_store_is_locked(
    database: Callable[[], DatabaseSink],
    file: Path,
    spool: Path,
    lock: Callable[[], Callable[[], None]],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("fedsim.store.sink.LOCK_WAITS", 0)
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
        emit_rounds(recorder, 1, 5)
        recorder.flush()
        release = lock()
        emit_rounds(recorder, 6, 10)
        assert recorder.flush()
        assert spool.exists()
        emit_rounds(recorder, 11, 15)
        assert recorder.flush()
        release()
        emit_rounds(recorder, 16, 20)
    assert table(file) == expected(20)
    assert not spool.exists()
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_next_run_delivers_the_spool_of_a_locked_store(
    database: Callable[[], DatabaseSink],
    file: Path,
    spool: Path,
    lock: Callable[[], Callable[[], None]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    Store(file).close()
    release = lock()
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
        emit_rounds(recorder, 1, 10)
    assert caplog.records[-1].levelname == "WARNING"
    assert str(spool) in caplog.messages[-1]
    assert str(file) in caplog.messages[-1]
    release()
    assert table(file) == []
    neighbor = DatabaseSink(file, file.parent / "two" / "spool.jsonl")
    neighbor.write([started("b")])
    neighbor.close()
    assert table(file) == expected(10)
    assert not spool.exists()


@pytest.mark.parametrize("runs", ["study", "../elsewhere"])
def test_spool_in_a_study_or_another_folder_is_delivered(file: Path, runs: str) -> None:
    (file.parent / runs / "one").mkdir(parents=True)
    left = UndeliveredEventFile(file.parent / runs / "one" / "spool.jsonl", str(file))
    left.append([started(), done(1)])
    left.close()
    neighbor = DatabaseSink(file, file.parent / ("two" if runs == "study" else f"{runs}/two") / "spool.jsonl")
    neighbor.write([started("b")])
    neighbor.close()
    assert table(file) == expected(1)


def test_spool_for_another_store_is_not_delivered(file: Path, spool: Path) -> None:
    elsewhere = UndeliveredEventFile(spool, "postgresql://db/fedsim")
    elsewhere.append([started(), done(1)])
    elsewhere.close()
    neighbor = DatabaseSink(file, file.parent / "two" / "spool.jsonl")
    neighbor.write([started("b")])
    neighbor.close()
    assert (table(file), spool.exists()) == ([], True)


def test_resumed_run_delivers_its_old_spool_first(
    database: Callable[[], DatabaseSink], file: Path, spool: Path
) -> None:
    before = UndeliveredEventFile(spool)
    before.append([started(), done(1), done(2, train_loss=9.0), done(3, train_loss=9.0)])
    before.close()
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
        recorder.discard_rounds_after("a", 1)
        emit_rounds(recorder, 2, 3)
    assert table(file) == expected(3)


@pytest.mark.parametrize(
    "content", [b"garbage, and long enough for a header of a database " * 40, b"SQLite format 3\0"]
)
def test_damaged_store_warns_once_and_spools_events(
    database: Callable[[], DatabaseSink], file: Path, spool: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    file.write_bytes(content)
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
        emit_rounds(recorder, 1, 3)
        recorder.flush()
        emit_rounds(recorder, 4, 6)
    assert file.read_bytes() == content
    assert caplog.text.count("not a database") + caplog.text.count("malformed") == 1  # SQLite's own messages
    file.unlink()
    found: list[Event] = []
    assert UndeliveredEventFile(spool).deliver_buffered_events(found.extend) == 7


def test_events_are_spooled_if_the_store_is_a_folder(
    database: Callable[[], DatabaseSink], file: Path, spool: Path
) -> None:
    file.mkdir()
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
    assert spool.exists()


def test_events_are_spooled_if_the_store_is_newer(
    database: Callable[[], DatabaseSink], file: Path, spool: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with Store(file) as store, store.write_transaction() as connection:
        connection.exec_driver_sql("UPDATE fedsim_schema SET version = 2")
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
    assert "schema version 2" in caplog.text
    assert spool.exists()


def test_full_store_receives_spooled_events_later(file: Path, spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sink = DatabaseSink(file, spool)
    sink.write([started(), done(1)])
    store, _ = sink._shared.open_store()
    with store.write_transaction() as connection:
        connection.exec_driver_sql("PRAGMA max_page_count = 20")
    large = RoundDone(run="a", round=2, values={"train_loss": 0.5}, vectors={"v": np.zeros(100_000)})
    sink.write([large])
    sink.write([done(3)])
    assert table(file) == expected(1)
    sink.close()  # a new connection has no such limit
    assert table(file) == expected(3)
    assert not spool.exists()


def test_removed_store_is_recreated_with_the_run(file: Path, spool: Path) -> None:
    sink = DatabaseSink(file, spool)
    sink.write([started(), done(1)])
    for path in file.parent.glob("fedsim.db*"):
        path.unlink()
    sink.write([done(2)])
    sink.close()
    with Store(file, create=False) as store:
        assert [row.run for row in store.runs()] == ["a"]
        assert [round for _, round, _, _ in store.values()] == [2]


def test_the_runs_of_a_process_share_one_connection_and_the_last_one_closes_it(file: Path, tmp_path: Path) -> None:
    sinks = [DatabaseSink(file, tmp_path / str(number) / "spool.jsonl") for number in range(20)]
    for number, sink in enumerate(sinks):
        sink.write([started(f"run-{number}"), done(1, f"run-{number}")])
    assert count_open_handles(file) == 1
    assert sinks[0].interval_s < sinks[-1].interval_s <= 5.0  # the more there are, the fewer transactions each has
    for sink in sinks:
        assert count_open_handles(file) == 1
        sink.close()
    assert count_open_handles(file) == 0
    assert len(table(file)) == 20


def count_open_handles(file: Path) -> int:
    """Return how often this process has a file open."""
    return sum(opened.path == os.path.realpath(file) for opened in psutil.Process().open_files())


def test_events_stay_in_memory_if_store_and_spool_fail(file: Path, tmp_path: Path) -> None:
    file.mkdir(parents=True)
    sink = DatabaseSink(file, tmp_path / "nowhere" / "spool.jsonl")
    sink.write([started(), done(1)])
    sink.write([done(2)])
    file.rmdir()
    sink.close()
    assert table(file) == expected(2)


def test_sink_rejects_an_invalid_store_address(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match="mysql"):
        DatabaseSink("mysql://x/y", tmp_path / "spool.jsonl")


def test_events_are_spooled_if_the_server_is_unreachable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, closed_address: str
) -> None:
    spool = tmp_path / "spool.jsonl"
    with RunEventRecorder([DatabaseSink(f"postgresql://fedsim:secret@{closed_address}/none", spool)]) as recorder:
        recorder.emit(started())
    assert spool.exists()
    assert "secret" not in caplog.text


def test_sixteen_recorders_start_one_store_together(tmp_path: Path) -> None:
    file = tmp_path / "runs" / "fedsim.db"
    folders = [tmp_path / "runs" / str(k) for k in range(16)]
    for folder in folders:
        folder.mkdir(parents=True)
    recorders = [RunEventRecorder([DatabaseSink(file, folder / "spool.jsonl")]) for folder in folders]
    for k, recorder in enumerate(recorders):
        recorder.emit(started(str(k)))
        recorder.emit(done(1, str(k)))
    for recorder in recorders:
        assert recorder.close()
    for folder in folders:
        assert not (folder / "spool.jsonl").exists()
    assert len(table(file)) == 16


KILLED = """
import os, sys
from fedsim.metrics import RoundDone, RunStarted
from fedsim.metrics.recorder import RunEventRecorder
from fedsim.store.sink import DatabaseSink
recorder = RunEventRecorder([DatabaseSink(sys.argv[1], sys.argv[2], busy_s=0.05)])
recorder.emit(RunStarted(run="a", name="toy", strategy="fedavg", seed=1, num_clients=3, rounds=5))
for r in range(1, 11):
    recorder.emit(RoundDone(run="a", round=r, values={"train_loss": 1.0 / r}))
assert recorder.flush()
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@pytest.mark.parametrize("locked", [False, True])
def test_flushed_events_survive_a_kill_exactly_once(
    database: Callable[[], DatabaseSink],
    file: Path,
    spool: Path,
    lock: Callable[[], Callable[[], None]],
    locked: bool,
) -> None:
    Store(file).close()
    release = lock() if locked else lambda: None
    assert subprocess.run([sys.executable, "-c", KILLED, file, spool], timeout=60).returncode == -9
    release()
    with RunEventRecorder([database()]) as recorder:
        recorder.emit(started())
        recorder.discard_rounds_after("a", 8)
        emit_rounds(recorder, 9, 12)
    assert table(file) == expected(12)
    assert not spool.exists()
