"""What all tests share: a Ray cluster and a parent of hosts that outlive single runs, and compiled modules."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from fedsim.system.garbage_collection import collect_seldom
from tests.costs import Costs

# Whoever collects compiles the whole project. That is kept, also where an environment says that nothing should be:
# hundreds of processes would each compile it again.
sys.dont_write_bytecode = False
collect_seldom()

# A busy machine draws slowly, and that is no fault of a test.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")

# In a process of its own: what Ray leaves open there is none of our warnings. It ends with its standard input.
# It starts as the session of a run does, waited for as long as its processes live, and tried twice; but not on the
# loopback interface, where drivers would not look for it.
_CLUSTER = """
import os, sys
from pathlib import Path
from typing import Any
import ray
from ray._private.services import get_node_ip_address
from fedsim.backends.ray.reaper import MARK, clear
from fedsim.backends.ray.session import start
folder, here = sys.argv[1], get_node_ip_address()
os.environ[MARK] = folder
start(Path(folder), lambda: ray.init(
    num_cpus=4, resources={"phones": 2, "trucks": 1}, include_dashboard=False, object_store_memory=200_000_000,
    _temp_dir=folder, _node_ip_address=here, log_to_driver=False, logging_level="ERROR"))
print("address", ray.get_runtime_context().gcs_address, flush=True)
sys.stdin.read()
ray.shutdown()
clear(folder)
"""


LENGTHS = {"cluster": 100, "ray": 20, "slow": 10, "faults": 5}
"""How long tests with a mark take, against one without."""


def pytest_configure(config: pytest.Config) -> None:
    """Report the cost of the tests at the end, and undo the signal settings of `nohup` and background jobs."""
    config.pluginmanager.register(Costs())
    # A child process inherits an ignored signal and would never stop on it. It does not inherit a handler.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Two processes for everything, none besides this one for what is named on the command line."""
    return 2 if config.args_source is config.ArgsSource.TESTPATHS else 0


def pytest_collection_finish() -> None:
    """What tests import is compiled as the environment says: they write a module, and another in its place."""
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    gc.freeze()  # libraries and tests stay to the end: no collection needs to go through them


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Long files first where several processes share the tests: at the end, one would leave the others idle.

    What Ray leaves to the garbage collector, files and processes of its own, fails no test that starts one.
    """
    for item in items:
        if item.get_closest_marker("ray") is not None:
            item.add_marker(pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"))
    if hasattr(config, "workerinput"):
        length = Counter[Path]()
        for item in items:
            length[item.path] += max(
                (worth for mark, worth in LENGTHS.items() if item.get_closest_marker(mark)), default=1
            )
        items.sort(key=lambda item: -length[item.path])


@pytest.fixture(scope="session", autouse=True)
def nothing_fetched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """No test sees the data sets that somebody has fetched on this machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FEDSIM_DATA", str(tmp_path_factory.mktemp("fetched")))
        patch.setenv("FEDSIM_DATA_SOURCE", "packages")  # Tests never contact a publisher.
        yield


@pytest.fixture(scope="session")
def cluster() -> Iterator[str]:
    """The address of a running Ray cluster of this machine."""
    from fedsim.backends.ray.session import (
        LOCAL,  # imports torch, which the process that only deals tests out needs not
    )

    folder = tempfile.mkdtemp(prefix="fs-", dir="/tmp")
    command = [sys.executable, "-c", _CLUSTER, folder]
    environment = os.environ | LOCAL | {"RAY_USAGE_STATS_ENABLED": "0", "OMP_NUM_THREADS": "1"}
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


@pytest.fixture(scope="session")
def lasting_parent() -> Iterator[Any]:
    """A parent of host processes that outlives the runs that it is lent to."""
    from fedsim.backends.processes.fork_server import ForkServer

    class Lasting(ForkServer):
        def __exit__(self, *_: object) -> None:
            """Stay: the next run takes it, too."""

    parent = Lasting()
    yield parent
    parent.close()


@pytest.fixture
def quick_hosts(lasting_parent: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hosts of `kind: processes` are forked at once: no run starts, and loads, a parent of its own."""
    monkeypatch.setattr("fedsim.backends.processes.fork_server.ForkServer", lambda *_: lasting_parent)


@pytest.fixture
def quick_studies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sweeps on one process run in this one, and comparisons leave their pictures empty: both outlast small runs."""
    from fedsim.study.workers import run_all

    monkeypatch.setattr("fedsim.study.sweep.run_all", partial(run_all, here=True))
    monkeypatch.setattr("fedsim.analysis.comparison_files.draw", lambda *_: b"")
    monkeypatch.setattr("fedsim.analysis.paper_figure.figure", lambda *_: b"")


@pytest.fixture(
    params=[
        pytest.param("processes", marks=pytest.mark.slow),
        pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.full]),
    ]
)
def two_hosts(request: pytest.FixtureRequest) -> dict[str, Any]:
    """The engine of a run on two hosts: processes, and before a release Ray's, whose way in and out they share."""
    if request.param == "processes":
        request.getfixturevalue("quick_hosts")
        return {"kind": "processes", "hosts": 2}
    return {"kind": "ray", "hosts": 2, "address": request.getfixturevalue("cluster")}
