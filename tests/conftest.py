"""Settings and fixtures for all tests, such as a Ray cluster and a fork server that many runs share."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from fedsim.backends.ray.session import LOCAL_ENVIRONMENT
from fedsim.clients import mkl
from fedsim.system.garbage_collection import raise_gc_threshold
from tests import collecting, declared
from tests.brief import Brief
from tests.costs import Costs
from tests.fork_servers import forget_workers, get_shared_server
from tests.late_imports import LateImports
from tests.scheduling import Scheduling

# Collection imports most of the project. Cache its bytecode even under PYTHONDONTWRITEBYTECODE, because hundreds of
# subprocesses would otherwise compile it again.
sys.dont_write_bytecode = False
raise_gc_threshold()

# Hypothesis must not fail a test because the machine is busy.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")

# The shared Ray cluster runs in a separate process, so that the files that Ray leaves open cause no warnings here. It
# ends when its standard input closes. It starts like a run's local session, but on the machine's own address, because
# drivers do not look for a node on the loopback interface.
_CLUSTER = """
import os, sys
from pathlib import Path
import ray
from ray._private.services import get_node_ip_address
from fedsim.backends.ray.reaper import SESSION_VARIABLE, clean_up_session
from fedsim.backends.ray.session import start_local_session
folder, here = sys.argv[1], get_node_ip_address()
os.environ[SESSION_VARIABLE] = folder
start_local_session(Path(folder), lambda: ray.init(
    num_cpus=4, resources={"phones": 2, "trucks": 1}, include_dashboard=False, object_store_memory=200_000_000,
    _temp_dir=folder, _node_ip_address=here, log_to_driver=False, logging_level="ERROR"))
print("address", ray.get_runtime_context().gcs_address, flush=True)
sys.stdin.read()
ray.shutdown()
clean_up_session(folder)
"""


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(collecting)
    pluginmanager.register(declared)
    parser.addoption("--brief", action="store_true", help="print one line of progress, and no table of costs")
    parser.addoption("--costs", metavar="FILE", help="append each test's CPU time, wall time and name to FILE")


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins, and undo the signal settings of `nohup` and background jobs."""
    config.addinivalue_line("markers", "quick: ./check runs it although it is slow")
    is_worker = hasattr(config, "workerinput")
    if config.getoption("costs") or not config.getoption("brief"):
        config.pluginmanager.register(Costs(None if is_worker else config.getoption("costs")))
    config.pluginmanager.register(LateImports())
    if config.getoption("brief") and not is_worker:
        config.pluginmanager.register(Brief())
    config.pluginmanager.register(Scheduling())
    # A child process inherits an ignored signal and would never stop on it. It does not inherit a handler.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use two workers for the whole suite, and none for tests that are named on the command line."""
    return 2 if config.args_source is config.ArgsSource.TESTPATHS else 0


def pytest_collection_finish() -> None:
    """Follow PYTHONDONTWRITEBYTECODE again, for the modules that tests write and replace."""
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    gc.freeze()  # Libraries and tests live until the end, so the garbage collector can skip them.


def pytest_runtest_setup() -> None:
    forget_workers()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Ignore the warnings about files and processes that Ray leaves to the garbage collector."""
    for item in items:
        if item.get_closest_marker("ray") is not None:
            item.add_marker(pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"))


@pytest.fixture(scope="session", autouse=True)
def empty_dataset_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide the datasets that were downloaded on this machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FEDSIM_DATA", str(tmp_path_factory.mktemp("fetched")))
        patch.setenv("FEDSIM_DATA_SOURCE", "packages")  # Tests never contact a publisher.
        yield


@pytest.fixture(scope="session", autouse=True)
def own_folder_of_secrets(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the tokens of the tests' runs out of the user's home folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(scope="session")
def cluster() -> Iterator[str]:
    """The address of a running Ray cluster of this machine."""
    folder = tempfile.mkdtemp(prefix="fs-", dir="/tmp")
    command = [sys.executable, "-c", _CLUSTER, folder]
    environment = os.environ | LOCAL_ENVIRONMENT | {"RAY_USAGE_STATS_ENABLED": "0", "OMP_NUM_THREADS": "1"}
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, env=environment
        ) as process,
    ):
        assert process.stdout is not None
        lines = (line.split() for line in process.stdout)
        address = next((words[1] for words in lines if words[:1] == ["address"]), None)
        errors.seek(0)
        assert address is not None, errors.read()
        yield address
        process.communicate()
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="session", autouse=True)
def studies_use_the_shared_fork_server() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.study.execution.forking.ForkServer", get_shared_server)
        patch.setattr("fedsim.engine.run.mkl_worker.ForkServer", get_shared_server)
        yield


@pytest.fixture(autouse=True)
def default_mkl_branch() -> None:
    """Keep a command that is called in this process from giving all later tests the branch of MKL of a stored run."""
    if "torch" in sys.modules:
        mkl.fix_branch()


@pytest.fixture
def quick_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the hosts of `engine: processes` from one shared server. A server for each run would take seconds."""
    monkeypatch.setattr("fedsim.backends.processes.fork_server.ForkServer", get_shared_server)


@pytest.fixture(autouse=True)
def studies_train_their_own_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a study from copying another's runs. Tests that compare two ways to train would otherwise always pass."""
    monkeypatch.setattr("fedsim.study.execution.copied_runs._find_candidates", lambda *_: ())


@pytest.fixture
def quick_studies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run one-process sweeps in this process, and draw no figures. Both would take longer than the small runs."""
    from fedsim.study.execution.runner import StudyRunner

    monkeypatch.setattr("fedsim.study.sweep.StudyRunner", lambda *options, **_: StudyRunner(*options))
    monkeypatch.setattr("fedsim.analysis.comparison_files.render_panels_png", lambda *_: b"")
    monkeypatch.setattr("fedsim.analysis.comparison_files.draw_tuning", lambda *_: b"")
    monkeypatch.setattr("fedsim.analysis.render.figures.render_vector_figure", lambda *_: b"")
    monkeypatch.setattr("fedsim.analysis.render.figures.render_inline_svg", lambda *_: "")


@pytest.fixture(
    params=[
        pytest.param("processes", marks=pytest.mark.slow),
        pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.full]),
    ]
)
def two_hosts(request: pytest.FixtureRequest) -> dict[str, Any]:
    """The `engine` section for two hosts: worker processes, and with `./check --full` also Ray."""
    if request.param == "processes":
        request.getfixturevalue("quick_hosts")
        return {"kind": "processes", "hosts": 2}
    return {"kind": "ray", "hosts": 2, "address": request.getfixturevalue("cluster")}
