"""Tags, notes, searching and deleting, in a store of each kind and through the command line."""

import os
from pathlib import Path

import pytest
from sqlalchemy import inspect

from fedsim.cli import main
from fedsim.core import LockedError
from fedsim.core.run_files import METADATA_FILE, SCENARIO_FILE
from fedsim.engine.run.folder import reopen_run_folder
from fedsim.metrics import Notice
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.tags import add_tag, delete_run_rows, read_tags, remove_tag
from tests.metrics.conftest import done, started

TEXT = "{{strategy: {{name: fedavg}}, seed: {seed}, client: {{lr: {lr}}}}}"


def test_a_tag_keeps_its_note_until_it_is_given_another(store: Store) -> None:
    store.write([started("a"), started("b")])
    add_tag(store, ["a", "b"], "best", "as in the paper")
    add_tag(store, ["a"], "best")
    assert read_tags(store) == {"a": {"best": "as in the paper"}, "b": {"best": "as in the paper"}}
    add_tag(store, ["a"], "best", "")
    assert remove_tag(store, ["b"], "best") == 1
    assert remove_tag(store, ["b"], "best") == 0
    assert read_tags(store) == {"a": {"best": ""}}
    store.write([started("a")])
    assert read_tags(store) == {"a": {"best": ""}}


def test_deleting_a_run_removes_only_its_rows(store: Store) -> None:
    for run in ("a", "b"):
        store.write([started(run), done(1, run), Notice(run=run, round=1, kind="x", text="y")], "0" * 16)
        add_tag(store, [run], "mine")
    delete_run_rows(store, ["a"])
    with store.read_connection() as connection:
        for table in (schema.runs, schema.metrics, schema.notices, schema.senders, schema.tags):
            assert [row["run"] for row in connection.execute(table.select()).mappings()] == ["b"], table.name


def test_old_store_gains_the_tags_table(address: str) -> None:
    with Store(address) as store, store.write_transaction() as connection:
        before = {c["name"] for name in ("runs", "metrics") for c in inspect(connection).get_columns(name)}
        schema.tags.drop(connection)
    with Store(address) as store:
        store.write([started("a")])
        with store.write_transaction() as connection:
            schema.tags.drop(connection)
    with Store(address, create=False) as store:
        assert read_tags(store) == {}
    with Store(address) as store:
        add_tag(store, ["a"], "best")
        assert read_tags(store) == {"a": {"best": ""}}
        with store.read_connection() as connection:
            now = {c["name"] for name in ("runs", "metrics") for c in inspect(connection).get_columns(name)}
    assert now == before


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder whose store holds two runs of one name, in a folder of their own, and one beside it."""
    monkeypatch.chdir(tmp_path)
    with Store("runs/fedsim.db") as store:
        for k, (run, name, place) in enumerate(
            (("a1", "toy", "pair/one"), ("a2", "toy", "pair/two"), ("b1", "b", "b"))
        ):
            folder = tmp_path / "runs" / place
            folder.mkdir(parents=True)
            (folder / METADATA_FILE).write_text(f'{{"run": "{run}"}}')
            (folder / SCENARIO_FILE).touch()
            text = TEXT.format(seed=k, lr=0.1 * (k + 1))
            store.write([started(run, name=name, seed=k, folder=str(folder), scenario=text, wall_time=float(k))])
    return tmp_path


def listed(capsys: pytest.CaptureFixture[str], *options: str) -> list[str]:
    capsys.readouterr()
    assert main(["runs", *options]) == 0
    return capsys.readouterr().out.splitlines()


def test_the_list_shows_group_difference_and_tags(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tag", "a1", "best", "--note", "[b]as in the paper"]) == 0
    assert main(["tag", "toy", "both"]) == 0
    head, b1, a2, a1 = listed(capsys)
    assert head.split()[6:10] == ["started", "group", "differs", "tags"]
    assert "pair" in a1
    assert "lr=0.1" in a1
    assert "best ([b]as in the paper), both" in a1
    assert "lr=0.2" in a2
    assert "lr=" not in b1
    assert [line.split()[0] for line in listed(capsys, "--tag", "best")] == ["run", "a1"]
    assert [line.split()[0] for line in listed(capsys, "--search", "PAPER toy")] == ["run", "a1"]
    assert [line.split()[0] for line in listed(capsys, "--search", "pair/tw")] == ["run", "a2"]
    assert not {"a1", "a2", "b1"} & {*" ".join(listed(capsys, "--search", "toy nowhere")).split()}
    assert main(["tag", "a1", "best", "--remove"]) == 0
    assert "best" not in "".join(listed(capsys))


def test_an_archived_run_is_hidden_until_it_is_asked_for(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tag", "b1", "archived"]) == 0
    assert [line.split()[0] for line in listed(capsys)] == ["run", "a2", "a1"]
    assert [line.split()[0] for line in listed(capsys, "--tag", "archived")] == ["run", "b1"]


@pytest.mark.parametrize(
    ("args", "words"),
    [
        (["tag", "zzz", "best"], "zzz: "),
        (["tag", "a1", "two words"], "got 'two words'"),
        (["tag", "a1", "best", "--remove"], "a1: "),
        (["tag", "a1", "x", "--store", "none.db"], "none.db: "),
        (["delete", "zzz", "--yes"], "zzz: "),
        (["delete", "", "--yes"], "argument is empty"),
        (["tag", "", "best"], "argument is empty"),
    ],
)
def test_invalid_arguments_are_rejected_and_change_nothing(
    home: Path, capsys: pytest.CaptureFixture[str], args: list[str], words: str
) -> None:
    assert main(args) == 2
    assert words in capsys.readouterr().err
    assert not (home / "none.db").exists()
    with Store("runs/fedsim.db", create=False) as store:
        assert (len(store.runs()), read_tags(store)) == (3, {})


def test_delete_asks_first_and_removes_folders_only_on_request(
    home: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("typer.confirm", lambda question: False)
    assert main(["delete", "a1"]) == 2
    assert capsys.readouterr().err
    assert len(listed(capsys)) == 4
    assert main(["delete", "a1", "--yes"]) == 0
    assert (home / "runs/pair/one" / METADATA_FILE).is_file()
    (home / "runs/b" / METADATA_FILE).write_text('{"run": "another"}')
    (home / "runs/pair/two/notes.txt").touch()
    assert main(["delete", "a2", "b1", "--yes", "--folders"]) == 0
    assert [path.name for path in (home / "runs/pair/two").iterdir()] == ["notes.txt"], "the user's own files are kept"
    assert (home / "runs/b").is_dir(), "the folder now holds another run"
    with Store("runs/fedsim.db", create=False) as store:
        assert store.runs() == []


def test_a_run_that_is_being_written_is_not_deleted(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    held = reopen_run_folder(home / "runs/pair/one")
    try:
        assert main(["delete", "toy", "--yes", "--folders"]) == LockedError.exit_code
    finally:
        held.release()
    assert str(os.getpid()) in capsys.readouterr().err
    assert (home / "runs/pair/two").is_dir()
    assert len(listed(capsys)) == 4
