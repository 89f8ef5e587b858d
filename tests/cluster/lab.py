"""One Ray cluster in network namespaces that many tests share, as the fixture `lab`.

The head has no CPU. The workers `one` and `two` each have two CPUs, two simulated GPUs and 100 of a resource with their
name. A test must leave them running. To lose a machine, it adds a spare one.
"""

from __future__ import annotations

import ctypes
import json
import os
import pickle
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fedsim.backends.ray.session import open_ray_session
from tests import commands
from tests.cluster.namespaces import PORT, STARTUP, Machine, Network
from tests.fork_servers import call_in_process
from tests.gpu import simulated_cuda

CLONE_NEWNET = 0x40000000


def wait_until(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.1)


class Lab:
    """The cluster. `private` is a folder of the head that is empty on the workers. All other folders are shared."""

    def __init__(self, net: Network) -> None:
        self.net = net
        self.private = net.folder / "private"
        self.private.mkdir()
        self.spares: list[Machine] = []
        # A killed machine refuses connections at once, so a long limit only protects the busy ones.
        net.environment |= {"RAY_health_check_timeout_ms": "30000", "RAY_worker_register_timeout_seconds": "300"}
        net.environment |= {"RAY_enable_worker_prestart": "0", "RAY_prestart_worker_first_driver": "0"}
        self.head = net.head("--no-monitor")
        self.address = f"{self.head.address}:{PORT}"
        self._gpu_setup = self._prepare_simulated_gpus()
        for name in ("one", "two"):
            self.join(net.machine(name), cpus=2, gpus=2, resources={name: 100})
        self.call(self._wait_for_permanent_machines)

    def _prepare_simulated_gpus(self) -> str:
        variables = simulated_cuda.environment(2)
        folders = Path(variables["PYTHONPATH"].partition(os.pathsep)[0]), STARTUP
        both = self.net.folder / "startup"
        both.mkdir()
        (both / "sitecustomize.py").write_text("".join((path / "sitecustomize.py").read_text() for path in folders))
        return f"export PYTHONPATH={both}:$PYTHONPATH SIMULATED_CUDA_CACHE={variables['SIMULATED_CUDA_CACHE']}"

    def add_spare(self) -> Machine:
        """Add a machine without Ray, which is killed after the test. Call this outside `call`."""
        self.spares.append(self.net.machine(f"spare{len(self.net.machines)}"))
        return self.spares[-1]

    def join(
        self,
        machine: Machine,
        cpus: int = 1,
        gpus: int = 0,
        resources: Mapping[str, float] | None = None,
        setup: str = "true",
    ) -> Machine:
        """Start Ray on a machine, after the shell command `setup`. Ray lists the machine a moment later."""
        steps = [f"mount -t tmpfs none {self.private}", f"export FEDSIM_DATA={self.private}/data"]
        steps += [self._gpu_setup, f"export SIMULATED_CUDA_COUNT={gpus}"] if gpus else []
        options = f"--num-cpus={cpus}", f"--num-gpus={gpus}", f"--resources={json.dumps(resources or {})}"
        machine.ray(f"--address={self.address}", *options, setup=" && ".join([*steps, setup]))
        return machine

    def remove_spares(self) -> None:
        if self.spares:
            while self.spares:
                self.spares.pop().kill()
            self.call(self._wait_for_permanent_machines)

    def _wait_for_permanent_machines(self) -> None:
        import ray

        with self.connect():
            wait_until(lambda: sum(node["Alive"] for node in ray.nodes()) == 3)

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of a module's function, which runs in a new process on the head without import time."""
        file = self.net.folder / f"result-{time.time_ns()}"
        code = call_in_process(self._on_head, _save_result, file, function, arguments)
        assert file.exists(), f"exit code {code}\n{(self.net.folder / 'log').read_text()[-3000:]}"
        result = pickle.loads(file.read_bytes())
        assert code == 0, result
        return result

    def fedsim(
        self, *words: object, cwd: Path | None = None, env: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on the head, and return its exit code and output."""
        out, err = (self.net.folder / f"{name}-{time.time_ns()}" for name in ("out", "err"))
        arguments, folder = [str(word) for word in words], str(cwd or self.private)
        code = call_in_process(self._on_head, commands._run_command, arguments, folder, dict(env or {}), out, err)
        return subprocess.CompletedProcess(arguments, code, out.read_text(), err.read_text())

    def _on_head(self, function: Callable[..., int], *arguments: Any) -> int:
        assert "ray" not in sys.modules, "Ray reads its environment when it is imported"
        with Path("/run/netns", self.head.name).open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
        os.environ.update({name: value for name, value in self.net.environment.items() if name.startswith("RAY_")})
        return function(*arguments)

    @contextmanager
    def connect(self) -> Iterator[Any]:
        """Inside `call`, open a Ray session. `execute_run` takes it as `ray`."""
        with open_ray_session(self.address, 1) as session:
            yield session

    def find_id(self, machine: Machine) -> str | None:
        """In a Ray session, return Ray's id of a machine, or None unless it is alive."""
        import ray

        alive = {node["NodeManagerAddress"]: node["NodeID"] for node in ray.nodes() if node["Alive"]}
        return alive.get(machine.address)

    def drain(self, machine: Machine, seconds: float = 600) -> None:
        """In a Ray session, announce a machine's preemption, as `ray drain-node` does. It ends when it is idle."""
        from ray._raylet import GcsClient
        from ray.core.generated.autoscaler_pb2 import DRAIN_NODE_REASON_PREEMPTION as PREEMPTION

        deadline_ms = int(1000 * (time.time() + seconds))
        is_accepted, why = GcsClient(self.address).drain_node(self.find_id(machine), PREEMPTION, "test", deadline_ms)
        assert is_accepted, why


def _save_result(file: Path, function: Callable[..., Any], arguments: tuple[Any, ...]) -> int:
    try:
        file.write_bytes(pickle.dumps(function(*arguments)))
    except BaseException:
        file.write_bytes(pickle.dumps(traceback.format_exc()))
        return 1
    return 0
