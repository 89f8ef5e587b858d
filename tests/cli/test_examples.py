"""Every example in a command's `--help` runs in a folder that holds only the repository's examples."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import numpy as np
import pytest

from fedsim.cli import COMMANDS, main
from fedsim.cli.commands import LazyCommandGroup
from fedsim.store.database import Store
from tests.commands import fedsim
from tests.service.conftest import listening

ROOT = Path(__file__).parents[2]
SHORTER = {
    "compare": ["--parallel", "1"],
    "sweep": ["--parallel", "1"],
    "explain": ["--parallel", "1"],
    "phase": ["--parallel", "1", "--seeds", "2", "--probes", "1"],
    "reproduce": ["--parallel", "1", "--set", "rounds=2"],
}
"""Further options that shorten the training and start no worker processes."""


def examples(command: str, capsys: pytest.CaptureFixture[str]) -> list[list[str]]:
    """Return the words of a command's examples, as its help shows them."""
    assert main([command, "--help"]) == 0
    _, _, shown = capsys.readouterr().out.partition("\nExamples:\n")
    return [shlex.split(line) for line in shown.splitlines()]


@pytest.mark.parametrize("command", COMMANDS)
def test_help_examples_use_valid_options(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    parser = LazyCommandGroup(COMMANDS).get_command(None, command)
    lines = examples(command, capsys)
    assert lines
    for program, name, *arguments in lines:
        assert (program, name) == ("fedsim", command)
        parser.make_context(name, arguments)  # This raises a UsageError for an unknown or missing option.


@pytest.mark.full
@pytest.mark.usefixtures("quick_studies")
def test_the_examples_of_every_help_run_one_after_the_other(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    for command in COMMANDS:
        lines = examples(command, capsys)
        assert lines, f"fedsim {command} --help shows no example"
        for program, *words in lines:
            assert (program, words[0]) == ("fedsim", command)
            if command == "predict":
                shape = json.loads(Path(words[1], "preprocessing.json").read_text())["model"]["input_shape"]
                np.save(words[2], np.zeros((2, *shape)))
            if command == "sync":
                with Store(tmp_path / "lab.db") as store, listening(store) as address:
                    assert main([*words[:-1], address]) == 0
                    assert store.runs()
                continue
            if command not in ("flower-app", "serve"):
                code, output = main([*words, *SHORTER.get(command, [])]), capsys.readouterr()
                assert code == 0, f"{shlex.join(words)}\n{output.err}"
                continue
            if command == "flower-app":  # An app's modules must not stay in this process.
                done = fedsim(*words, cwd=tmp_path)
                assert done.returncode == 0, f"{shlex.join(words)}\n{done.stdout}{done.stderr}"
                continue
            with subprocess.Popen(
                [sys.executable, "-m", "fedsim", *words],
                cwd=tmp_path,
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ,
            ) as server:
                assert server.stdout is not None
                address = next(word for line in server.stdout for word in line.split() if word.startswith("http://"))
                with urlopen(f"{address.rstrip('/')}/api/runs") as answer:
                    assert answer.status == 200
                server.send_signal(signal.SIGINT)
            assert server.returncode in (0, 130)
