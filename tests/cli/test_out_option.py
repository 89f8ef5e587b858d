"""A command replaces only the file that `--out` names, and never one that the run needs."""

import shutil
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main

pytestmark = pytest.mark.slow

ROWS = "a,ill\n" + "".join(f"0.{row},{row % 2}\n" for row in range(1, 41))


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("rows.csv").write_text(ROWS)
    data = {"dataset": "table", "path": "rows.csv", "label": "ill", "clients": 2}
    fedsim.run({"name": "s", "rounds": 2, "data": data, "model": "linear", "engine": {"kind": "serial"}}, out="run")


def test_figure_keeps_the_users_file_unless_out_names_it(project):
    Path("figure.pdf").write_text("mine")
    assert main(["figure", "run"]) == 0
    assert Path("figure.pdf").read_text() == "mine"
    assert Path("figure.fedsim.pdf").read_bytes().startswith(b"%PDF")
    assert main(["figure", "run", "--out", "figure.pdf"]) == 0
    assert Path("figure.pdf").read_bytes().startswith(b"%PDF")


def test_out_replaces_no_input_result_or_database_of_the_run(project):
    shutil.copytree(".", "../copy")
    Path("link.html").symlink_to("rows.csv")
    files = ("rows.csv", "run/rounds.csv", "../copy/rows.csv")
    before = [Path(name).read_bytes() for name in files]
    for command in (
        "export run --out rows.csv",
        "export run --clients --out rows.csv",
        "export run --out run/rounds.csv",
        "export run --format csv --out fedsim.db",
        "export ../copy/run --out ../copy/rows.csv",
        "table run --out rows.csv",
        "report run --out link.html",
        "figure run --out link.html",
        "predict run ../copy/rows.csv --out rows.csv",
    ):
        assert main(command.split()) == 2, command
    assert [Path(name).read_bytes() for name in files] == before
    Path("old.csv").write_text(ROWS)
    assert main(["export", "run", "--out", "old.csv"]) == 0
    assert Path("old.csv").read_text().startswith("run,")


def test_out_replaces_no_scenario_and_no_state_of_a_study_or_another_run(project, quick_studies):
    Path("base.json").write_text('{"name": "s", "data": {"dataset": "synthetic", "clients": 2}, "model": "linear"}')
    Path("s.yaml").write_text("extends: base.json\nrounds: 1\nengine: {kind: serial}\n")
    fedsim.compare("s.yaml", ["fedavg"], seeds=1, parallel=1, out="study")
    for name in ("s.yaml", "base.json", "study/.plan.json", "study/comparison.json", "run/rounds.csv"):
        before = Path(name).read_bytes()
        assert main(["export", "study", "--format", "csv", "--out", name]) == 2, name
        assert Path(name).read_bytes() == before
    for _ in range(2):
        assert main(["export", "study", "--out", "study/values.csv"]) == 0


def test_out_does_not_replace_the_file_that_a_data_function_is_given(project):
    code = "import numpy as np\n\ndef load(path: str):\n    rows = np.loadtxt(path, delimiter=',', skiprows=1)\n"
    Path("mine.py").write_text(code + "    return rows[:, :1].astype('f'), rows[:, 1].astype(int)\n")
    data = {"dataset": "./mine.py:load", "path": "rows.csv", "clients": 2}
    fedsim.run({"name": "s", "rounds": 1, "data": data, "model": "linear", "engine": {"kind": "serial"}}, out="own")
    assert main(["export", "own", "--out", "rows.csv"]) == 2
    assert Path("rows.csv").read_text() == ROWS


def test_a_schedule_does_not_replace_the_file_that_it_is_made_from(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text("name: s\nrounds: 2\ndata: {dataset: synthetic, clients: 2}\nmodel: linear\n")
    assert main(["schedule", "s.yaml", "--out", "s.npz"]) == 0
    replay = "participation={kind: schedule, file: s.npz}"
    assert main(["schedule", "s.yaml", "--set", replay, "--out", "other.npz"]) == 0
    assert main(["schedule", "s.yaml", "--set", replay, "--out", "s.npz"]) == 2
