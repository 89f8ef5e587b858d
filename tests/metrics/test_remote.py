"""The remote sink delivers each event exactly once, whatever happens to the service."""

import http.server
import json
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.core.run_files import SERVICE_SPOOL_FILE
from fedsim.metrics import Event, MetricsConfig, RoundDone
from fedsim.metrics.event_json import event_from_dict, event_to_json
from fedsim.metrics.service_client import parse_service_url
from fedsim.store import sync
from fedsim.store.service_sink import HttpSink, open_sinks
from fedsim.store.sync import split_events_into_batches
from tests.metrics.conftest import done, started


class Service(http.server.ThreadingHTTPServer):
    """A mock of `fedsim serve` that keeps the events it receives. It can reject requests and drop responses."""

    daemon_threads = True

    def __init__(self, port: int = 0) -> None:
        self.received: list[Event] = []
        self.tokens: list[str | None] = []
        self.refuse = 0
        self.responses_to_drop = 0
        self.invalid_text = ""
        super().__init__(("127.0.0.1", port), Handler)


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Service

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.tokens.append(self.headers.get("authorization"))
        status = 503 if self.server.refuse else 200
        if self.server.refuse:
            self.server.refuse -= 1
        elif self.server.invalid_text and self.server.invalid_text.encode() in body:
            status = 422
        else:
            self.server.received += [event_from_dict(one) for one in json.loads(body)]
            if self.server.responses_to_drop:
                self.server.responses_to_drop -= 1
                self.close_connection = True
                return
        self.send_response(status)
        self.send_header("content-length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def service() -> Iterator[Service]:
    with Service() as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    (tmp_path / "runs" / "one").mkdir(parents=True)
    return tmp_path / "runs" / "one" / SERVICE_SPOOL_FILE


def url(service: Service) -> str:
    return f"http://127.0.0.1:{service.server_port}"


def texts(events: Sequence[Event]) -> list[str]:
    return [event_to_json(event) for event in events]


def test_events_arrive_complete_and_in_order(service: Service, spool: Path) -> None:
    vector = RoundDone(run="a", round=2, values={"train_loss": float("inf")}, vectors={"participants": np.arange(3)})
    given = [started(), done(1), vector]
    sink = HttpSink(url(service), spool, token="secret")
    sink.write(given[:1])
    sink.write(given[1:])
    sink.close()
    assert texts(service.received) == texts(given)
    assert set(service.tokens) == {"Bearer secret"}
    assert not spool.exists()


def test_unreachable_service_warns_once_and_spools_events(
    spool: Path, caplog: pytest.LogCaptureFixture, closed_address: str
) -> None:
    sink = HttpSink(f"http://{closed_address}", spool)
    for round in (1, 2, 3):
        sink.write([done(round)])
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    sink.close()
    assert len(spool.read_text().splitlines()) == 4


def test_spooled_events_are_delivered_when_the_service_returns(service: Service, spool: Path) -> None:
    service.refuse = 2
    sink = HttpSink(url(service), spool)
    sink.write([started()])
    sink.write([done(1)])
    sink.write([done(2)])
    assert service.received == []
    service.refuse = 0
    sink.close()
    assert texts(service.received) == texts([started(), done(1), done(2)])
    assert not spool.exists()


def test_lost_response_only_repeats_events(service: Service, spool: Path) -> None:
    service.responses_to_drop = 1
    sink = HttpSink(url(service), spool)
    sink.write([started(), done(1)])
    sink.write([done(2)])
    sink.close()
    received = texts(service.received)
    assert list(dict.fromkeys(received)) == texts([started(), done(1), done(2)])
    assert received.count(texts([done(1)])[0]) == 2


def test_next_run_delivers_the_spool_of_a_killed_run(service: Service, spool: Path, tmp_path: Path) -> None:
    killed = HttpSink(url(service), spool)
    service.refuse = 1
    killed.write([started("dead"), done(1, "dead")])
    killed._spool.close()  # as the system does when a process dies
    other = tmp_path / "runs" / "two" / SERVICE_SPOOL_FILE
    other.parent.mkdir()
    sink = HttpSink(url(service), other)
    sink.write([started("new")])
    sink.close()
    assert {event.run for event in service.received} == {"dead", "new"}
    assert not spool.exists()


def test_spools_for_another_service_are_not_delivered(
    service: Service, spool: Path, tmp_path: Path, closed_address: str
) -> None:
    elsewhere = HttpSink(f"http://{closed_address}", spool)
    elsewhere.write([done(1, "other")])
    elsewhere._spool.close()
    sink = HttpSink(url(service), tmp_path / "runs" / "two" / SERVICE_SPOOL_FILE)
    (tmp_path / "runs" / "two").mkdir()
    sink.write([started("new")])
    sink.close()
    assert {event.run for event in service.received} == {"new"}
    assert spool.exists()


def test_events_stay_in_the_spool_if_the_service_rejects_every_request(service: Service, spool: Path) -> None:
    service.invalid_text = "["
    sink = HttpSink(url(service), spool)
    sink.write([started(), done(1)])
    sink.close()
    assert [path.name for path in spool.parent.iterdir()] == [spool.name]


def test_large_batches_are_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync, "BATCH_BYTES", 1000)
    events = [done(round) for round in range(1, 101)]
    cut = list(split_events_into_batches(events))
    assert all(sum(map(len, batch)) <= 1000 for batch in cut)
    assert len(cut) > 5
    assert [text for batch in cut for text in batch] == texts(events)


