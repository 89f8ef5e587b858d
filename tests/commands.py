"""Run a `fedsim` command in a separate process, without the seconds that a new interpreter spends on imports.

The process is forked from a server that has loaded fedsim. To test what a command does at start-up (signals, encodings,
the module search path), run `python -m fedsim` instead.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from fedsim.cli import main
from tests.fork_servers import call_in_process


def fedsim(
    *words: object, cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command, and return its exit code and output."""
    with tempfile.TemporaryDirectory(prefix="fedsim-command-") as name:
        out, err = Path(name, "out"), Path(name, "err")
        arguments = [str(word) for word in words]
        code = call_in_process(_run_command, arguments, str(cwd or Path.cwd()), dict(env or {}), out, err)
        return subprocess.CompletedProcess(arguments, code, out.read_text(), err.read_text())


def _run_command(arguments: list[str], cwd: str, env: dict[str, str], out: Path, err: Path) -> int:
    for number, place in ((1, out), (2, err)):
        os.dup2(os.open(place, os.O_RDWR | os.O_CREAT), number)
    os.chdir(cwd)
    os.environ.update(env)
    sys.argv = ["fedsim", *arguments]
    sys.path.insert(0, cwd)
    return main()
