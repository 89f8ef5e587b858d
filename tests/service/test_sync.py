"""A service is a copy of run folders, which `fedsim sync` and running runs fill, and which reads like a database."""

import json
import re
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import httpx
import pandas as pd
import pytest
import yaml
from sqlalchemy import make_url

import fedsim
from fedsim.cli import main
from fedsim.metrics.service_client import ServiceClient
from fedsim.run_folder.state import read_run_id
from fedsim.service import transfer
from fedsim.service.app import create_app
from fedsim.store import schema, tags
from fedsim.store import sync as syncing
from fedsim.store.database import Store
from tests.compat.conftest import unpack
from tests.compat.freeze import RELEASES
from tests.metrics.test_run_record import SCENARIO, read_content
from tests.service.conftest import TOKEN, AccessRules, Client, listening

__all__ = ["unpack"]
pytestmark = pytest.mark.slow

MARKUP = "<b>Mine'); --"
README_STUDY = Path(fedsim.__file__).parent / "cli/run/first-comparison.yaml"
SMALL_STUDY = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "synthetic", "clients": 4, "examples": 40},
    "model": {"name": "linear"},
    "engine": {"kind": "serial", "nodes": 1},
    "compare": ["fedavg", {"name": "fedstale", "label": MARKUP}],
    "tune": {"budget": 4},
    "seeds": 2,
}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with (
        Store(tmp_path_factory.mktemp("lab") / "lab.db", busy_s=10.0) as store,
        listening(store, AccessRules(f"{TOKEN},other")) as url,
    ):
        yield store, url


