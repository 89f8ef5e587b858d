"""What Linux can show about macOS: fedsim without Linux's own features, and its library compiled for Apple's chips."""

import os
import platform
import resource
import shlex
import struct
import subprocess
import sys
import tempfile
import tomllib
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path

import pytest
import torch

import fedsim
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.clients.kernels.native import build
from fedsim.engine.run.run import execute_run
from fedsim.environment_variables import SINGLE_THREAD_VARIABLES
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import from_dict
from fedsim.system import process_resources, shared_files
from tests.needs import NEEDS

ROOT = Path(__file__).parents[2]
WITHOUT_LINUX = [sys.executable, ROOT / "tests" / "without_linux.py"]
SMALL = {
    "name": "mac",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 6},
    "model": "linear",
    "client": {"local_steps": 1},
    "engine": {"kind": "serial"},
}


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(3600)
@pytest.mark.needs("linux", *(name for name, need in NEEDS.items() if need.find()))
def test_the_whole_check_passes_without_linux():
    done = subprocess.run([*WITHOUT_LINUX, ROOT / "check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "left out: needs Linux" in done.stdout


@pytest.mark.slow
@pytest.mark.full
def test_the_library_compiles_for_macos_on_arm(tmp_path, monkeypatch):
    if find_spec("ziglang") is None:
        install = ["install", "-q", "--target", tmp_path / "zig", "-c", ROOT / "deploy/constraints.txt", "ziglang"]
        subprocess.run([sys.executable, "-m", "pip", *install], check=True)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path / "zig"))
    monkeypatch.setenv("CC", shlex.join([sys.executable, "-m", "ziglang", "cc", "-target", "aarch64-macos"]))
    monkeypatch.setenv("ZIG_GLOBAL_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(platform, "machine", lambda: "arm64")
    library = build.build_library(tmp_path).read_bytes()
    # The header of a 64-bit Mach-O file for Arm that is a dynamic library.
    assert struct.unpack_from("<II4xI", library) == (0xFEEDFACF, 0x0100000C, 6)
    assert b"_fedsim_choose_vectors" in library


def test_the_type_check_does_not_depend_on_the_platform():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]["platform"] == "linux"


def test_apples_blas_gets_one_thread(monkeypatch):
    monkeypatch.delenv("VECLIB_MAXIMUM_THREADS")
    code = "import os, fedsim; print(os.environ['VECLIB_MAXIMUM_THREADS'])"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "1\n"
    assert SINGLE_THREAD_VARIABLES["VECLIB_MAXIMUM_THREADS"] == "1"


@pytest.mark.slow
def test_a_run_records_the_apple_chip_and_no_setting_of_mkl(tmp_path, monkeypatch, request):
    sysctl = tmp_path / "sysctl"
    sysctl.write_text("#!/bin/sh\nexit 1\n")
    sysctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(process_resources, "PROC", tmp_path)
    monkeypatch.setattr(platform, "processor", lambda: "arm")
    monkeypatch.setattr(torch.backends.mkl, "is_available", lambda: True)
    forget_name = process_resources.get_processor_name.cache_clear
    request.addfinalizer(forget_name)
    forget_name()
    # This is what release 0.7 recorded on a Mac.
    old = fedsim.run(SMALL, checkpoint={"every": 1}, out=tmp_path / "run")
    assert (old.summary["machine"]["processor"], "mkl_cbwr" in old.summary["machine"]) == ("arm", True)

    sysctl.write_text('#!/bin/sh\ntest "$*" = "-n machdep.cpu.brand_string" && echo Apple M3 Pro\n')
    monkeypatch.setattr(torch.backends.mkl, "is_available", lambda: False)
    forget_name()
    machine = fedsim.resume(old.folder, rounds=3, strict=True).summary["machine"]
    assert (machine["processor"], "mkl_cbwr" in machine) == ("Apple M3 Pro", False)


@pytest.mark.slow
def test_worker_processes_share_models_through_files_and_leave_none(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import os; vars(os).pop('memfd_create', None)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    sizes, send, receive = [], Connection.send_bytes, Connection.recv_bytes
    monkeypatch.setattr(Connection, "send_bytes", lambda self, data: sizes.append(len(data)) or send(self, data))
    monkeypatch.setattr(Connection, "recv_bytes", lambda self: sizes.append(len(data := receive(self))) or data)
    with ForkServer() as server:
        for strategy in ("fedstale", "gossip"):
            source = SMALL | {"model": {"name": "mlp", "hidden": [1000]}, "strategy": strategy}
            serial = fedsim.run(source, out=tmp_path / f"{strategy}-serial")
            scenario = from_dict(source | {"engine": {"kind": "processes"}})
            shared = execute_run(scenario, out=tmp_path / strategy, fork_server=server)
            assert shared.summary["params_sha256"] == serial.summary["params_sha256"]
            assert max(sizes) < 4 * 75_010 / 2
            assert shared_files.list_shared_files() == []


def test_only_the_files_of_ended_processes_are_removed(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    file, own = shared_files.create_shared_file("test")
    os.close(file)
    code = (
        f"import os, {shared_files.__name__} as files; vars(os).pop('memfd_create', 0); files.create_shared_file('a')"
    )
    subprocess.run([sys.executable, "-c", f"{code}; os._exit(0)"], check=True)
    assert len(shared_files.list_shared_files()) == 2
    subprocess.run([sys.executable, "-c", code], check=True)
    assert shared_files.list_shared_files() == [own]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_study_stays_within_the_limit_of_open_files(tmp_path):
    source = SMALL | {"metrics": {"sinks": ["tensorboard"]}, "sweep": {"seed": [*range(24)]}}
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 80, before[1]))
    try:
        fedsim.sweep(source, out=tmp_path / "study", parallel=1)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert [read_summary(path.parent)["status"] for path in tmp_path.glob("study/*/summary.json")] == ["completed"] * 24
