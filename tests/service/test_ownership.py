"""Only the token that started a run can write to it."""

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest

from fedsim.core.run_files import SERVICE_SPOOL_FILE
from fedsim.metrics import Event
from fedsim.metrics.event_json import event_to_json
from fedsim.service.access_control import AccessRules
from fedsim.service.app import create_app
from fedsim.store.database import Store
from fedsim.store.run_ownership import hash_token
from fedsim.store.service_sink import HttpSink
from tests.service.conftest import Client, complete_run, listening, round_done, run_started

pytestmark = pytest.mark.slow

ALICE, BOB = "token of alice", "token of bob"
BOTH = f"{ALICE}, {BOB}"


def _client(store: Store, token: str | None) -> Client:
    return Client(create_app(store, AccessRules(token=token, hosts=("lab",))), "lab")


def _send(client: Client, token: str | None, *events: Any) -> httpx.Response:
    headers = {"content-type": "application/json"}
    if token is not None:
        headers["authorization"] = f"Bearer {token}"
    return client.post("/api/events", content=f"[{','.join(map(event_to_json, events))}]", headers=headers)


def _owners(store: Store) -> dict[str, str]:
    with closing(sqlite3.connect(str(store.url.database))) as connection:
        return dict(connection.execute("SELECT run, sender FROM fedsim_senders").fetchall())


def test_each_listed_token_and_the_whole_list_are_accepted(store: Store) -> None:
    client = _client(store, BOTH)
    for token, status in ((ALICE, 200), (BOB, 200), (BOTH, 200), ("", 401), (",", 401), (f"{ALICE},", 401)):
        assert client.get("/api/runs", headers={"authorization": f"Bearer {token}"}).status_code == status


def test_each_of_several_tokens_logs_a_browser_in(store: Store) -> None:
    client = _client(store, BOTH)
    for token in (ALICE, BOB):
        cookie = client.post("/login", data={"token": token}).headers["set-cookie"].partition(";")[0]
        assert client.get("/api/runs", headers={"cookie": cookie}).status_code == 200
        body = f"[{event_to_json(run_started(hash_token(token)))}]"
        headers = {"cookie": cookie, "content-type": "application/json"}
        assert client.post("/api/events", content=body, headers=headers).status_code == 200
    assert _owners(store) == {hash_token(token): hash_token(token) for token in (ALICE, BOB)}


def test_owner_can_continue_its_run(store: Store) -> None:
    client = _client(store, BOTH)
    events = complete_run("a")
    for event in events:
        assert _send(client, ALICE, event).status_code == 200
    assert _send(client, ALICE, *events).status_code == 200
    assert store.runs()[0].status == "completed"
    assert _owners(store) == {"a": hash_token(ALICE)}


@pytest.mark.parametrize("token", [BOB, BOTH])
def test_a_token_cannot_write_into_the_run_of_another(store: Store, token: str) -> None:
    client = _client(store, BOTH)
    _send(client, ALICE, *complete_run("a"))
    before = store.runs(), store.values()
    for event in (run_started("a", name="mine"), *complete_run("a", level=0.9)[1:]):
        answer = _send(client, token, event)
        assert answer.status_code == 403
        assert re.search(r"\brun a\b", answer.json()["detail"])
    assert (store.runs(), store.values()) == before


def test_token_cannot_write_to_a_local_run(store: Store) -> None:
    store.write([run_started("a")])
    assert _send(_client(store, ALICE), ALICE, round_done("a", 1)).status_code == 403
    assert store.values() == []


def test_ownership_error_rejects_the_whole_batch(store: Store) -> None:
    client = _client(store, BOTH)
    _send(client, ALICE, run_started("a"))
    assert _send(client, BOB, run_started("b"), round_done("a", 1)).status_code == 403
    assert [row.run for row in store.runs()] == ["a"]
    assert _owners(store) == {"a": hash_token(ALICE)}


def test_anonymous_sender_can_write_only_to_unowned_runs(store: Store) -> None:
    store.write([run_started("here")])
    _send(_client(store, ALICE), ALICE, run_started("there"))
    client = _client(store, None)
    assert _send(client, None, round_done("here", 1), run_started("new")).status_code == 200
    assert _send(client, None, round_done("there", 1)).status_code == 403


def test_old_store_gains_the_owners_table(tmp_path: Path) -> None:
    file = tmp_path / "fedsim.db"
    with Store(file) as opened:
        opened.write(complete_run("a"))  # type: ignore[arg-type]
        before = opened.runs(), opened.values()
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("DROP TABLE fedsim_senders")
        connection.commit()
    with Store(file) as opened:
        assert (opened.runs(), opened.values()) == before
        assert _owners(opened) == {}
        assert _send(_client(opened, ALICE), ALICE, run_started("b")).status_code == 200
        assert _owners(opened) == {"b": hash_token(ALICE)}


def test_rejected_sink_warns_once_and_keeps_its_spool(
    store: Store, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[Event] = [run_started("a"), round_done("a", 1), round_done("a", 2)]
    with listening(store, AccessRules(token=BOTH)) as address:
        ours = HttpSink(address, tmp_path / "ours" / SERVICE_SPOOL_FILE, token=ALICE)
        (tmp_path / "ours").mkdir()
        ours.write(events[:2])
        ours.close()
        (tmp_path / "theirs").mkdir()
        theirs = HttpSink(address, tmp_path / "theirs" / SERVICE_SPOOL_FILE, token=BOB)
        for event in events:
            theirs.write([event])
            theirs._retry_at = 0.0
            theirs.tick()
        theirs.close()
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == 1
    assert re.search(r"\b403\b.*run a\b", warnings[0])
    assert (tmp_path / "theirs" / SERVICE_SPOOL_FILE).read_text().splitlines()[1:] == [*map(event_to_json, events)]
    assert store.runs()[0].round == 1


def test_rejection_is_reported_after_an_earlier_outage(
    store: Store, tmp_path: Path, caplog: pytest.LogCaptureFixture, closed_address: str
) -> None:
    store.write([run_started("a")])
    with listening(store, AccessRules(token=ALICE)) as address:
        sink = HttpSink(f"http://{closed_address}", tmp_path / SERVICE_SPOOL_FILE, token=ALICE)
        sink.write([round_done("a", 1)])
        sink._service = HttpSink(address, tmp_path / "other" / SERVICE_SPOOL_FILE, token=ALICE)._service
        sink._retry_at = 0.0
        sink.tick()
        sink.close()
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert [bool(re.search(r"\b403\b", text)) for text in warnings] == [False, True]
