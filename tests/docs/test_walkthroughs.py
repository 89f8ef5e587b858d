"""Follow the quickstart and the walk-throughs from an empty folder: briefly, and with `--full` as written.

`./check --outputs NAME` runs `test_NAME` to renew a page; see `walkthroughs.py`.
"""

import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pandas as pd
import pytest

from fedsim.cli import main
from tests.cli.test_reproduce import stand_ins  # noqa: F401
from tests.docs.pasted_output import NAMED_FILE
from tests.docs.test_pages import DOCS, ROOT, read_code_blocks
from tests.docs.walkthroughs import PAGES, Walkthrough, list_commands

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


@pytest.fixture(params=["short", pytest.param("whole", marks=pytest.mark.full)])
def walk(request, tmp_path, monkeypatch):
    """The page that the test is named after."""
    monkeypatch.chdir(tmp_path)
    name, is_whole = request.function.__name__.removeprefix("test_"), request.param == "whole"
    renewal = request.config.pluginmanager.get_plugin("renewal")
    if not is_whole:
        request.getfixturevalue("quick_studies")
    elif renewal:
        assert name in renewal.short, "the short version failed"
    record = Path(__file__).with_name("short_outputs") / f"{name}.json"
    return Walkthrough(name, ROOT / PAGES[name], record, is_whole, renewal)


@pytest.fixture
def follow(capfd):
    def follow_page(page, **shortened):
        """Return what was printed for each output.

        A keyword gives further options to a command or to the scenario of that name. None omits the command.
        """
        for name, text in NAMED_FILE.findall(page.read_text()):
            Path(name).write_text(text)
        printed = []
        for commands in list_commands(page.read_text()):
            for command, *arguments in commands:
                scenario = Path(arguments[0]).stem if arguments else command
                options = shortened.get(scenario, shortened.get(command, ""))
                if options is not None:
                    assert main([command, *arguments, *shlex.split(options)]) == 0, capfd.readouterr().err
            printed.append(capfd.readouterr().out)
        return printed[:-1]

    return follow_page


def test_first(walk, capfd):
    (command,) = re.findall(r"`fedsim (compare scenarios/[^`]+)`", walk.page.read_text())
    Path("scenarios").mkdir()
    shutil.copy(ROOT / "scenarios/first-comparison.yaml", "scenarios")
    (scenario,) = read_code_blocks(walk.page, "yaml")
    assert Path("scenarios/first-comparison.yaml").read_text().endswith(scenario)
    if not walk.is_whole:
        command += " --parallel 1 --seeds 2 --set 'tune={budget: 1}' --set rounds=4 --set data.clients=20"
    assert main(shlex.split(command)) == 0
    walk.check([capfd.readouterr().out])


def test_quickstart(walk, follow):
    Path("scenarios").mkdir()
    shutil.copy(ROOT / "scenarios/quickstart.yaml", "scenarios")
    walk.check(follow(walk.page, compare="" if walk.is_whole else "--parallel 1"))
    exec(read_code_blocks(walk.page, "python")[0], {})


def test_paper(walk, follow):
    short = "--parallel 1 --seeds 2 --set 'tune={budget: 1}' --set rounds=5 --set evaluate.every=1"
    walk.check(follow(walk.page, compare="" if walk.is_whole else short))
    assert all(name in Path("main.tex").read_text() for name in ("FedAvg", "SCAFFOLD"))
    assert Path("curves.caption.txt").read_text()


@pytest.mark.full
@pytest.mark.needs("pdflatex")
def test_the_paper_compiles_and_its_study_serves_the_guide_to_tables(follow, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    follow(ROOT / PAGES["paper"])
    Path("paper.tex").write_text(read_code_blocks(ROOT / PAGES["paper"], "latex")[0])
    log = subprocess.check_output(["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"], text=True)
    assert "Overfull" not in log
    follow(DOCS / "how-to/tables-and-figures.md")


def test_plan(walk, follow):
    shutil.copy(ROOT / "scenarios/traces/fleet-log.csv", ".")
    plans = "--set 'across={participation.round_s: [300, 7200], devices.deadline_s: [240]}'"
    timing = f"--parallel 1 --seeds 1 --set stop.target=0.2 {plans}"
    short = "--parallel 1 --seeds 1 --set tune=null --set rounds=4"
    walk.check(follow(walk.page) if walk.is_whole else follow(walk.page, compare=short, timing=timing))
    assert Path("runs/plan-participation/online.png").is_file()
    costs = pd.read_csv("timing/target.csv")
    if walk.is_whole:
        assert "fedsim.flower.strategy(" in Path("methods/comparison.html").read_text()
    else:
        assert sorted(costs.virtual_s / costs.rounds) == [300, 7200]


def test_flower(walk, follow):
    shutil.copytree(ROOT / "examples/flower_client/app", "app", ignore=shutil.ignore_patterns("__pycache__"))
    short = "--parallel 1 --seeds 2 --set rounds=2 --set tune.budget=2 --set client.run_config.batch-size=500"
    walk.check(follow(walk.page, **({} if walk.is_whole else {"compare": short})))
    assert "fedsim.flower.strategy" in Path("study/comparison.html").read_text()


def test_method(walk, follow, request):
    shortened = {}
    if not walk.is_whole:
        request.getfixturevalue("stand_ins")
        setting = "{series: [{name: 250 rounds, rounds: 2}]}"
        data = "--set data.clients=10 --set data.partition=iid --set card.last=1"
        short = f"--parallel 1 --seeds 1 --set 'across={setting}' {data}"
        shortened = {"data": None, "figure": None, "reproduce": short}
    walk.check(follow(walk.page, **shortened))
    assert "Waited" in Path("study/card.tex").read_text()


# nbclient leaves its sockets to the garbage collector.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::DeprecationWarning")
def test_notebook(walk, tmp_path):
    from nbclient import NotebookClient
    from nbformat.v4 import new_code_cell, new_notebook

    blocks = read_code_blocks(walk.page, "python")
    if not walk.is_whole:
        short = 'seeds=2, tune={"budget": 2}, rounds=6, parallel=1'
        blocks = [re.sub(r'seeds=5, tune=(\{.*\}|"auto")', short, block) for block in blocks]
        assert short in "".join(blocks)
    notebook = new_notebook(cells=[*map(new_code_cell, blocks)])
    NotebookClient(notebook, timeout=3000, resources={"metadata": {"path": str(tmp_path)}}).execute()
    _, _, study, tuning, trials, paper = (cell.outputs for cell in notebook.cells)
    walk.check(["".join(output.text for output in study if output.get("name") == "stdout")])
    (progress,) = (output.data["text/plain"] for output in study if output.output_type == "display_data")
    assert all(text in progress for text in ("Tuning: ", "Waited", "client.lr="))
    assert re.search(r"Final runs: (\d+) of \1\b", progress)
    assert "Waited" in tuning[0].data["text/html"]
    assert len(tuning[0].data["text/plain"]) < 1000
    assert "image/png" in trials[-1].data
    assert "image/png" in paper[-1].data
    assert "Waited" in (tmp_path / "main.tex").read_text()
    assert "confidence interval" in (tmp_path / "curves.caption.txt").read_text()
