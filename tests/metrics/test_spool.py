"""The spool keeps events durably and in order, and delivers each once."""

import sqlite3
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedsim.metrics import Event, Notice, RolledBack, RoundDone, RunEnded
from fedsim.metrics.event_json import event_from_json, event_to_json
from fedsim.metrics.spool import EVENTS_PER_TRANSACTION, UndeliveredEventFile
from fedsim.store.database import Store
from fedsim.store.sink import write_spool_file_to_database
from tests.metrics.conftest import done, started


@pytest.fixture
def spool(tmp_path: Path) -> Iterator[UndeliveredEventFile]:
    opened = UndeliveredEventFile(tmp_path / "spool.jsonl", "here.db")
    yield opened
    opened.close()


def test_events_are_delivered_in_order_and_the_file_is_removed(spool: UndeliveredEventFile) -> None:
    events = [started(), *(done(r) for r in range(1, 2 * EVENTS_PER_TRANSACTION + 10))]
    spool.append(events[:3])
    spool.append(events[3:])
    found: list[Event] = []
    assert spool.deliver_buffered_events(found.extend) == len(events)
    assert found == events
    assert not spool.has_undelivered_events
    assert not spool.path.exists()


def test_spool_without_a_file_is_empty(spool: UndeliveredEventFile) -> None:
    assert not spool.has_undelivered_events
    assert spool.deliver_buffered_events(lambda events: None) == 0
    assert not spool.path.exists()


def test_failed_delivery_continues_where_it_stopped(spool: UndeliveredEventFile) -> None:
    spool.append([done(r) for r in range(1, EVENTS_PER_TRANSACTION + 3)])
    found: list[Event] = []

    def refuse_the_second(events: Sequence[Event]) -> None:
        if found:
            raise sqlite3.OperationalError("locked")
        found.extend(events)

    with pytest.raises(sqlite3.OperationalError):
        spool.deliver_buffered_events(refuse_the_second)
    assert spool.deliver_buffered_events(found.extend) == 2
    assert [event.round for event in found if isinstance(event, RoundDone)] == list(
        range(1, EVENTS_PER_TRANSACTION + 3)
    )


def test_another_process_delivers_an_abandoned_spool(spool: UndeliveredEventFile) -> None:
    spool.append([started(), done(1)])
    spool.close()
    found: list[Event] = []
    assert UndeliveredEventFile(spool.path).deliver_buffered_events(found.extend) == 2


def test_spool_of_a_running_run_is_not_delivered(spool: UndeliveredEventFile, tmp_path: Path) -> None:
    spool.append([done(1)])
    with pytest.raises(BlockingIOError):
        write_spool_file_to_database(spool.path, tmp_path / "fedsim.db")
    assert spool.has_undelivered_events


@pytest.mark.parametrize("tail", [b'{"event":"RoundDone","run":"a"', b"x" * 200_000])
def test_unfinished_last_line_is_removed(spool: UndeliveredEventFile, tail: bytes) -> None:
    spool.append([done(1)])
    spool.close()
    with spool.path.open("ab") as file:
        file.write(tail)
    again = UndeliveredEventFile(spool.path)
    again.append([done(2)])
    found: list[Event] = []
    assert again.deliver_buffered_events(found.extend) == 2


def test_invalid_line_is_saved_and_the_rest_is_delivered(
    spool: UndeliveredEventFile, caplog: pytest.LogCaptureFixture
) -> None:
    spool.append([done(1)])
    spool.close()
    with spool.path.open("ab") as file:
        file.write(b'{"event":"Nonsense"}\n')
    found: list[Event] = []
    assert UndeliveredEventFile(spool.path).deliver_buffered_events(found.extend) == 1
    assert spool.path.with_suffix(".unreadable").read_bytes() == b'{"event":"Nonsense"}\n'
    assert ".unreadable" in caplog.text


def test_spool_records_its_target_address(spool: UndeliveredEventFile) -> None:
    spool.append([done(1)])
    assert spool.read_target_address() == "here.db"


