"""A lab's roles keep their rights, and its store keeps its meaning, when fedsim is upgraded."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean

import httpx
import pytest

import fedsim
from fedsim.cli.results.serve import _open_database
from fedsim.metrics import RolledBack
from fedsim.service.access_control import AccessRules
from fedsim.service.tokens import Token, adopt_runs
from fedsim.store import schema
from fedsim.store.blocks import BLOCK, read_blocks
from fedsim.store.database import Store
from fedsim.store.liveness import record_heartbeat
from fedsim.store.search import find_trials
from fedsim.store.tags import read_tags
from tests.compat.conftest import unpack
from tests.compat.freeze import check_out
from tests.metrics.roles import PASSWORD, execute, roles
from tests.metrics.test_run_record import SCENARIO
from tests.service.conftest import TOKEN, complete_run, listening, round_done, run_started
from tests.service.test_lab_guide import behind_nginx
from tests.service.test_sync import command, live

__all__ = ["command", "roles", "unpack"]
pytestmark = pytest.mark.slow
on_postgresql = pytest.mark.needs("postgresql")

COMMITS = {
    "0.8": "5fb60a85",
    "0.9": "98d56dd9",
    "0.10": "b6c48cce",
    "0.11": "99058072",
    "0.12": "f62c46ec",
    "0.13": "48444e84",
}
LATER_TABLES = "fedsim_blocks, fedsim_heartbeats, fedsim_receipts, fedsim_plans, fedsim_deleted"
TUNED = {
    "name": "toy",
    "rounds": 3,
    "data": {"dataset": "synthetic", "clients": 4, "dimension": 5, "classes": 3, "examples": 24, "test_examples": 60},
    "model": "linear",
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "engine": {"kind": "serial", "nodes": 1},
    "tune": {"budget": 2},
}
OLD_LAB = """
import json, sys, fedsim, fedsim.cli
assert fedsim.__version__.startswith(sys.argv[1]) and "source" in fedsim.__file__
study = fedsim.compare(json.loads(sys.argv[2]), ["fedavg", "fedvarp"], 3, parallel=1, out="runs/study")
deleted, *kept = (entry.outcome.summary for entry in study.entries)
assert fedsim.cli.main(["delete", deleted["folder"], "--yes"]) == 0
with open("summaries.json", "w") as file:
    json.dump([deleted, *kept], file)
"""
OLD_SERVICE = """
import sys, fedsim, fedsim.cli
assert fedsim.__version__.startswith(sys.argv[1]) and "source" in fedsim.__file__
fedsim.cli.main(["serve", "--store", "lab/lab.db", "--port", "0"])
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_TOKEN", TOKEN)


def get(url, path, **params):
    headers = {"authorization": f"Bearer {TOKEN}"}
    return httpx.get(f"{url}/api/{path}", params=params, headers=headers, timeout=120).raise_for_status().json()


def assert_served(url, summaries, trials):
    ids = {summary["run"] for summary in summaries}
    assert {run["id"] for run in get(url, "runs")} == ids
    assert get(url, "trials") == ["study"]
    assert {run["id"] for run in get(url, "runs", trials="study")} == trials
    assert {run["id"] for row in get(url, "groups")["rows"] for run in row["runs"]} == ids
    frame = fedsim.load(url, metrics=["test_accuracy"])
    assert {*frame.run} == ids
    for strategy, mean in frame[frame["round"] == TUNED["rounds"]].groupby("strategy").value.mean().items():
        own = [summary["final"]["test_accuracy"] for summary in summaries if summary["strategy"] == strategy]
        assert mean == pytest.approx(fmean(own), rel=1e-12)


def list_trials():
    trials = {json.loads(path.read_text())["run"] for path in Path("runs/study/tuning").glob("*/summary.json")}
    assert trials
    return trials


def prepare_release(release):
    """Return an environment in which Python imports an earlier release."""
    source = Path("source").absolute()
    source.mkdir()
    check_out(COMMITS[release], source, builds_library=False)
    return os.environ | {"PYTHONPATH": str(source)}


