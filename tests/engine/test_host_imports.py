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

from fedsim import LocalTrainingResult


class ListsImports:
    """Trains nothing, and writes the names of the imported packages to a file."""

    def __init__(self, folder: str):
        self.folder = folder

    def train(self, module, batches, start, round, rng, state):
        Path(self.folder, str(os.getpid())).write_text("\\n".join({name.partition(".")[0] for name in sys.modules}))
        return LocalTrainingResult(start * 0)
'''
DRIVER_LIBRARIES = {"pandas", "sqlalchemy", "matplotlib", "sklearn", "scipy", "fastapi"}
FLOWER_LIBRARIES = {"flwr", "grpc", "pydantic", "yaml", "rich"}


def _list_host_imports(folder: Path, engine: dict[str, Any]) -> list[set[str]]:
    """Run two nodes on two hosts, and return what each of these had loaded."""
    (folder / "work.py").write_text(WORK)
    imports = folder / "imports"
    imports.mkdir()
    scenario = {
        "name": "loaded",
        "rounds": 1,
        "data": {"dataset": "synthetic", "clients": 4},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "work": {"name": f"{folder / 'work.py'}:ListsImports", "folder": str(imports)}},
        "engine": engine | {"nodes": 2, "hosts": 2},
    }
    fedsim.run(scenario, out=folder / "run")
    return [set(path.read_text().split("\n")) for path in imports.iterdir()]


@pytest.mark.slow
def test_host_processes_do_not_import_driver_libraries(tmp_path: Path) -> None:
    found = _list_host_imports(tmp_path, {"kind": "processes"})
    assert len(found) == 2
    assert all("torch" in one and not one & (DRIVER_LIBRARIES | FLOWER_LIBRARIES | {"ray"}) for one in found)


@pytest.mark.ray
@pytest.mark.full
def test_ray_hosts_do_not_import_driver_libraries(cluster: str, tmp_path: Path) -> None:
    found = _list_host_imports(tmp_path, {"kind": "ray", "address": cluster})
    assert len(found) == 2
    assert all("torch" in one and not one & DRIVER_LIBRARIES for one in found)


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


@pytest.mark.slow
def test_the_quickstart_loads_no_catalog_and_no_reader_of_files(tmp_path):
    script = "import sys; from fedsim.cli import main; assert not main(sys.argv[1:]); print(*sys.modules)"
    quickstart = Path(__file__).parents[2] / "scenarios" / "quickstart.yaml"
    command = [sys.executable, "-c", script, "run", quickstart, "--set", "rounds=1"]
    loaded = set(subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout.split())
    assert {"fedsim.strategies.fedstale", "fedsim.data.digits"} <= loaded
    unused = "strategies.fedau strategies.robust.krum attacks.alie personal.apfl compression.topk data.images.cifar"
    unused += " data.partitions.shards models.lenet engine.gossip.loop server.probe server.lora conformance"
    unused += " strategies.gossip clients.gossip.node tabular.cells data.reading.table_file participation.traces.log"
    assert not loaded & {"PIL", "pandas", "scipy", "ray", *(f"fedsim.{name}" for name in unused.split())}
