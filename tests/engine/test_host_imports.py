"""Hosts do not import the libraries that only the driver needs, which would cost each host time and memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import fedsim

WORK = '''
import os, sys
from pathlib import Path

from fedsim import Work


class Telling:
    """Trains nothing, and says what its process has loaded."""

    def __init__(self, folder: str):
        self.folder = folder

    def train(self, module, batches, start, round, rng, state):
        Path(self.folder, str(os.getpid())).write_text("\\n".join({name.partition(".")[0] for name in sys.modules}))
        return Work(start * 0)
'''
DRIVERS = {"pandas", "sqlalchemy", "matplotlib", "sklearn", "scipy", "fastapi"}
FLOWERS = {"flwr", "grpc", "pydantic", "yaml", "rich"}


def _loaded(folder: Path, engine: dict[str, Any]) -> list[set[str]]:
    """Run two nodes on two hosts, and return what each of these had loaded."""
    (folder / "work.py").write_text(WORK)
    told = folder / "told"
    told.mkdir()
    world = {
        "name": "loaded",
        "rounds": 1,
        "data": {"dataset": "synthetic", "clients": 4},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "work": {"name": f"{folder / 'work.py'}:Telling", "folder": str(told)}},
        "engine": engine | {"nodes": 2, "hosts": 2},
    }
    fedsim.run(world, out=folder / "run")
    return [set(path.read_text().split("\n")) for path in told.iterdir()]


@pytest.mark.slow
def test_host_processes_do_not_import_driver_libraries(tmp_path: Path) -> None:
    found = _loaded(tmp_path, {"kind": "processes"})
    assert len(found) == 2
    assert all("torch" in one and not one & (DRIVERS | FLOWERS | {"ray"}) for one in found)


@pytest.mark.ray
@pytest.mark.full
def test_ray_hosts_do_not_import_driver_libraries(cluster: str, tmp_path: Path) -> None:
    found = _loaded(tmp_path, {"kind": "ray", "address": cluster})
    assert len(found) == 2
    assert all("torch" in one and not one & DRIVERS for one in found)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["fedsim.run(FILE, engine__kind='processes')", "main(['run', FILE, '--set', KIND])"])
def test_fork_server_starts_before_driver_imports_torch(call: str, tmp_path: Path) -> None:
    script = f"""
import sys, fedsim
from fedsim.cli import main
from fedsim.backends.processes import fork_server
FILE, KIND = sys.argv[1], "engine.kind=processes"
fork_server.ForkServer = lambda: sys.exit("late" if "torch" in sys.modules else "early")
{call}
"""
    file = Path(__file__).parents[2] / "scenarios" / "quickstart.yaml"
    done = subprocess.run([sys.executable, "-c", script, file], cwd=tmp_path, capture_output=True, text=True)
    assert done.stderr == "early\n"