@contextmanager
def serving_release(release):
    Path("lab").mkdir()
    words = [sys.executable, "-c", OLD_SERVICE, release]
    with subprocess.Popen(words, env=prepare_release(release), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield re.search(r"http://[\d.:]+", process.stdout.readline())[0]
        finally:
            process.terminate()


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.needs("postgresql", "nginx", "openssl")
@pytest.mark.parametrize("release", COMMITS)
def test_a_lab_upgrades(release, roles, tmp_path, monkeypatch, caplog):
    scenario = json.dumps(TUNED | {"metrics": {"store": roles.owner}})
    environment = prepare_release(release)
    subprocess.run([sys.executable, "-c", OLD_LAB, release, scenario], env=environment, check=True)
    roles.grant()
    deleted, *kept = json.loads(Path("summaries.json").read_text())
    trials = list_trials()
    with monkeypatch.context() as patch:
        # Since 0.10, a run's files lack the password of the database, which alone knows the deleted run.
        if release not in ("0.8", "0.9"):
            patch.setenv("PGPASSWORD", PASSWORD)
        assert {*fedsim.load("runs/study").run} == {summary["run"] for summary in kept}
    assert (deleted["folder"] in caplog.text) == (release == "0.8")
    shutil.rmtree("runs")

    # The owner comes last, because it adds the missing tables.
    for address in (roles.viewer, roles.member, roles.owner):
        store, is_writable = _open_database(address)
        assert is_writable == (address != roles.viewer)
        monkeypatch.delenv("SSL_CERT_FILE", raising=False)
        with store, listening(store, AccessRules(TOKEN, hosts=())) as inner, behind_nginx(f"{inner}/") as url:
            monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "lab.pem"))
            assert_served(url, kept, trials)
            untuned = {key: value for key, value in TUNED.items() if key != "tune"}
            kept.append(fedsim.run(untuned, seed=len(kept), metrics={"store": roles.member}).summary)
            assert_served(url, kept, trials)


@pytest.mark.full
@pytest.mark.usefixtures("quick_studies")
def test_a_service_of_the_last_release_receives_a_tuned_study(caplog):
    with serving_release("0.12") as url:
        scenario = TUNED | {"metrics": live(url), "compare": [{"name": "fedavg", "label": "Mine"}, "fedvarp"]}
        study = fedsim.compare(scenario, seeds=2, parallel=1, out="runs/study")
        summaries = [entry.outcome.summary for entry in study.entries]
        trials = list_trials()
        table = fedsim.table("runs/study", metric="test_accuracy")
        shutil.rmtree("runs")
        assert_served(url, summaries, trials)
        assert fedsim.table(url, metric="test_accuracy").equals(table)
    assert "Mine" in table.to_string()
    assert not [record for record in caplog.records if record.name.startswith("fedsim.store")]

    # The earlier release has stored the maps without knowing them.
    with Store("lab/lab.db") as store, listening(store, AccessRules(TOKEN)) as url:
        (tuned,) = get(url, "tuning")
        assert (tuned["state"], tuned["done"]) == ("finished", len(trials))
        assert [search["done"] for search in get(url, f"tuning/{tuned['id']}")["searches"]] == [2, 2]


@pytest.mark.usefixtures("quick_studies")
def test_the_database_alone_knows_the_trials_and_labels_of_a_study(monkeypatch):
    monkeypatch.setattr("fedsim.store.search.is_named_as_trial", lambda *_: False)
    for label in ("First", "Final"):
        scenario = TUNED | {"metrics": {"store": "lab.db"}, "compare": [{"name": "fedavg", "label": label}]}
        study = fedsim.compare(scenario, seeds=2, parallel=1, out="runs/study")
    summaries = [entry.outcome.summary for entry in study.entries]
    trials = list_trials()
    table = fedsim.table("runs/study", metric="test_accuracy")
    shutil.rmtree("runs")
    with Store("lab.db") as store, listening(store, AccessRules(TOKEN)) as url:
        assert_served(url, summaries, trials)
        for source in ("lab.db", url):
            assert fedsim.table(source, metric="test_accuracy").equals(table)
    assert "Final" in table.to_string()


