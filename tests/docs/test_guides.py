"""Follow the guides as a new user would: save their files in an empty folder and run their commands."""

from __future__ import annotations

import re
import shlex
import socket
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from fedsim.scenario import load
from tests.docs.pasted_output import NAMED_FILE, find_wrong_lines
from tests.docs.test_pages import ROOT, read_code_blocks

TROUBLESHOOTING = ROOT / "docs" / "how-to" / "troubleshooting.md"
FAILING_COMMANDS = [
    pytest.param(int(code), command, id=code)
    for code, section in re.findall(
        r"^## (\d+):(.*?)(?=^## |\Z)", TROUBLESHOOTING.read_text(), re.MULTILINE | re.DOTALL
    )
    for command in re.findall(r"^\$ (fedsim .*)", section, re.MULTILINE)
]
SHORTENED = {command: ["--parallel", "1", "--set", "rounds=4"] for command in ("compare", "sweep")}
"""Short runs in this process are enough to check these commands, and the words of their output."""
GUIDES = [
    "how-to/checkpoint-and-resume",
    "how-to/differential-privacy",
    "how-to/write-your-own-method",
]
FURTHER_GUIDES = [
    pytest.param(f"how-to/{name}", marks=pytest.mark.full)
    for name in (
        "asynchronous",
        "attacks",
        "average-model",
        "branch-a-run",
        "client-sampling",
        "client-selection",
        "compare-and-tune",
        "compression",
        "custom-model",
        "decentralized-training",
        "explain",
        "fine-tuning",
        "large-datasets",
        "local-training",
        "migrate",
        "native-kernel",
        "non-iid-data",
        "per-client-evaluation",
        "performance",
        "personalization",
        "plugins",
        "results",
        "write-a-scenario",
    )
]


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("guide", [*GUIDES, *FURTHER_GUIDES])
def test_guide_commands_print_what_the_guide_shows(guide: str, capfd: pytest.CaptureFixture[str], caplog) -> None:
    page = ROOT / "docs" / f"{guide}.md"
    files = NAMED_FILE.findall(page.read_text())
    if "quickstart.md#a-first-scenario" in page.read_text():
        files += NAMED_FILE.findall((ROOT / "docs/quickstart.md").read_text())
    for name, text in files:
        Path(name).write_text(text)
    printed, commands = "", []
    blocks = re.findall(r"^```(sh|py|python|text)\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
    for language, block in blocks:
        if language == "py":
            if f"{block}```\n\n```text" in page.read_text():
                exec(block, {})
                printed += "".join(capfd.readouterr())
        elif language != "text":
            # Other tests run the scenarios of the repository.
            lines = [line for line in block.splitlines() if line.startswith("fedsim ") and "scenarios/" not in line]
            commands = [shlex.split(line, comments=True)[1:] for line in lines]
            for arguments in commands:
                assert main(arguments + SHORTENED.get(arguments[0], [])) == 0, arguments
            printed += "".join(capfd.readouterr())
        elif commands and not block.startswith("python "):
            is_whole = not any(arguments[0] in SHORTENED for arguments in commands)
            assert [*find_wrong_lines(block, printed + caplog.text, compares_numbers=is_whole)] == []
    assert printed
    if guide.endswith("privacy"):
        (rows,) = Path("runs").glob("*/rounds.csv")
        assert "dp_epsilon" in rows.read_text()


def test_guide_builds_the_shipped_fleet():
    for name, text in NAMED_FILE.findall((ROOT / "docs/how-to/write-a-scenario.md").read_text()):
        Path(name).write_text(text)
    assert load("fleet.yaml") == load(ROOT / "scenarios/fleet.yaml", [("folder", Path.cwd())])


@pytest.mark.slow
@pytest.mark.parametrize(("code", "command"), FAILING_COMMANDS)
def test_troubleshooting_examples_give_their_exit_codes(
    code: int, command: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("s.yaml").write_text(read_code_blocks(TROUBLESHOOTING, "yaml")[0])
    with socket.socket() as closed_port:  # A port of our own that refuses connections.
        closed_port.bind(("127.0.0.1", 0))
        command = command.replace("127.0.0.1:1'", f"127.0.0.1:{closed_port.getsockname()[1]}'")
        assert main([*shlex.split(command)[1:], "--quiet"]) == code
    message = capfd.readouterr().err
    assert message.strip()
    assert "Traceback" not in message


@pytest.mark.slow
@pytest.mark.full
def test_first_comparison_is_the_shipped_one_and_takes_a_hook(quick_studies):
    (scenario,) = read_code_blocks(ROOT / "docs/start/first-comparison.md", "yaml")
    method = dict(NAMED_FILE.findall((ROOT / "docs/how-to/local-training.md").read_text()))["hooks.py"]
    path = ROOT / "scenarios" / "first-comparison.yaml"
    assert path.read_text().endswith(scenario)
    Path("sam.py").write_text(method)
    Path("s.yaml").write_text(scenario.replace("lr: 0.2", "lr: 0.2, hooks: [./sam.py:Sam]"))
    plain, sam = (
        fedsim.compare(file, seeds=1, parallel=1, rounds=2, tune=False).table.test_loss for file in (path, "s.yaml")
    )
    assert ((plain - sam).abs() > 0).all()
