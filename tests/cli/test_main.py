from __future__ import annotations

import errno
import os
import subprocess
import sys
from importlib import import_module
from importlib.metadata import version
from inspect import getdoc
from pathlib import Path

import click
import pytest

from fedsim.cli import COMMANDS, main
from fedsim.core import CapacityError, DiskError, ScenarioError


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_a_docstring_and_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    place, text = COMMANDS[name]
    module, function = place.split(":")
    assert getdoc(getattr(import_module(module), function))
    assert text.endswith(".")
    assert main([name, "--help"]) == 0
    out = capsys.readouterr().out
    assert out.startswith(f"Usage: fedsim {name}")
    assert "\\[" not in out


def test_help_names_every_command_in_80_columns(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert {line.split()[0] for line in lines if line.startswith("  ") and line[2] != " "} >= set(COMMANDS)
    assert max(map(len, lines)) <= 80


def test_help_begins_with_the_commands_that_everyone_needs(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    parts = [part.splitlines() for part in capsys.readouterr().out.split("\n\n")]
    *tasks, options = [[line.split()[0] for line in lines] for title, *lines in parts if title.endswith(":")]
    assert {"new", "run", "compare"} <= set(tasks[0])
    assert max(map(len, tasks)) < 10
    assert [name for task in tasks for name in task] == list(COMMANDS)
    assert "--version" in options


def test_the_version_is_the_installed_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"fedsim {version('fedsim-lab')}\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--wrong"], "--wrong"),
        (["validdate"], "did you mean 'validate'?"),
        (["validate"], "FILE..."),
        (["validate", "--sett", "a=b", "s.yaml"], "--sett"),
        (["list", "a", "b"], "unexpected extra argument"),
    ],
)
def test_wrong_usage_exits_2_and_says_why(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "code", "text"),
    [
        (ScenarioError("[bold]wrong[/bold]"), 2, "[bold]wrong[/bold]\n"),
        (CapacityError("too large"), 4, "too large\n"),
        (OSError(errno.ENOSPC, "No space left on device"), 8, "the output: No space left on device\n"),
        (KeyboardInterrupt(), 130, "interrupted\n"),
        (click.Abort(), 130, "interrupted\n"),
    ],
)
def test_errors_and_interrupts_print_one_line_and_set_the_exit_code(
    error: BaseException,
    code: int,
    text: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def fails() -> None:
        raise error

    monkeypatch.setattr("fedsim.cli.scenario.schema.schema", fails)
    assert main(["schema"]) == code
    assert capsys.readouterr().err == text


@pytest.mark.slow
def test_closed_stdout_exits_141_without_a_message() -> None:
    program = "import sys; from fedsim.cli import main; sys.exit(main(['list', 'laws']))"
    read, write = os.pipe()
    os.close(read)
    found = subprocess.run(
        [sys.executable, "-c", program], stdout=write, stderr=subprocess.PIPE, text=True, check=False
    )
    os.close(write)
    assert (found.returncode, found.stderr) == (141, "")


@pytest.mark.parametrize(
    "words",
    [
        "run s.yaml --out LONG",
        "run s.yaml --out missing/LONG",
        "run s.yaml --set metrics.store=LONG --out run",
        "run s.yaml --set metrics.store=missing/LONG --out run",
        "compare s.yaml --strategies fedavg --out LONG",
        "data s.yaml --out LONG.png",
        "schedule s.yaml --out LONG",
        "participation s.yaml --out LONG",
        "resume LONG",
        "verify LONG",
        "runs --store LONG",
        "serve --store LONG",
    ],
)
@pytest.mark.slow
def test_a_name_that_is_too_long_is_rejected_before_anything_happens(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["new", "s"]) == 0
    capsys.readouterr()
    before = [*tmp_path.iterdir()]
    assert main([word.replace("LONG", 300 * "x") for word in words.split()]) == 2
    assert capsys.readouterr().err.count("File name too long") == 1
    assert [*tmp_path.iterdir()] == before


def test_os_error_is_reported_with_its_file(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied", "some/file")

    monkeypatch.setattr("fedsim.scenario.load", refuse)
    assert main(["plan", "s.yaml"]) == DiskError.exit_code
    assert capsys.readouterr().err == "some/file: Permission denied\n"