@pytest.fixture
def lab(shared, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_TOKEN", TOKEN)
    empty(shared[0])
    return shared


def empty(store):
    with store.write_transaction() as connection:
        for table in {*schema.metadata.tables.values()} - {schema.version}:
            connection.execute(table.delete())


@pytest.fixture
def command(capsys):
    def call(*words, code=0):
        capsys.readouterr()
        found, output = main([*map(str, words)]), capsys.readouterr()
        assert found == code, output
        return output

    return call


@pytest.fixture
def sync(command):
    """Return a function that syncs a folder, and returns the numbers of updated runs and of sent rounds."""

    def call(url, folder="runs"):
        text = command("sync", folder, "--service", url).out
        return tuple(map(int, re.search(r"(\d+) updated.*sent (\d+) rounds", text).groups()))

    return call


def assert_equal_to_local(store, run):
    with Store(run.store, create=False) as local:
        assert read_content(store, run.id) == read_content(local, run.id)


def live(url):
    return {"service": url, "token_env": "FEDSIM_TOKEN"}


def view_dashboard(get):
    lists = [get(f"/api/groups?trials={study}").json() for study in ("", *get("/api/trials").json())]
    rows = [[row | {"updated": None} for row in page["rows"]] for page in lists]
    query = "&".join(f"run={run['id']}" for row in rows[0] for run in row["runs"])
    return rows, [run["id"] for run in get("/api/runs").json()], get(f"/api/table?{query}").json()


@pytest.mark.parametrize("is_readme", [False, pytest.param(True, marks=[pytest.mark.full, pytest.mark.timeout(1800)])])
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgresql"))])
@pytest.mark.usefixtures("quick_studies", "lab")
def test_a_study_arrives_whole_both_live_and_by_sync(kind, is_readme, request, command, sync):
    with Store("lab.db" if kind == "sqlite" else request.getfixturevalue("postgres_server").url, busy_s=10.0) as store:
        empty(store)
        with listening(store, AccessRules(TOKEN)) as url:
            study = {"extends": str(README_STUDY)} if is_readme else SMALL_STUDY
            Path("s.yaml").write_text(json.dumps(study | {"metrics": live(url)}))
            fedsim.compare("s.yaml", out="runs/study", parallel=1)
            with Store("runs/fedsim.db") as local:
                dashboard = view_dashboard(Client(create_app(local), "localhost").get)
            table, frame = command("table", "runs/study").out, fedsim.load("runs")
            methods = (yaml.safe_load(README_STUDY.read_text()) if is_readme else study)["compare"]
            assert [len(dashboard[0]), len(dashboard[0][0])] == [2, len(methods)]
            assert is_readme or MARKUP in table
            for is_synced in (False, True):
                if is_synced:
                    empty(store)
                    assert sync(url)[0] == len([*Path("runs").rglob("rounds.csv")])
                assert sync(url) == (0, 0)
                Path("runs").rename("unseen")
                with httpx.Client(base_url=url, headers={"authorization": f"Bearer {TOKEN}"}, timeout=120) as client:
                    assert view_dashboard(client.get) == dashboard
                assert command("table", "study", "--store", url).out == table
                pd.testing.assert_frame_equal(fedsim.load(url), frame)
                Path("unseen").rename("runs")
        empty(store)


def test_commands_read_and_change_a_service_like_a_database(lab, command, sync, monkeypatch):
    store, url = lab
    monkeypatch.setattr(transfer, "ROUNDS_PER_PAGE", 2)
    run = fedsim.run(SCENARIO, out="runs/a")
    command("tag", "toy", "best", "--note", MARKUP)
    sync(url)
    assert command("runs", "--store", url).out == command("runs").out
    for name, file in (("export", "a.csv"), ("figure", "a.html"), ("report", "a.html")):
        command(name, "toy", "--out", file)
        command(name, "toy", "--out", f"remote-{file}", "--store", url)
        assert Path(f"remote-{file}").read_bytes() == Path(file).read_bytes()
    monkeypatch.setenv("FEDSIM_TOKEN", "other")
    for words in (["tag", "toy", "mine"], ["tag", "toy", "best", "--remove"], ["delete", "toy", "--yes", "--folders"]):
        assert "403" in command(*words, "--store", url, code=2).err
    monkeypatch.setenv("FEDSIM_TOKEN", TOKEN)
    command("tag", "toy", "paper", "--store", url, "--note", MARKUP)
    command("tag", "toy", "best", "--remove", "--store", url)
    assert tags.read_tags(store) == {run.id: {"paper": MARKUP}}
    command("delete", "toy", "--yes", "--store", url)
    assert (store.runs(), store.values()) == ([], [])
    assert sync(url) == (1, 5)


def test_sync_sends_only_what_is_missing_or_outdated(lab, sync, command, monkeypatch):
    store, url = lab
    run = fedsim.run(SCENARIO, out="runs/a", checkpoint={"every": 2})
    post = ServiceClient.post_events

    def interrupt(self, batch, receipt=None):
        if '"round":3,' in "".join(batch):
            raise KeyboardInterrupt
        return post(self, batch, receipt)

    with monkeypatch.context() as patch:
        patch.setattr(syncing, "BATCH_EVENTS", 1)
        patch.setattr(ServiceClient, "post_events", interrupt)
        command("sync", "runs", "--service", url, code=130)
    assert sync(url) == (1, 3)
    with store.write_transaction() as connection:
        connection.exec_driver_sql("UPDATE metrics SET value = 7 WHERE round = 2")
        connection.exec_driver_sql("DELETE FROM blobs WHERE round = 4")
    assert sync(url) == (1, 2)
    shutil.copytree("runs/a", "backup/a")
    assert sync(url, "backup") == (0, 0)
    # Round 5 loses the evaluation that it had as the last round.
    fedsim.resume("runs/a", rounds=8)
    assert sync(url) == (1, 4)
    assert sync(url, "backup") == (0, 0)
    assert_equal_to_local(store, run)
    Path("runs/a").rename("runs/moved")
    assert sync(url) == (1, 0)
    assert [(row.run, Path(row.folder).name, row.status) for row in store.runs()] == [(run.id, "moved", "completed")]


def test_sync_keeps_a_note_that_was_written_on_the_service(lab, sync, command):
    store, url = lab
    run = fedsim.run(SCENARIO, out="runs/a")
    command("tag", "toy", "best")
    sync(url)
    command("tag", "toy", "best", "--note", "figure 2", "--store", url)
    assert sync(url) == (0, 0)
    assert tags.read_tags(store) == {run.id: {"best": "figure 2"}}


@pytest.mark.needs("postgresql")
def test_the_password_of_a_database_is_neither_sent_nor_reported(lab, sync, command, postgres_server, monkeypatch):
    store, url = lab
    address = make_url(postgres_server.url)
    password = address.password or "s3cret"
    database = address.set(password=password).render_as_string(hide_password=False)
    sent, post = [], ServiceClient.post_events

    def record(self, batch, receipt=None):
        sent.extend(batch)
        return post(self, batch, receipt)

    monkeypatch.setattr(ServiceClient, "post_events", record)
    run = fedsim.run(SCENARIO, out="runs/a", metrics=live(url) | {"store": database})
    assert sync(url) == (0, 0)
    empty(store)
    assert [sync(url), sync(url)] == [(1, 5), (0, 0)]
    command("report", run.id, "--store", database, "--out", "report.html")
    for text in ("".join(sent), Path("report.html").read_text()):
        assert ":***@" in text
        assert f":{password}@" not in text
    command("delete", run.id, "--yes", "--store", database)


def test_a_folder_that_lacks_parts_names_them_and_removes_nothing(lab, command):
    store, url = lab
    run = fedsim.run(SCENARIO, out="runs/a", metrics=live(url))
    before = read_content(store, run.id)
    for file in ("runs/a/events.jsonl", "runs/fedsim.db"):
        Path(file).unlink()
    assert "round 0" in command("sync", "runs", "--service", url).err
    assert read_content(store, run.id) == before


def test_a_bad_folder_does_not_keep_the_others_from_arriving(lab, command):
    store, url = lab
    good, damaged, newer = (fedsim.run(SCENARIO, out=f"runs/{name}") for name in ("good", "damaged", "newer"))
    (damaged.folder / "summary.json").write_text("{")
    file = newer.folder / ".run.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 99}))
    Path("runs/loop").symlink_to(".")
    errors = command("sync", "runs", "--service", url, code=2).err
    assert "summary.json" in errors
    assert "99" in errors
    assert [row.run for row in store.runs()] == [good.id]
    command("sync", "nowhere", "--service", url, code=2)


@pytest.mark.parametrize("words", [("sync", "runs", "--service"), ("runs", "--store")])
def test_a_wrong_url_or_token_gives_exit_code_2_with_the_cause(lab, command, words, closed_address, monkeypatch):
    url = lab[1]
    fedsim.run(SCENARIO, out="runs/a")
    for wrong, cause in ((f"http://{closed_address}", "refused"), (f"{url}/typo", "404"), ("http://", words[-1])):
        assert cause in command(*words, wrong, code=2).err
    for token in ("wrong", "", "é"):
        monkeypatch.setenv("FEDSIM_TOKEN", token)
        assert "FEDSIM_TOKEN" in command(*words, url, code=2).err


@pytest.mark.parametrize(
    "release", [pytest.param(p.name, marks=[pytest.mark.full] * (p.name != "0.1")) for p in sorted(RELEASES.iterdir())]
)
def test_sync_takes_the_folders_of_every_release(lab, sync, unpack, release):
    store, url = lab
    unpack(release)
    sync(url)
    assert {row.run for row in store.runs()} == {read_run_id(file.parent) for file in Path("runs").rglob("rounds.csv")}
    assert sync(url) == (0, 0)
    with Store("runs/fedsim.db", create=False) as local:
        rows = local.runs([row.run for row in store.runs()])
        assert rows
        for row in rows:
            assert read_content(store, row.run)[1:] == read_content(local, row.run)[1:], row.folder


@pytest.mark.parametrize(("backup_round", "restore_round"), [(None, 3), (2, 4), (3, 5)])
def test_a_running_run_repairs_a_restored_database(lab, backup_round, restore_round):
    store, url = lab

    def interfere(round, metrics):
        while round in (backup_round, restore_round) and not any(row.round >= round - 1 for row in store.runs()):
            time.sleep(0.02)
        if round == backup_round:
            database.backup(backup)
        elif round == restore_round:
            backup.backup(database)

    with closing(sqlite3.connect(store.url.database)) as database, closing(sqlite3.connect(":memory:")) as backup:
        database.backup(backup)
        run = fedsim.run(SCENARIO, out="runs/a", metrics=live(url), callbacks=[interfere])
    assert_equal_to_local(store, run)


def test_a_run_that_was_deleted_and_is_extended_arrives_whole(lab, command):
    store, url = lab
    fedsim.run(SCENARIO, out="runs/a", metrics=live(url), checkpoint={"every": 2})
    for address in (url, "runs"):
        command("delete", "toy", "--yes", "--store", address)
    run = fedsim.resume("runs/a", rounds=8)
    assert [*store.vectors(run.id, "participants")] == [*range(1, 9)]
    with Store(run.store) as local:
        assert read_content(store, run.id)[1:] == read_content(local, run.id)[1:]


@pytest.mark.parametrize("checkpoints", [None, "saved", "memory://copies"])
def test_an_extended_copy_is_a_new_run_and_a_moved_folder_is_not(lab, command, checkpoints):
    store, url = lab
    original = fedsim.run(SCENARIO, out="runs/a", metrics=live(url), checkpoint={"every": 2, "path": checkpoints})
    before = read_content(store, original.id)
    Path("runs/a").rename("runs/moved")
    copy = fedsim.resume(shutil.copytree("runs/moved", "runs/copy"), rounds=8)
    assert read_content(store, original.id) == before
    assert_equal_to_local(store, original)
    assert {*fedsim.load("runs/copy")["round"]} == {*fedsim.load(url, runs=[copy.id])["round"]} == {*range(9)}
    command("verify", "runs/copy")
    moved = fedsim.resume("runs/moved", rounds=8)
    assert moved.id == original.id != copy.id
    assert moved.summary["params_sha256"] == copy.summary["params_sha256"]
