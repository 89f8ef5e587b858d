"""A serial run needs no Linux-only feature."""

import os
import re
import signal
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import fedsim
from fedsim.__main__ import main
from fedsim.backends.ray import reaper
from fedsim.backends.ray.session import _start_cleanup_process
from fedsim.metrics.peak_rss import list_process_tree, peak_rss_bytes
from fedsim.supported import BEYOND, FIRST
from fedsim.system import process_resources

ROOT = Path(__file__).parents[2]
LINUX = re.compile(r"/proc\b|memfd_create|sched_getaffinity|/dev/shm|prctl\(")
"""What other systems lack."""
GUARDED = {
    "system/process_resources.py",
    "system/shared_files.py",
    "backends/shared_memory.py",
    "models/modules/shared_frozen_weights.py",
    "backends/processes/worker.py",
}

SCENARIO = """
name: elsewhere
data: {dataset: quadratic, centers: [[1.0, 2.0], [3.0, 5.0], [0.0, 1.0]]}
model: {name: point, init: [0.0, 0.0]}
rounds: 3
client: {lr: 0.1}
engine: {kind: serial}
strategy: {name: fedstale, beta: 0.5}
participation: {kind: bernoulli, probabilities: 0.5}
"""


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.needs("linux")
def test_a_serial_run_needs_no_feature_of_linux() -> None:
    command = [sys.executable, ROOT / "tests/without_linux.py", sys.executable, "-m", "fedsim", "run", "s.yaml"]
    # pytest's own folders may lie in /dev/shm, which the command does not see.
    with TemporaryDirectory(dir="/tmp") as folder:
        Path(folder, "s.yaml").write_text(SCENARIO)
        done = subprocess.run([*command, "--out", "out"], cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        assert Path(folder, "out/params.npz").is_file()


def test_linux_only_features_are_used_in_few_modules() -> None:
    found = set()
    for path in [*(ROOT / "fedsim").rglob("*.py"), *(ROOT / "clients").rglob("*.py")]:
        code = re.sub(r'(?s)""".*?"""', "", path.read_text(encoding="utf-8"))
        found |= {path.relative_to(ROOT)} if LINUX.search(code) else set()
    assert found == {Path("fedsim", name) for name in GUARDED}


def test_the_memory_of_a_child_is_counted_with_and_without_proc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = "x = bytearray(50_000_000); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert child.pid in list_process_tree(os.getpid())
        assert process_resources.read_command_line(child.pid).endswith(program)
        assert peak_rss_bytes(child.pid) > 50_000_000
        monkeypatch.setattr(process_resources, "PROC", tmp_path)
        assert peak_rss_bytes(child.pid) > 50_000_000
        assert peak_rss_bytes() > peak_rss_bytes(child.pid)
    assert process_resources.read_peak_memory(child.pid) == 0
    assert process_resources.read_command_line(child.pid) == ""


def test_leftover_ray_processes_are_found_by_their_environment_or_their_log(tmp_path: Path) -> None:
    folder = tmp_path.resolve() / "session"
    folder.mkdir()
    program = ["-c", "print(flush=True); input()", "ray"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    environment = os.environ | {reaper.SESSION_VARIABLE: str(folder)}
    with (
        (folder / "worker.log").open("w") as log,
        subprocess.Popen([sys.executable, *program], env=environment, **pipes) as marked,
        subprocess.Popen(["ray::IDLE"], executable="cat", stderr=log, **pipes) as titled,
    ):
        marked.stdout.readline()
        assert set(reaper.find_session_processes(str(folder))) == {marked.pid, titled.pid}
        assert list(reaper.find_session_processes(f"{folder}2")) == []


def test_leftover_ray_processes_are_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "session"
    folder.mkdir()
    monkeypatch.setenv(reaper.SESSION_VARIABLE, str(folder))
    with subprocess.Popen([sys.executable, "-c", "input()", "ray"], stdin=subprocess.PIPE) as left:
        with _start_cleanup_process(folder) as watcher:
            watcher.communicate()
        assert watcher.returncode == 0
        assert left.wait() == -signal.SIGKILL
    assert not folder.exists()


@pytest.mark.parametrize(
    ("attribute", "value", "named"),
    [("platform", "win32", "WSL"), ("version_info", (3, 10, 4), "3.10.4"), ("version_info", (3, 15, 0), "3.15.0")],
)
def test_unsupported_platform_gives_a_one_line_error(
    attribute: str, value: object, named: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, attribute, value)
    assert main() == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert named in line
    assert ("`uv python install 3.14`" in line) == (attribute == "version_info")
    with pytest.raises(ImportError, match=re.escape(line)):
        fedsim.run  # noqa: B018


def test_supported_python_versions_match_the_package_metadata() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["requires-python"] == f">={'.'.join(map(str, FIRST))},<{'.'.join(map(str, BEYOND))}"
