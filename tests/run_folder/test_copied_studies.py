"""A command changes only the study and the database that it was given, also after a copy or a move."""

import json
import random
import shutil
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.service.app import create_app
from fedsim.store.database import Store
from fedsim.store.tags import read_tags
from tests.service.conftest import Client

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

SCENARIO = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[0.0], [1.0]]},
    "model": {"name": "point", "init": [5.0]},
    "compare": ["fedavg", "fedau"],
    "seeds": 1,
    "checkpoint": {"every": 1},
    "engine": {"kind": "serial", "nodes": 1},
}
ORIGINAL = Path("original/runs/s")
COMMANDS = (
    "delete {id} --folders --yes --store {study}",
    "delete {id} --yes --store {study}",
    "delete {name} --folders --yes --store {study}",
    "delete {id} --folders --yes --store {database}",
    "delete {study} --folders --yes",
    "delete {run} --folders --yes",
    "tag {id} best --store {study}",
    "tag {id} archived --store {database}",
    "tag {run} best",
    "resume {run}",
    "resume {run} --rounds 3",
    "branch {run} --set rounds=4 --out {study}/../branch",
    "run s.yaml --overwrite --out {run}",
    "compare s.yaml --parallel 1 -q --out {study}",
    "compare s.yaml --parallel 1 -q --seeds 2 --out {study}",
    "compare s.yaml --parallel 1 -q --overwrite --out {study}",
    "export {study} --out {study}/all.csv",
    "table {study} --out {study}/mine.tex",
)


@pytest.fixture
def restore(tmp_path):
    """Train a study once, and return a function that puts it back at the path that its records name."""
    Path("project").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir("project")
        Path("s.yaml").write_text(json.dumps(SCENARIO))
        assert main(["compare", "s.yaml", "--parallel", "1", "-q", "--out", str(ORIGINAL)]) == 0
        shutil.copytree("original", "../template")

        def restore():
            for folder in filter(Path.is_dir, Path().iterdir()):
                shutil.rmtree(folder)
            shutil.copytree("../template", "original")

        yield restore


def read_files():
    # SQLite keeps these two beside a database while anyone reads it.
    files = (path for path in Path().rglob("*") if path.is_file() and not path.name.endswith(("-shm", "-wal")))
    return {path: path.read_bytes() for path in files}


def read_records(database, run):
    with Store(database, create=False) as store:
        return store.runs([run]), read_tags(store, [run])


def describe(study):
    run = min(study.glob("fedau-seed0*"))
    summary = json.loads((run / "summary.json").read_text())
    database = study.parent / "fedsim.db"
    return {"study": study, "run": run, "id": summary["run"], "name": summary["name"], "database": database}


def run_command(text, study):
    return main([word.format(**describe(study)) for word in text.split()])


def rearrange(generator):
    """Copy, move and rename, and return the study's folders."""
    studies = [ORIGINAL]
    for step in range(generator.randint(1, 3)):
        source = generator.choice(studies)
        is_copy = generator.random() < 0.65
        transfer = shutil.copytree if is_copy else shutil.move
        how = generator.choice(["with its database", "alone", "beside itself"])
        if how == "with its database":
            affected = [study for study in studies if study.parent == source.parent]
            target = Path(f"place{step}/runs")
            target.parent.mkdir()
            transfer(source.parent, target)
            studies += [target / study.name for study in affected]
        else:
            affected = [source]
            target = Path(f"place{step}/s") if how == "alone" else source.with_name(f"s{step}")
            target.parent.mkdir(exist_ok=True)
            transfer(source, target)
            studies.append(target)
        if not is_copy:
            studies = [study for study in studies if study not in affected]
    return studies


@pytest.mark.parametrize("seed", [5, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(5))])
def test_no_command_changes_what_belongs_to_another_study(seed, restore):
    generator = random.Random(seed)
    for text in COMMANDS:
        restore()
        studies = rearrange(generator)
        study = generator.choice(studies)
        own = describe(study)
        # A study that was moved away from its database keeps it, unless another study is there now.
        databases = [path for path in Path().rglob("fedsim.db") if not any(s.parent == path.parent for s in studies)]
        allowed = [study, study.with_name("branch"), own["database"], *databases]
        is_shared = study != ORIGINAL and study.parent == ORIGINAL.parent and ORIGINAL in studies
        if is_shared and "{database}" in text:
            continue  # That is the original's database, and the id names the original.
        if "{database}" in text:
            allowed += [other for other in studies if other.parent == study.parent]
        before = read_files()
        records = read_records(own["database"], own["id"]) if is_shared else None
        case = text, study, studies
        assert run_command(text, study) in (0, 2), case
        after = read_files()
        changed = [path for path in before | after if before.get(path) != after.get(path)]
        assert [path for path in changed if not any(map(path.is_relative_to, allowed))] == [], case
        assert not is_shared or read_records(own["database"], own["id"]) == records, case


@pytest.mark.parametrize("store", ["{study}", "{database}"])
def test_a_copy_with_its_database_loses_the_run_and_a_copy_without_is_refused(store, restore):
    shutil.copytree("original", "whole")
    shutil.copytree(ORIGINAL, "alone/s")
    original = describe(ORIGINAL)
    text = f"delete {{id}} --folders --yes --store {store}"
    assert run_command(text, Path("alone/s")) == 2
    assert run_command(text, Path("whole/runs/s")) == 0
    assert not [*Path("whole/runs/s").glob("fedau*")]
    assert not read_records("whole/runs/fedsim.db", original["id"])[0]
    assert describe(ORIGINAL) == original
    assert read_records(original["database"], original["id"])[0]


def test_a_copy_without_a_database_trains_into_one_of_its_own(restore):
    shutil.copytree(ORIGINAL, "alone/s")
    before = describe(ORIGINAL)["database"].read_bytes()
    for text in COMMANDS:
        if text.startswith(("resume", "branch", "compare")):
            assert run_command(text, Path("alone/s")) == 0, text
    assert describe(ORIGINAL)["database"].read_bytes() == before
    copy = describe(Path("alone/s"))
    assert read_records(copy["database"], copy["id"])[0]


def test_the_page_of_a_copied_study_names_the_copy(restore, capsys):
    shutil.copytree("original", "whole")
    copy, original = describe(Path("whole/runs/s")), describe(ORIGINAL)
    with Store(copy["database"].absolute()) as store:
        page = Client(create_app(store), "localhost").get(f"/api/runs/{copy['id']}").json()
    assert page["folder"] == page["summary"]["folder"] == str(copy["run"].absolute())
    assert page["summary"]["store"] == str(copy["database"].absolute())
    assert main(["delete", str(original["run"]), "--folders", "--yes", "--store", str(copy["database"])]) == 2
    assert "a copy" not in capsys.readouterr().err
    assert main(["delete", page["folder"], "--folders", "--yes"]) == 0
    assert not copy["run"].exists()
    assert describe(ORIGINAL) == original
