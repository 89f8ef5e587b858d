"""Run the tests of this folder on a GPU: a real one if PyTorch finds one, else the simulated device.

The simulated device cannot be uninstalled, and a process that has used CUDA cannot fork. So these tests run in one
child pytest process, which sends its reports back; the other tests never see a GPU. Fixtures work as usual.

Every test here is marked `gpu` and `slow`. Mark a test `simulated` if it needs the counters or the memory limit of the
simulated device; it is skipped on a real GPU.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from tests.gpu import simulated_cuda
from tests.needs import explain_missing

PIPES = "FEDSIM_TEST_GPU_PIPES"
"""Set in the child process: the file descriptors on which it reads requests and writes reports."""
CHILD = pytest.StashKey["Child"]()


class Child:
    """A pytest process with a GPU, which runs one test for each request."""

    def __init__(self, session: pytest.Session, environment: dict[str, str]) -> None:
        files = dict.fromkeys(str(item.path) for item in session.items if _needs_gpu(item))
        (requests, to_child), (from_child, reports) = os.pipe(), os.pipe()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        self.output = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed in `close`
        self.process = subprocess.Popen(
            [sys.executable, "-m", "pytest", "-n0", "-m", "", "-p", "no:cacheprovider", *files],
            cwd=session.config.rootpath,
            env=inherited | environment | {PIPES: f"{requests} {reports}"},
            pass_fds=(requests, reports),
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=subprocess.STDOUT,
        )
        os.close(requests)
        os.close(reports)
        self.requests, self.reports = os.fdopen(to_child, "w"), os.fdopen(from_child)

    def run(self, test: str, following: str | None) -> list[dict[str, Any]]:
        """Return the serialized reports of a test, or none if the process died."""
        print(json.dumps([test, following]), file=self.requests, flush=True)
        return json.loads(self.reports.readline() or "[]")

    def close(self) -> str:
        """End the process and return its output."""
        with self.output, self.reports:
            self.requests.close()
            try:
                self.process.wait(30)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
            self.output.seek(0)
            return self.output.read()


def _needs_gpu(item: pytest.Item | None) -> bool:
    return isinstance(item, pytest.Function) and item.path.parent == Path(__file__).parent


def _why_no_device() -> str | None:
    if torch.version.cuda is None:
        return explain_missing("g++")
    # NVML counts the GPUs without initializing CUDA in this process.
    return None if torch.cuda.device_count() else "there is no GPU, and the simulated one needs PyTorch's CPU build"


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "gpu: runs on a real GPU if there is one, else on the simulated device")
    config.addinivalue_line("markers", "simulated: needs the counters or the memory limit of the simulated device")


def pytest_itemcollected(item: pytest.Item) -> None:
    if _needs_gpu(item):
        item.add_marker("gpu")
        item.add_marker("slow")
        if torch.version.cuda is None or simulated_cuda.installed():
            item.add_marker(pytest.mark.needs("g++"))  # It builds the simulated device.


def pytest_runtest_setup(item: pytest.Item) -> None:
    if not _needs_gpu(item):
        return
    if PIPES not in os.environ:  # the test was not sent to the child process
        # A CUDA build without a GPU can run neither device. CI has the CPU build, and must not skip.
        (pytest.fail if item.config.getoption("require_needs") else pytest.skip)(str(_why_no_device()))
    if item.get_closest_marker("simulated") and not simulated_cuda.installed():
        pytest.skip("needs the simulated device, and this is a real GPU")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """In the parent process: let the child run a test of this folder, and log its reports."""
    if not _needs_gpu(item) or PIPES in os.environ or _why_no_device():
        return None
    config = item.config
    if CHILD not in config.stash:
        config.stash[CHILD] = Child(item.session, {} if torch.version.cuda else simulated_cuda.environment())
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    received = config.stash[CHILD].run(item.nodeid, nextitem.nodeid if _needs_gpu(nextitem) else None)
    reports = [config.hook.pytest_report_from_serializable(config=config, data=data) for data in received]
    if not reports:
        text = f"the GPU test process died:\n{config.stash[CHILD].close()}"
        del config.stash[CHILD]
        reports = [pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call", marked=True)]
    for report in reports:
        if isinstance(report.longrepr, list):  # the reason of a skip; JSON has no tuples
            report.longrepr = tuple(report.longrepr)
        item.ihook.pytest_runtest_logreport(report=report)
    item.session._setupstate.teardown_exact(nextitem)  # fixtures that earlier tests of this process left open
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """In the child process: run the tests that the parent requests."""
    if PIPES not in os.environ:
        return None
    config, items = session.config, {item.nodeid: item for item in session.items}
    reports: list[pytest.TestReport] = []

    class Collector:
        def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
            reports.append(report)

    config.pluginmanager.register(Collector())
    reading, writing = map(int, os.environ[PIPES].split())
    with os.fdopen(reading) as requests, os.fdopen(writing, "w") as replies:
        for pipe in (reading, writing):
            os.set_inheritable(pipe, False)
        for line in requests:
            test, following = json.loads(line)
            reports.clear()
            config.hook.pytest_runtest_protocol(item=items[test], nextitem=items.get(following))
            data = [config.hook.pytest_report_to_serializable(config=config, report=report) for report in reports]
            print(json.dumps(data), file=replies, flush=True)
    return True


def pytest_unconfigure(config: pytest.Config) -> None:
    if CHILD in config.stash:
        config.stash[CHILD].close()


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def data_files() -> None:
    """Write the small datasets of `tests.gpu.scenarios` into the working directory."""
    random = np.random.default_rng(0)
    x = random.normal(size=(90, 5)).astype(np.float32)
    np.savez("images.npz", x=random.integers(0, 256, (90, 3, 16, 16), np.uint8), y=np.arange(90) % 3)
    np.savez("numbers.npz", x=x, y=x.sum(1))
    np.savez("labels.npz", x=x, y=(x[:, :3] > 0).astype(np.int64))
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 30)