@pytest.mark.parametrize("release", [*(pytest.param(f"0.{k}", marks=pytest.mark.full) for k in (5, 6, 7, 8)), "0.9"])
def test_the_trials_of_an_earlier_release_are_recognized_by_their_rows(release, unpack):
    count = 0
    for file in [*unpack(release).rglob("fedsim.db")]:
        with Store(shutil.copy(file, "copy.db"), create=False) as store:
            expected = {row.run for row in store.runs() if file.parent.name == "tuning"}
            assert find_trials(store).keys() == expected
            count += len(expected)
    assert count


def test_a_study_may_be_called_tuning(store):
    folder = Path("runs/tuning").absolute()
    folder.mkdir()
    (folder / ".study.json").write_text("{}")
    name = "toy: fedstale, beta=0.5"
    store.write([run_started("a", name=name, seed=10**6, folder=f"{folder}/fedstale-seed1000000-0c72ceb5")])
    store.write([run_started("b", name=name, seed=1, folder="/old/tuning/fedstale-seed1-0c72ceb5")])
    shutil.rmtree(folder)
    assert find_trials(store) == {}


@on_postgresql
@pytest.mark.parametrize(
    "change", ["DROP TABLE {}", pytest.param("REVOKE ALL ON {} FROM lab_member, lab_viewer", marks=pytest.mark.full)]
)
def test_members_and_viewers_work_without_the_later_tables(change, roles, command, caplog):
    Store(roles.owner).close()
    roles.grant()
    execute(roles.owner, change.format(LATER_TABLES))
    direct = fedsim.run(SCENARIO, out="runs/a", metrics={"store": roles.member})
    Path("study").mkdir()
    Path("study/.plan.json").write_text('{"format": 1, "runs": {}}')
    with Store(roles.member) as store, listening(store, AccessRules(TOKEN)) as url:
        sent = fedsim.run(SCENARIO, out="study/b", metrics=live(url))
        adopt_runs(store, [Token(TOKEN, "ada")])
        store.write([run_started("long"), round_done("long", BLOCK - 1), RolledBack(run="long", round=BLOCK)])
        with store.write_transaction() as connection:
            record_heartbeat(connection, "long")
    command("tag", direct.id, "best", "--store", roles.member)
    viewed, is_writable = _open_database(roles.viewer)
    with viewed, viewed.read_connection() as connection:
        assert not is_writable
        assert {row.run: row.round for row in viewed.runs()} == {direct.id: 5, sent.id: 5, "long": BLOCK - 1}
        assert read_tags(viewed) == {direct.id: {"best": ""}}
        assert read_blocks(connection, "long", "train_loss", with_sums=True).size.tolist() == [1]
    assert "WARNING" not in caplog.text
    command("delete", direct.id, "--yes", "--store", roles.member)
    Store(roles.owner).close()
    roles.grant()
    assert fedsim.load("runs").empty


@on_postgresql
def test_a_new_table_gets_the_rights_of_the_runs(roles):
    Store(roles.owner).close()
    roles.grant()
    execute(roles.owner, f"DROP TABLE {LATER_TABLES}")
    Store(roles.owner).close()
    for url, rights in ((roles.member, {"SELECT", "INSERT", "UPDATE", "DELETE"}), (roles.viewer, {"SELECT"})):
        with Store(url) as store:
            assert store.rights.granted == dict.fromkeys(schema.metadata.tables, rights)


@on_postgresql
def test_an_error_gives_the_statement_that_mends_it(roles, command):
    with Store(roles.owner) as store:
        store.write(complete_run("a"))
    execute(roles.owner, "DROP TABLE fedsim_tags")
    for words in (["runs"], ["tag", "a", "best"], ["delete", "a", "--yes"]):
        error = command(*words, "--store", roles.viewer, code=2).err
        assert PASSWORD not in error
        execute(roles.owner, re.search("GRANT .*;", error)[0])
        command(*words, "--store", roles.viewer)
