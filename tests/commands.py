"""Run a `fedsim` command in a separate process, without the seconds that a new interpreter spends on imports.

The process is forked from a server that has loaded fedsim. To test what a command does at start-up (signals, encodings,
the module search path), run `python -m fedsim` instead.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from traceback import print_exc
from typing import Any

PRELOADED = (
    *("fedsim.cli", "fedsim.study.worker_imports", "fedsim.backends.flower.app_run", "flwr.serverapp.strategy"),
    *("pandas", "matplotlib.figure", "matplotlib.backends.backend_agg", "scipy.stats", "torch._dynamo"),
)


def fedsim(
    *words: object, cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command, and return its exit code and output."""
    with tempfile.TemporaryDirectory(prefix="fedsim-command-") as name:
        out, err = Path(name, "out"), Path(name, "err")
        job = {
            "words": [str(word) for word in words],
            "cwd": str(cwd or Path.cwd()),
            "env": {**os.environ, **(env or {})},
        }
        parent = _parent()
        assert parent.stdin is not None
        assert parent.stdout is not None
        parent.stdin.write(json.dumps(job | {"out": str(out), "err": str(err)}) + "\n")
        parent.stdin.flush()
        code = int(parent.stdout.readline())
        return subprocess.CompletedProcess(job["words"], code, out.read_text(), err.read_text())


@cache
def _parent() -> subprocess.Popen[str]:
    command = [sys.executable, __file__]
    parent = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    atexit.register(parent.communicate)
    return parent


def _run_job(job: Mapping[str, Any]) -> None:
    """Run the command in this forked process, and exit."""
    for number, place in ((0, os.devnull), (1, job["out"]), (2, job["err"])):
        os.dup2(os.open(place, os.O_RDWR | os.O_CREAT), number)
    os.chdir(job["cwd"])
    os.environ.clear()
    os.environ.update(job["env"])
    sys.argv, sys.path[0] = ["fedsim", *job["words"]], job["cwd"]
    code = 1
    try:
        code = import_module("fedsim.cli").main()
    except SystemExit as end:
        code = int(end.code or 0)
    except BaseException:
        print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def _serve() -> None:
    import_module("fedsim.system.garbage_collection").raise_gc_threshold()
    for name in PRELOADED:
        import_module(name)
    gc.freeze()  # Otherwise a garbage collection in a child would copy all memory pages.
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            _run_job(json.loads(line))
        sys.stdout.write(f"{os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    _serve()