def test_delivering_a_spool_is_idempotent(store: Store, spool: UndeliveredEventFile) -> None:
    spool.append([started(), done(1), done(2), RolledBack(run="a", round=1), done(2, train_loss=7.0)])
    content = spool.path.read_bytes()
    spool.close()
    assert write_spool_file_to_database(spool.path, store) == 5
    assert write_spool_file_to_database(spool.path, store) == 0
    before = store.values()
    spool.path.write_bytes(content)  # as after a kill between the store's commit and the file's removal
    assert write_spool_file_to_database(spool.path, store) == 5
    assert store.values() == before == [("a", 1, "train_loss", 1.0), ("a", 2, "train_loss", 7.0)]


@pytest.mark.slow
def test_killed_process_releases_its_lock(spool: UndeliveredEventFile) -> None:
    program = (
        "import os, sys\n"
        "from fedsim.metrics import RolledBack\n"
        "from fedsim.metrics.spool import UndeliveredEventFile\n"
        "UndeliveredEventFile(sys.argv[1]).append([RolledBack(run='a', round=1)])\n"
        "os.kill(os.getpid(), 9)\n"
    )
    assert subprocess.run([sys.executable, "-c", program, spool.path], timeout=60).returncode == -9
    assert spool.deliver_buffered_events(lambda events: None) == 1


finite = st.floats(allow_nan=False)
texts = st.text(max_size=20).filter(lambda text: "\ud800" not in text)
events = st.one_of(
    st.builds(
        RoundDone, run=texts, round=st.integers(0, 2**40), values=st.dictionaries(texts, finite), wall_time=finite
    ),
    st.builds(RolledBack, run=texts, round=st.integers(0, 2**40), wall_time=finite.filter(lambda x: abs(x) < 1e300)),
    st.builds(Notice, run=texts, round=st.integers(), kind=texts, text=texts, client=st.none() | st.integers(0)),
    st.builds(RunEnded, run=texts, status=texts, summary=st.dictionaries(texts, st.none() | st.integers() | texts)),
)


@pytest.mark.slow
@given(events)
def test_an_event_survives_json(event: Event) -> None:
    assert event_from_json(event_to_json(event)) == event or "inf" in event_to_json(event)


@pytest.mark.parametrize("value", [float("inf"), float("-inf"), float("nan")])
def test_a_value_that_is_not_finite_survives_json(value: float) -> None:
    back = event_from_json(event_to_json(done(1, train_loss=value)))
    assert isinstance(back, RoundDone)
    np.testing.assert_equal(back.values["train_loss"], value)


def test_vectors_survive_json() -> None:
    vector = np.array([[1.5, np.nan], [-0.0, np.inf]])
    back = event_from_json(event_to_json(RoundDone(run="a", round=1, values={}, vectors={"v": vector})))
    assert isinstance(back, RoundDone)
    assert (back.vectors["v"].tobytes(), back.vectors["v"].shape) == (vector.tobytes(), (2, 2))


@pytest.mark.parametrize(
    "line",
    [
        "",
        "[]",
        "7",
        "{",
        '{"event":"RoundDone"}',
        '{"event":["RoundDone"]}',
        '{"event":"RolledBack","run":"a","round":1,"more":2}',
        '{"event":"RoundDone","run":"a","round":1,"values":{"x":"abc"}}',
        '{"event":"RoundDone","run":"a","round":1,"values":[1]}',
        '{"event":"RoundDone","run":"a","round":1,"values":{},"vectors":{"v":{"dtype":"O","shape":[1],"data":""}}}',
        '{"event":"RoundDone","run":"a","round":1,"values":{},"vectors":{"v":{"dtype":"<f8","shape":[9],"data":""}}}',
        '{"event":"RoundDone","run":"a","round":1,"values":{},"vectors":{"v":{"dtype":"<f8","shape":[0],"data":"%"}}}',
    ],
)
def test_from_json_rejects_invalid_events(line: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        event_from_json(line)
