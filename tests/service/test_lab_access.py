"""Named and read-only tokens, other programs' cookies, frames, and the plans of several senders."""

import json
import os
import re
import shlex
from dataclasses import replace

import pytest
from sqlalchemy import select

from fedsim.cli import main
from fedsim.core.run_files import SERVICE_SPOOL_FILE
from fedsim.metrics.event_json import event_to_dict
from fedsim.metrics.events import Notice
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.service.app import create_app
from fedsim.service.assets import ASSETS, DASHBOARD_FILES
from fedsim.service.tokens import adopt_runs, read_token_file
from fedsim.store import schema
from fedsim.store.event_writer import write_events
from fedsim.store.service_sink import send_study_plan
from tests.docs.test_pages import DOCS, read_code_blocks
from tests.service.conftest import TOKEN, AccessRules, Client, complete_run, round_done, run_started

pytestmark = pytest.mark.slow


def plan(method, **changes):
    entry = {"method": method, "style": 1, "setting": {}, "seed": 1} | changes
    return {"folder": "/far/study", "text": json.dumps({"runs": {"one": entry}})}


START = [event_to_dict(run_started("a", folder="/far/study/one"))]
CHANGES = {
    "/api/events": [event_to_dict(round_done("a", 1))],
    "/api/heartbeats": {"run": "a"},
    "/api/plans": plan("Mine"),
    "/api/tags": {"runs": ["a"], "tag": "best"},
    "/api/deletions": {"runs": ["a"]},
}


def bearer(token):
    return {"authorization": f"Bearer {token}"}


def dump(store):
    with store.read_connection() as connection:
        return [connection.execute(select(table)).all() for table in schema.metadata.sorted_tables]


@pytest.fixture
def serve(store, tmp_path):
    def start(text):
        (tmp_path / "tokens").write_text(text)
        tokens = read_token_file(tmp_path / "tokens")
        adopt_runs(store, tokens)
        return Client(create_app(store, AccessRules(hosts=(), named_tokens=tokens)), "lab")

    return start


def test_only_the_owner_changes_a_run_on_any_route(store, serve):
    client = serve("# the lab\nalice A\n\nalice R read-only  # her phone\nbob B\n")
    paths = client.get("/openapi.json", headers=bearer("R")).json()["paths"]
    assert {path for path, methods in paths.items() if {*methods} != {"get"}} == {*CHANGES}
    client.post("/api/events", json=START, headers=bearer("A"))
    cookie = client.post("/login", data={"token": "R"}).headers["set-cookie"].partition(";")[0]
    for route, body in CHANGES.items():
        before = dump(store)
        refused = [bearer("R"), {"cookie": cookie}, bearer("A") | {"sec-fetch-site": "cross-site"}]
        for headers in refused + [bearer("B")] * (route != "/api/plans"):
            assert client.post(route, json=body, headers=headers).status_code == 403
        assert dump(store) == before
        assert client.post(route, json=body, headers=bearer("A")).status_code == 200
        assert dump(store) != before
    # The schema's version, the start of the log of deletions, and the entry in it.
    assert sum(map(len, dump(store))) == 3


def test_a_replaced_token_keeps_its_runs_and_another_cannot_relabel_them(store, serve):
    client = Client(create_app(store, AccessRules("old", hosts=())), "lab")
    client.post("/api/events", json=START, headers=bearer("old"))
    client.post("/api/plans", json=plan("Mine"), headers=bearer("old"))
    serve("alice old")
    client = serve("alice new\nbob B")
    for token, status in (("old", 401), ("new", 200)):
        assert client.post("/api/events", json=CHANGES["/api/events"], headers=bearer(token)).status_code == status
    assert client.post("/api/plans", json=plan("Bob's"), headers=bearer("B")).status_code == 200
    for damaged in (plan(3), plan("x", style="1"), plan("x", setting=[]), plan("x") | {"text": '{"format": 9}'}):
        assert client.post("/api/plans", json=damaged, headers=bearer("new")).status_code == 400
    assert client.get("/api/groups", headers=bearer("B")).json()["rows"][0]["label"] == "Mine"


@pytest.mark.parametrize("text", ["", "s3cret", "a s3cret readonly", "s3cret read-only", "a s3cret\nb s3cret", "a é"])
def test_a_bad_token_file_is_rejected_without_showing_a_secret(tmp_path, capsys, text):
    (tmp_path / "list").write_text(text)
    assert main(["serve", "--store", str(tmp_path / "lab.db"), "--tokens", str(tmp_path / "list")]) == 2
    assert "s3cret" not in capsys.readouterr().err.replace(str(tmp_path), "")


