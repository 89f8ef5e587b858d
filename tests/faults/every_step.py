"""Stop a command at each of its changes to files, and check that it then continues to the uninterrupted result.

Usage: every_step.py COMMAND PLACE FAULT STRIDE, in an empty folder. It prints the number of moments that it has tried.
Each attempt is a fork, so that PyTorch is imported once. SQLite's own writes are not among the moments.
"""

import errno
import json
import os
import shutil
import signal
import sys
import traceback
from itertools import count
from pathlib import Path

import fedsim
import fedsim.engine.run.copies
import fedsim.engine.run.run
import fedsim.study.comparison.compare
from fedsim.cli import main
from fedsim.core.errors import FedsimError

SCENARIO = {
    "name": "s",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [1.0], [3.0]]},
    "model": {"name": "point", "init": [5.0]},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": "fedstale",
    "checkpoint": {"every": 2},
    "engine": {"kind": "serial", "nodes": 1},
}
STUDY = SCENARIO | {"rounds": 2, "compare": ["fedavg"], "tune": {"grid": {"client.lr": [0.1, 0.3]}}}
NOT_REACHED = 77


def prepare(command):
    if command == "study":
        fedsim.compare(STUDY, seeds=1, out="runs/s", parallel=1)
    else:
        fedsim.run(SCENARIO, out="runs/s")


def execute(command):
    """Run the command, or continue it as the manual says, and return the final models' hashes."""
    if command == "study":
        runs = [one.outcome for one in fedsim.compare(STUDY, seeds=2, out="runs/s", parallel=1).entries]
    elif command == "resume":
        runs = [fedsim.resume("runs/s", rounds=8)]
    elif Path("runs/b/scenario.yaml").exists():
        runs = [fedsim.resume("runs/b")]
    else:
        runs = [fedsim.branch("runs/s", out="runs/b", overwrite=True, rounds=8, client__lr=0.3)]
    return [(run.summary["params_sha256"], str(run.folder)) for run in runs]


def continue_to_the_end(command):
    hashes, folders = zip(*execute(command), strict=True)
    Path("../hashes.json").write_text(json.dumps(hashes))
    assert all(main(["table", folder]) == 0 for folder in folders)


def break_at(moment, fault, command):
    events = count(1)
    has_begun = False
    home = os.path.dirname(os.getcwd())

    def watch(event, arguments):
        nonlocal has_begun
        if fault == "kill":
            if event in ("os.rename", "os.remove", "os.rmdir") and next(events) == moment:
                os.kill(os.getpid(), signal.SIGKILL)
            return
        is_write = event == "os.mkdir" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
        if not is_write or isinstance(arguments[0], int) or not os.path.abspath(arguments[0]).startswith(home):
            return
        if event != "os.mkdir" or not os.path.exists(arguments[0]):
            has_begun |= next(events) == moment
            if has_begun:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), arguments[0])

    sys.addaudithook(watch)
    try:
        execute(command)
    except (FedsimError, OSError):
        assert has_begun
    return 0 if has_begun else NOT_REACHED


def fork(function, *arguments):
    if not (child := os.fork()):
        code = 1
        try:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
            code = function(*arguments) or 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def read_original(home):
    files = (
        path for path in (home / "original").rglob("*") if path.is_file() and path.suffix not in (".db-shm", ".db-wal")
    )
    return {path: path.read_bytes() for path in files}


def try_every_step(command, place, fault, stride):
    home = Path.cwd()

    def restore():
        for name in {"original", place}:
            shutil.rmtree(home / name, ignore_errors=True)
            shutil.copytree(home / "template", home / name)
        os.chdir(home / place)

    (home / "original").mkdir()
    os.chdir("original")
    assert fork(prepare, command) == 0
    shutil.copytree(home / "original", home / "template")
    original = read_original(home)
    restore()
    assert fork(continue_to_the_end, command) == 0
    wanted = (home / "hashes.json").read_text()
    tried = 0
    while True:
        moment = 1 + tried * stride
        restore()
        code = fork(break_at, moment, fault, command)
        if code == NOT_REACHED:
            return tried
        assert code == (-signal.SIGKILL if fault == "kill" else 0), moment
        assert fork(continue_to_the_end, command) == 0, moment
        assert (home / "hashes.json").read_text() == wanted, moment
        assert place == "original" or read_original(home) == original, moment
        tried += 1


if __name__ == "__main__":
    sys.stdout.write(f"{try_every_step(*sys.argv[1:4], int(sys.argv[4]))}\n")