def test_rejected_event_is_saved_and_the_others_arrive(
    service: Service, spool: Path, caplog: pytest.LogCaptureFixture
) -> None:
    service.invalid_text = '"round":2,'
    sink = HttpSink(url(service), spool)
    sink.write([started(), done(1), done(2), done(3)])
    sink.write([done(4)])
    sink.close()
    assert list(dict.fromkeys(texts(service.received))) == texts([started(), done(1), done(3), done(4)])
    assert spool.with_suffix(".refused").read_text().splitlines() == texts([done(2)])
    assert not spool.exists()
    assert "422" in caplog.text


@pytest.mark.parametrize(
    "address",
    ["", "lab:8080", "ftp://lab", "http://", "http://lab:port", "http://me:pw@lab", "http://lab?x=1", "http://lab/#a",
     "http://a b", "http://[::1", "http://lab\n"],
)  # fmt: skip
def test_invalid_service_address_is_rejected(address: str) -> None:
    with pytest.raises(ScenarioError, match=r"^metrics\.service: "):
        parse_service_url(address)


@pytest.mark.parametrize("address", ["http://lab:8080", "https://lab.example/fedsim/", "http://[::1]:8080"])
def test_valid_service_address_is_accepted(address: str) -> None:
    assert list(MetricsConfig(service=address).find_problems()) == []


def test_the_token_comes_from_the_environment(service: Service, spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAB_TOKEN", " secret\n")
    (sink,) = open_sinks(MetricsConfig(service=url(service), token_env="LAB_TOKEN"), spool.parent)
    sink.write([started()])
    sink.close()
    assert service.tokens == ["Bearer secret"]


@pytest.mark.parametrize("content", [None, "", "  ", "é", "a\nb"])
def test_a_token_that_cannot_be_sent_is_rejected(monkeypatch: pytest.MonkeyPatch, content: str | None) -> None:
    monkeypatch.delenv("LAB_TOKEN", raising=False)
    if content is not None:
        monkeypatch.setenv("LAB_TOKEN", content)
    with pytest.raises(ScenarioError, match=r"metrics\.token_env: .*LAB_TOKEN"):
        open_sinks(MetricsConfig(service="http://lab", token_env="LAB_TOKEN"), Path())


def test_problems_are_reported_by_key() -> None:
    assert [key for key, _ in MetricsConfig(service="lab").find_problems()] == ["service"]
    assert [key for key, _ in MetricsConfig(token_env="X").find_problems()] == ["token_env"]
