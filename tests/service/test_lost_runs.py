"""A run whose process has died is `lost` in every view, and a slow one is not."""

import time

import pytest

from fedsim.cli import main
from fedsim.metrics.sinks import spooled
from fedsim.store.queries import read_run_list_change_marker
from fedsim.store.service_sink import HttpSink
from fedsim.store.sink import DatabaseSink
from tests.service.conftest import complete_run, round_done, run_started

pytestmark = pytest.mark.slow


@pytest.fixture
def ageless_runs():
    """Here, runs age."""


def let_time_pass(store, seconds):
    with store.write_transaction() as connection:
        connection.exec_driver_sql(f"UPDATE runs SET updated = updated - {seconds}")


def test_a_sender_without_heartbeats_is_lost_after_a_day_in_every_view(store, client, capsys):
    store.write([run_started("a", wall_time=time.time())])
    for hours, status, other in ((23, "running", "lost"), (2, "lost", "running")):
        let_time_pass(store, 3600 * hours)
        assert main(["runs", "--store", str(store)]) == 0
        assert f" {status} " in capsys.readouterr().out
        assert [run["status"] for run in client.get(f"/api/runs?status={status}").json()] == [status]
        assert client.get(f"/api/runs?status={other}").json() == []
        assert client.get("/api/runs/a").json()["status"] == status
        assert client.get("/api/groups").json()["rows"][0]["statuses"] == {status: 1}
        assert f'fedsim_runs{{status="{status}"}} 1' in client.get("/metrics").text
    store.write(complete_run("a"))
    assert store.runs()[0].status == "completed"


@pytest.mark.parametrize("is_remote", [False, True])
def test_heartbeats_keep_a_slow_run_alive_until_they_stop(store, tmp_path, request, monkeypatch, is_remote):
    monkeypatch.setattr(spooled, "HEARTBEAT_S", 0.0)
    spool = tmp_path / "runs/a/spool.jsonl"
    sink = HttpSink(request.getfixturevalue("address"), spool) if is_remote else DatabaseSink(str(store), spool)
    sink.write([run_started("a")])
    for _ in range(15):
        sink.tick()
        let_time_pass(store, 240)
    sink.tick()
    # This event's clock is decades late.
    sink.write([round_done("a", 1)])
    sink.close()
    assert store.runs()[0].status == "running"
    marker, now = read_run_list_change_marker(store), time.time()
    monkeypatch.setattr(time, "time", lambda: now + 301)
    assert store.runs()[0].status == "lost"
    assert read_run_list_change_marker(store) != marker
