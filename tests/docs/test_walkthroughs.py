"""Follow the three walk-throughs from an empty folder: briefly, and with `./check --full` as they are written."""

import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pandas as pd
import pytest

from fedsim.cli import main
from tests.cli.test_reproduce import stand_ins  # noqa: F401
from tests.docs.pasted_output import find_wrong_lines
from tests.docs.test_guides import NAMED_FILE
from tests.docs.test_pages import DOCS, ROOT, read_code_blocks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
PAPER = DOCS / "start/compare-strategies.md"
DEPLOYMENT = DOCS / "start/plan-a-deployment.md"
METHOD = DOCS / "start/test-your-method.md"


@pytest.fixture
def follow(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)

    def follow_page(page, **shortened):
        """A keyword gives a command further options, or None to omit it. Only the title of its output is checked."""
        for name, text in NAMED_FILE.findall(page.read_text()):
            Path(name).write_text(text)
        messages = ""
        for script, shown in re.findall(r"(?s)```sh\n(.*?)```(?:(?:(?!```).)*```text\n(.*?)```)?", page.read_text()):
            for _, command, *arguments in map(shlex.split, script.splitlines()):
                options = shortened.get(command, "")
                if options is not None:
                    assert main([command, *arguments, *shlex.split(options)]) == 0, arguments
            is_whole = command not in shortened
            expected = shown if is_whole else shown.partition("\n")[0]
            printed = capfd.readouterr()
            assert [*find_wrong_lines(expected, printed.out, compares_numbers=is_whole)] == []
            messages += printed.err
        return messages

    return follow_page


def test_a_short_comparison_gives_the_files_of_the_paper(follow, quick_studies):
    setting = "--set 'across={data.partition.alpha: [1]}' --set rounds=5 --set evaluate.every=1"
    messages = follow(PAPER, compare=f"--parallel 1 --seeds 2 --set tune.budget=1 {setting}")
    assert "data.partition.alpha=1: " in messages
    assert all(name in Path("main.tex").read_text() for name in ("FedAvg", "FedVARP", "SCAFFOLD"))
    assert Path("curves.caption.txt").read_text()


@pytest.mark.full
@pytest.mark.needs("pdflatex")
def test_the_comparison_is_as_shown_and_its_paper_compiles(follow):
    follow(PAPER)
    Path("paper.tex").write_text(read_code_blocks(PAPER, "latex")[0])
    log = subprocess.check_output(["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"], text=True)
    assert "Overfull" not in log
    follow(DOCS / "how-to/tables-and-figures.md")


def test_a_short_plan_counts_the_time_on_the_log(follow, quick_studies):
    shutil.copy(ROOT / "scenarios/traces/fleet-log.csv", ".")
    plans = "--set 'across={participation.round_s: [300, 7200], devices.deadline_s: [240]}'"
    follow(DEPLOYMENT, compare=f"--parallel 1 --seeds 1 --set stop.target=0.2 {plans}")
    costs = pd.read_csv("study/target.csv")
    assert sorted(costs.virtual_s / costs.rounds) == [300, 7200]
    assert Path("runs/plan-participation/online.png").is_file()


@pytest.mark.full
def test_the_plan_is_as_shown(follow):
    shutil.copy(ROOT / "scenarios/traces/fleet-log.csv", ".")
    follow(DEPLOYMENT)
    costs = pd.read_csv("study/target.csv")
    hours = costs.virtual_s[costs.setting.str.contains("=300,.*=240")] / 3600
    assert f"between {hours.min():.0f} and {hours.max():.0f} hours" in DEPLOYMENT.read_text()


@pytest.mark.usefixtures("stand_ins")
def test_the_method_gets_a_verdict_on_a_short_card(follow, quick_studies):
    setting = "{series: [{name: 250 rounds, rounds: 2}]}"
    data = "--set data.clients=10 --set data.partition=iid --set card.last=1"
    follow(METHOD, data=None, figure=None, reproduce=f"--parallel 1 --seeds 1 --set 'across={setting}' {data}")
    assert "Waited" in Path("study/card.tex").read_text()


@pytest.mark.full
def test_the_verdict_on_the_method_is_as_shown(follow):
    follow(METHOD)
