"""No fault of the database fails or stalls a run, and no password is shown or stored."""

import ctypes
import json
import socket
import struct
import threading
from pathlib import Path

import pytest
from sqlalchemy import make_url

import fedsim
from fedsim.cli import main
from fedsim.metrics.recorder import RunEventRecorder
from fedsim.store.database import Store
from fedsim.store.sink import DatabaseSink
from tests.metrics.conftest import done, started
from tests.metrics.roles import PASSWORD, execute, roles
from tests.metrics.test_recorder import HangingSink
from tests.metrics.test_run_record import SCENARIO

__all__ = ["roles"]
pytestmark = pytest.mark.slow
SO_ATTACH_FILTER = 26


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.needs("postgresql")
def test_a_database_in_sql_ascii_holds_a_run(postgres, caplog):
    execute(postgres, "CREATE DATABASE ascii ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    url = make_url(postgres).set(database="ascii").render_as_string(hide_password=False)
    try:
        fedsim.run(SCENARIO, name="β = ½", metrics={"store": url})
        with Store(url, create=False) as store:
            assert [(row.name, row.status) for row in store.runs()] == [("β = ½", "completed")]
    finally:
        execute(postgres, "DROP DATABASE ascii WITH (FORCE)")
    assert "WARNING" not in caplog.text


@pytest.mark.needs("postgresql", "linux")
@pytest.mark.parametrize("query", [{"tcp_user_timeout": "1000"}, pytest.param({}, marks=pytest.mark.full)])
def test_a_connection_that_was_dropped_in_silence_is_replaced(query, roles):
    with Store(make_url(roles.owner).update_query_dict(query).render_as_string(hide_password=False)) as store:
        with store.read_connection() as connection:
            dropped = connection.connection.driver_connection
        # Like a firewall, this filter of one instruction ("return 0") discards each packet for the connection.
        program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
        with socket.fromfd(dropped.fileno(), socket.AF_INET, socket.SOCK_STREAM) as own:
            assert own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 10
            own.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))
        assert store.runs() == []
        assert dropped.closed


@pytest.mark.parametrize("fault", ["error", "hanging read", pytest.param("hanging write", marks=pytest.mark.full)])
def test_a_run_gets_its_summary_whatever_the_database_does(fault, monkeypatch):
    def fail(*_):
        if fault != "error":
            release.wait()
        raise TypeError("an error that nobody expects")

    release = threading.Event()
    monkeypatch.setattr(Store, "runs" if fault == "hanging read" else "open", fail)
    monkeypatch.setattr("fedsim.store.missing_rounds.READ_TIMEOUT_S", 0.2)
    try:
        for name in "ab":
            assert fedsim.run(SCENARIO, out=f"runs/{name}", checkpoint={"every": 1}).status == "completed"
            assert Path(f"runs/{name}/summary.json").exists()
            assert Path(f"runs/{name}/spool.jsonl").exists() == (fault != "hanging read")
    finally:
        release.set()


def test_a_sink_that_hangs_delays_only_one_checkpoint(monkeypatch):
    sink = HangingSink()
    recorder = RunEventRecorder([sink])
    recorder.emit(done(1))
    assert sink.entered.wait(60)
    assert not recorder.flush(0.05)
    waits = []
    with monkeypatch.context() as patch:
        patch.setattr(threading.Event, "wait", lambda _, timeout=None: waits.append(timeout))
        assert not recorder.flush(0.05)
    assert 0.0 in waits
    sink.release.set()
    assert recorder.close(60)


def test_a_writer_waits_for_another_without_a_warning(address, monkeypatch, caplog):
    monkeypatch.setattr("fedsim.store.sink.LOCK_WAITS", 10**5)
    monkeypatch.setenv("PGOPTIONS", "-clock_timeout=10ms")
    sink = DatabaseSink(address, "spool.jsonl", busy_s=0.01)
    closing = threading.Thread(target=sink.close)
    with Store(address) as other:
        with other.write_transaction() as connection:
            if "://" in address:
                connection.exec_driver_sql("LOCK TABLE runs")
            sink.write([started(), done(1)])
            assert Path("spool.jsonl").exists()
            closing.start()
            closing.join(0.2)
            assert closing.is_alive()
        closing.join()
        assert other.values() == [("a", 1, "train_loss", 1.0)]
    assert not Path("spool.jsonl").exists()
    assert "WARNING" not in caplog.text


def assert_no_password(capsys, caplog):
    assert "s3cret" not in "".join(capsys.readouterr()) + caplog.text
    assert [path for path in Path("runs").rglob("*") if path.is_file() and b"s3cret" in path.read_bytes()] == []


@pytest.mark.parametrize(
    "form",
    [
        "postgresql://me:s3cret@{}/lab",
        "postgresql://me@{}/lab?password=s3cret",
        "postgresql://me:a s3cret@{}/lab",
        "postgresql://me:a@s3cret@{}/lab",
        "postgresql://me:s3cret@{}x/lab",
        "mysql://me@{}/lab?password=s3cret",
    ],
    ids=range(6),
)
def test_no_error_shows_a_password(form, closed_address, capsys, caplog):
    url = form.format(closed_address)
    for words in (["serve", "--store"], ["runs", "--store"], ["table"], ["sync", ".", "--service"]):
        assert main([*words, url]) == 2
    Path("s.yaml").write_text(json.dumps(SCENARIO))
    code = main(["run", "s.yaml", "--set", f"metrics.store={url}"])
    assert code == (2 if "mysql" in url or "x/lab" in url else 0)
    assert_no_password(capsys, caplog)


@pytest.mark.needs("postgresql")
@pytest.mark.usefixtures("quick_studies")
def test_no_file_holds_the_password_and_a_run_still_resumes(roles, monkeypatch, capsys, caplog):
    def count_rounds():
        return store.runs([run.id])[0].round

    metrics = {"store": roles.owner}
    run = fedsim.run(SCENARIO, out="runs/a", metrics=metrics, checkpoint={"every": 2})
    assert run.store == roles.owner
    fedsim.branch("runs/a", rounds=6, out="runs/branch")
    fedsim.compare(SCENARIO | {"metrics": metrics}, ["fedavg"], 1, parallel=1, out="runs/study")
    with Store(roles.owner) as store:
        fedsim.resume("runs/a", rounds=6, metrics=metrics)
        assert count_rounds() == 6
        # As in a new process.
        monkeypatch.setattr("fedsim.core.addresses._given", {})
        fedsim.resume("runs/a", rounds=7)
        assert count_rounds() == 6
        monkeypatch.setenv("PGPASSWORD", PASSWORD)
        fedsim.resume("runs/a", rounds=8)
        assert count_rounds() == 8
        assert len(store.runs()) == 3
        assert PASSWORD not in repr(store.runs())
    assert_no_password(capsys, caplog)
