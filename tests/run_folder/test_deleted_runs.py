"""A deleted run stays out of every selection, except by its own path."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pandas as pd
import pytest

import fedsim
from fedsim.store.database import Store
from tests.metrics.test_run_record import SCENARIO
from tests.service.conftest import listening

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]


@pytest.fixture
def runs():
    study = fedsim.compare(SCENARIO, ["fedavg"], 2, parallel=1, out="runs/study")
    return [fedsim.open_run(entry.outcome.folder) for entry in study.entries]


def change_database(script):
    with closing(sqlite3.connect("runs/fedsim.db")) as connection:
        connection.executescript(script)


def assert_selected(*runs):
    by_name = fedsim.load("runs", runs=[runs[0].summary["name"]])
    for frame in (fedsim.load("runs"), fedsim.load("runs/study"), fedsim.load("runs", runs=["runs/study"]), by_name):
        assert {*frame.run} == {run.id for run in runs}


def test_a_deleted_run_is_read_only_by_its_own_path(runs, command, service, caplog):
    kept, deleted = runs
    command("delete", deleted.id, "--yes")
    caplog.clear()
    assert_selected(kept)
    assert not caplog.records
    command("export", "runs/study", "--out", "study.csv")
    assert {*pd.read_csv("study.csv", dtype={"run": str}).run} == {kept.id}
    tables = [fedsim.table(path, metric="test_loss") for path in ("runs/study", kept.folder)]
    assert tables[0].equals(tables[1])
    command("sync", "runs", "--service", service[1])
    assert [row.run for row in service[0].runs()] == [kept.id]

    assert {*fedsim.load(deleted.folder).run} == {deleted.id}
    command("sync", deleted.folder, "--service", service[1])
    assert len(service[0].runs()) == 2
    fedsim.resume(deleted.folder)
    assert_selected(kept, deleted)

    with Store("runs/fedsim.db") as store, listening(store) as url:
        command("delete", deleted.id, "--yes", "--store", url)
    assert_selected(kept)
    (deleted.folder / "summary.json").unlink()
    assert_selected(kept)


def test_an_old_database_leaves_out_and_names_what_it_may_have_deleted(runs, caplog):
    def assert_named():
        caplog.clear()
        assert_selected(kept)
        assert caplog.text.count(str(absent.folder)) == 4

    kept, absent = runs
    change_database(f"DELETE FROM runs WHERE run = '{absent.id}'")
    assert_selected(kept, absent)
    change_database("DROP TABLE fedsim_deleted")
    assert_named()
    # The table that a writer adds knows nothing of the time before.
    Store("runs/fedsim.db").close()
    assert_named()
    # In a database of release 0.9, the run's own release decides.
    change_database("DELETE FROM fedsim_deleted")
    assert_selected(kept, absent)
    metadata = absent.folder / ".run.json"
    metadata.write_text(json.dumps(json.loads(metadata.read_text()) | {"format": 7}))
    assert_named()

    # A study from elsewhere still opens beside an old database.
    change_database("DROP TABLE fedsim_deleted; DELETE FROM runs")
    shutil.move(Path("runs/study"), "runs/received")
    assert {*fedsim.load("runs/received").run} == {kept.id, absent.id}
