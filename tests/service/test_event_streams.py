"""Server-sent events: a snapshot, and then each change once."""

import gc
import json
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import httpx
import pytest

from fedsim.metrics import Evaluated, RolledBack, RunEnded
from fedsim.store.database import Store
from tests.service.conftest import complete_run, evaluated, listening, round_done, run_started

pytestmark = pytest.mark.slow


def parse_events(lines: Iterator[str]) -> Iterator[tuple[str, Any]]:
    """Read events from the lines of a stream."""
    kind = ""
    for line in lines:
        if line.startswith("event: "):
            kind = line[7:]
        elif line.startswith("data: "):
            yield kind, json.loads(line[6:])


@pytest.fixture
def stream(address: str, store: Store) -> Iterator[Iterator[tuple[str, Any]]]:
    store.write([run_started("a"), evaluated("a", 0, 0.1), round_done("a", 1)])
    with httpx.stream("GET", f"{address}/api/runs/a/stream", timeout=120) as answer:
        yield parse_events(answer.iter_lines())


def test_a_snapshot_comes_first(stream: Iterator[tuple[str, Any]]) -> None:
    kind, content = next(stream)
    assert (kind, content["status"], content["round"]) == ("snapshot", "running", 1)
    assert content["series"]["test_accuracy"] == {"round": [0], "value": [0.1]}
    assert content["series"]["train_loss"] == {"round": [1], "value": [1.0]}


def test_update_has_only_new_values(stream: Iterator[tuple[str, Any]], store: Store) -> None:
    next(stream)
    store.write([round_done("a", 2)])
    kind, content = next(stream)
    assert (kind, content["round"]) == ("rounds", 2)
    assert content["series"]["train_loss"] == {"round": [2], "value": [0.5]}
    assert "test_accuracy" not in content["series"]


def test_late_evaluation_is_streamed(stream: Iterator[tuple[str, Any]], store: Store) -> None:
    next(stream)
    store.write([round_done("a", 2), round_done("a", 3)])
    next(stream)
    store.write([Evaluated(run="a", round=2, values={"test_accuracy": 0.4}, wall_time=7.0)])
    assert next(stream)[1]["series"] == {"test_accuracy": {"round": [2], "value": [0.4]}}


def test_new_metric_is_streamed_from_its_first_value(stream: Iterator[tuple[str, Any]], store: Store) -> None:
    next(stream)
    store.write([round_done("a", 2, **{"probe_variance.mifa": 0.3})])
    assert next(stream)[1]["series"]["probe_variance.mifa"] == {"round": [2], "value": [0.3]}


def test_rollback_triggers_a_new_snapshot(stream: Iterator[tuple[str, Any]], store: Store) -> None:
    next(stream)
    store.write([round_done("a", r) for r in (2, 3)])
    next(stream)
    store.write([RolledBack(run="a", round=1)])
    kind, content = next(stream)
    assert (kind, content["series"]["train_loss"]["round"]) == ("snapshot", [1])


def test_the_end_is_reported_and_ends_the_stream(stream: Iterator[tuple[str, Any]], store: Store) -> None:
    next(stream)
    store.write([round_done("a", 2), RunEnded(run="a", status="completed", wall_time=9.0)])
    assert [(kind, content["status"]) for kind, content in stream][-1] == ("end", "completed")


def test_a_finished_run_has_a_snapshot_and_an_end(address: str, store: Store) -> None:
    store.write(complete_run("a"))  # type: ignore[arg-type]
    with httpx.stream("GET", f"{address}/api/runs/a/stream", timeout=120) as answer:
        assert [kind for kind, _ in parse_events(answer.iter_lines())] == ["snapshot", "end"]


def test_run_list_stream_reports_every_change(address: str, store: Store) -> None:
    with httpx.stream("GET", f"{address}/api/stream", timeout=120) as answer:
        changes = parse_events(answer.iter_lines())
        assert next(changes) == ("changed", {"runs": 0})
        store.write([run_started("a")])
        assert next(changes) == ("changed", {"runs": 1})
        store.write([round_done("a", 1)])
        assert next(changes) == ("changed", {"runs": 1})


@pytest.mark.parametrize("path", ["/api/stream", "/api/runs/a/stream"])
def test_a_stream_that_is_left_before_its_first_event_frees_its_slot(store, path, monkeypatch, request):
    monkeypatch.setattr("fedsim.service.api.MAX_STREAMS", 1)
    store.write([run_started("a")])
    # An idle service hardly ever collects garbage.
    gc.disable()
    request.addfinalizer(gc.enable)
    with listening(store) as address, httpx.Client(base_url=address, timeout=120) as client:
        for _ in range(10):
            with closing(HTTPConnection(address.removeprefix("http://"))) as connection:
                connection.request("GET", path)
            client.get("/healthz")
        deadline = time.monotonic() + 60
        while True:
            with client.stream("GET", path) as first:
                if first.status_code == 200:
                    with client.stream("GET", path) as second:
                        assert second.status_code == 503
                    break
            assert time.monotonic() < deadline
            time.sleep(0.05)