def test_no_route_shows_a_password_that_is_stored_or_that_an_old_sender_sends(store, client):
    def list_events(run, url):
        started, *rounds, ended = complete_run(run)
        started = replace(started, scenario=f"{started.scenario}metrics:\n  store: {url}\n", store=url)
        notice = Notice(run=run, round=1, kind="store", text=f"{url} had lost 2 rounds")
        return [started, *rounds, notice, replace(ended, summary={**ended.summary, "store": url})]

    sent = list_events("sent", "postgresql://me:s3cret@db/lab")
    assert client.post("/api/events", json=[*map(event_to_dict, sent)]).status_code == 200
    assert "s3cret" not in repr([[*row] for table in dump(store) for row in table])
    with store.write_transaction() as connection:
        write_events(connection, list_events("a", "postgresql://me:s3cret@db/lab?sslpassword=s3cret"))
    for path, methods in client.get("/openapi.json").json()["paths"].items():
        # These runs belong to no study.
        if "get" in methods and not path.endswith(("stream", "{study}")):
            response = client.get(path.format(run="a"), params={"run": ["a", "sent"], "metric": "test_accuracy"})
            assert response.status_code == 200, path
            assert "s3cret" not in response.text, path


def test_rounds_of_an_unknown_run_are_not_confirmed(shared_client):
    assert shared_client.post("/api/events", json=CHANGES["/api/events"]).status_code == 409


def test_without_a_token_a_foreign_host_is_refused_and_its_sender_keeps_the_events(shared_client):
    assert shared_client.get("/api/runs", headers={"host": "lab.example.org"}).status_code == 400
    assert shared_client.post("/api/events", json=START, headers={"host": "lab.example.org"}).status_code == 421


@pytest.mark.parametrize("other", ['consent={"analytics":false}', "source=Direct Traffic", "fedsim_session=x", '"'])
def test_other_cookies_do_not_hide_the_session(shared_token_client, other):
    own = shared_token_client.post("/login", data={"token": TOKEN}).headers["set-cookie"].partition(";")[0]
    assert shared_token_client.get("/api/runs", headers={"cookie": f"{other}; {own}; {other}"}).status_code == 200


def test_no_address_leaves_a_sub_path(shared_token_client):
    login = shared_token_client.get("/api/runs", headers={"accept": "text/html"}).text
    assert 'action="../login"' in login
    for text in (login, *(ASSETS[name].content.decode() for name in DASHBOARD_FILES)):
        assert not re.findall(r"""["'`]/(?:api|static|login)""", text)


def test_only_named_origins_may_frame_the_dashboard(store, shared_client):
    framed = Client(create_app(store, AccessRules(frame_origins=["https://*.example.org/"])), "localhost")
    for client, allowed in ((shared_client, "'none'"), (framed, "https://*.example.org")):
        assert client.get("/").headers["content-security-policy"].endswith(f"frame-ancestors {allowed}")
    for origin in ("*", "example.org", "https://a.org; script-src *"):
        assert main(["serve", "--store", str(store), "--frame-origin", origin]) == 2


def test_a_study_delivers_the_spools_of_its_runs_when_it_ends(store, address, tmp_path):
    for run, folder in (("a", tmp_path / "study/one"), ("b", tmp_path / "study/tuning/two")):
        folder.mkdir(parents=True)
        spool = UndeliveredEventFile(folder / SERVICE_SPOOL_FILE, address)
        spool.append([run_started(run)])
        spool.close()
    (tmp_path / "study/.plan.json").write_text(plan("Mine")["text"])
    send_study_plan(tmp_path / "study", address, None)
    assert {row.run for row in store.runs()} == {"a", "b"}


def test_the_cells_for_colab_start_a_dashboard_that_accepts_a_proxy(tmp_path, monkeypatch, capsys):
    def visit(app, *_):
        proxy = Client(app, "proxy.example.org")
        login = proxy.post("/login", data={"token": token}, headers={"sec-fetch-dest": "iframe"})
        pages.extend(proxy.get("/", headers={"cookie": cookie}) for cookie in ("", login.headers["set-cookie"]))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {name: text for name, text in os.environ.items() if name != "FEDSIM_TOKEN"})
    monkeypatch.setattr("fedsim.cli.results.serve._serve_until_signal", visit)
    cells = read_code_blocks(DOCS / "how-to/install.md", "text")
    create, start = (next(cell for cell in cells if word in cell) for word in ("FEDSIM_TOKEN", "fedsim serve"))
    exec(create, {})
    token, pages = capsys.readouterr().out, []
    assert main(shlex.split(start.splitlines()[-1])[1:]) == 0
    assert [page.status_code for page in pages] == [401, 200]
    assert "https://colab.research.google.com" in pages[1].headers["content-security-policy"]
