"""A result in Python keeps its own runs and labels, whatever happens in its folder afterward."""

import shutil
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from fedsim.cli.results import serve
from fedsim.core import ScenarioError

SCENARIO = {"name": "trial", "rounds": 3, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compare(methods=("fedavg", "fedvarp"), **options):
    return fedsim.compare(SCENARIO, methods, seeds=2, out="study", parallel=1, engine__nodes=1, **options)


def read_means(runs, **options):
    return fedsim.table(runs, **options).xs("mean", axis=1, level="statistic").iloc[:, 0].tolist()


def test_a_later_comparison_in_the_folder_changes_no_table_or_figure():
    first = compare(client__lr=0.01)
    before = fedsim.table(first, format="markdown")
    assert before == fedsim.table("study", format="markdown")
    second = compare([{"name": "fedvarp", "label": "Renamed"}, "fedavg"], client__lr=0.01)
    third = compare(client__lr=0.5)
    assert fedsim.table(first, format="markdown") == before
    assert list(fedsim.table(second).index) == ["Renamed", "FedAvg"]
    assert read_means(first) == pytest.approx(first.table["test_accuracy"].tolist())
    assert read_means(first) != read_means(third)
    ends = [line.get_ydata()[-1] for line in fedsim.figure(first).axes[0].lines]
    assert ends == pytest.approx(read_means(first))
    assert fedsim.table([first, third]).xs("mean", axis=1, level="statistic").shape == (2, 2)


def test_a_grid_and_a_sweep_keep_their_runs():
    grid = compare(across={"client.lr": [0.01, 0.1]})
    before = fedsim.table(grid, format="text")
    compare(across={"client.lr": [0.5, 1.0]})
    assert fedsim.table(grid, format="text") == before
    assert "lr = 0.01" in str(grid)
    assert "lr = 0.01" in grid._repr_html_()
    sweep = fedsim.sweep(SCENARIO, sweep={"client.lr": [0.01]}, out="sweep", parallel=1)
    fedsim.sweep(SCENARIO, sweep={"client.lr": [0.5]}, out="sweep", parallel=1)
    assert fedsim.table(sweep).xs("mean", axis=1, level="statistic").shape == (1, 1)


def test_a_repetition_with_the_same_results_stands_in():
    first = compare()
    compare(overwrite=True)
    assert read_means(first) == pytest.approx(first.table["test_accuracy"].tolist())
    assert set(first.rounds["run"]) == {entry.outcome.summary["run"] for entry in first.entries}


def test_runs_that_are_gone_raise_an_error():
    first = compare()
    shutil.rmtree("study")
    assert read_means(first, store="fedsim.db") == pytest.approx(first.table["test_accuracy"].tolist())
    for path in Path().glob("fedsim.db*"):
        path.unlink()
    for read in (fedsim.table, fedsim.figure, lambda result: result.rounds, lambda result: result.curves("train_s")):
        with pytest.raises(ScenarioError, match="seed"):
            read(first)
    run = fedsim.run(SCENARIO, out="one")
    fedsim.run(SCENARIO, out="one", overwrite=True, client__lr=0.5)
    with pytest.raises(ScenarioError, match="one"):
        fedsim.table(run)


def test_printing_gives_the_answer_of_the_terminal(capsys):
    Path("s.yaml").write_text(f"{SCENARIO | {'compare': ['fedavg', 'fedvarp'], 'engine': {'nodes': 1}}}")
    assert main(["compare", "s.yaml", "--seeds=2", "--parallel=1", "--out=study"]) == 0
    text = str(compare())
    assert "difference to FedAvg" in text
    assert text in capsys.readouterr().out


def test_a_caption_counts_a_curve_with_one_seed():
    compare()
    shutil.rmtree(next(Path("study").glob("fedavg-seed1-*")))
    assert "up to 2 seeds" in fedsim.figure("study").get_label()


def test_serve_says_that_it_creates_a_database(capsys, monkeypatch):
    monkeypatch.setattr(serve, "_serve_until_signal", lambda *_: None)
    compare()
    assert main(["serve", "--store", "study"]) == 0
    assert not capsys.readouterr().err
    assert main(["serve", "--store", "stduy"]) == 0
    said = capsys.readouterr().err
    assert "new" in said
    assert "study" in said
