"""Simulate several machines with network namespaces that are connected by a bridge. Needs root."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.offline import offline_environment

BIN = Path(sys.executable).parent
PORT = 6379
STARTUP = Path(__file__).with_name("startup")
QUICK = {  # With its defaults, Ray needs half a minute to notice that a machine is gone.
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_timeout_ms": "3000",
    "RAY_health_check_failure_threshold": "4",
    "RAY_worker_niceness": "0",  # At Ray's default niceness, hosts would hardly run on a busy machine.
}


def ip(*words: str) -> str:
    return subprocess.run(["ip", *words], check=True, capture_output=True, text=True).stdout


class Machine:
    """A network namespace with one address."""

    def __init__(self, net: Network, name: str, number: int) -> None:
        self.net = net
        self.name = f"{net.prefix}-{name}"
        self.address = f"10.77.0.{number}"
        self.started: list[subprocess.Popen[str]] = []
        ip("netns", "add", self.name)
        self.plug = f"v{number}"
        ip("link", "add", self.plug, "netns", net.bridge, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        ip("-n", net.bridge, "link", "set", self.plug, "master", "br0", "up")
        ip("-n", self.name, "addr", "add", f"{self.address}/24", "dev", "eth0")
        ip("-n", self.name, "link", "set", "eth0", "up")
        ip("-n", self.name, "link", "set", "lo", "up")

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"started": []}

    def start(self, *words: Any, **more: Any) -> subprocess.Popen[str]:
        """Start a command on this machine."""
        command = ["ip", "netns", "exec", self.name, *map(str, words)]
        with (self.net.folder / "log").open("a") as log:
            options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "text": True}
            process = subprocess.Popen(command, env=self.net.environment, start_new_session=True, **(options | more))
        self.started.append(process)
        return process

    def ray(self, *options: str, setup: str = "true") -> None:
        """Run `ray start` with further options. The shell command `setup` may mount files and export variables."""
        common = [f"--node-ip-address={self.address}", "--disable-usage-stats", "--object-store-memory=100000000"]
        common.append("--include-log-monitor=false")
        with self.net.starting_ray_node():
            shell = "sh", "-c", f'{setup} && exec "$@"', "sh"
            self.start(*shell, BIN / "ray", "start", "--block", *common, *options, stdout=subprocess.DEVNULL)

    def cut(self) -> None:
        """Disconnect this machine from the network."""
        ip("-n", self.net.bridge, "link", "set", self.plug, "down")

    def kill(self) -> None:
        """Kill all processes of this machine."""
        while pids := ip("netns", "pids", self.name).split():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        for process in self.started:
            process.communicate()
        self.started = []


class Network:
    """Machines that can reach each other and nothing else. Their names begin with that of the unique `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.prefix = folder.name
        self.bridge = f"{self.prefix}-br"
        self.machines: dict[str, Machine] = {}
        self.environment = {**os.environ, **QUICK, "OMP_NUM_THREADS": "1", "RAY_TMPDIR": str(folder)}
        self.environment |= offline_environment(folder / "user")
        self.environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))
        ip("netns", "add", self.bridge)
        ip("-n", self.bridge, "link", "add", "br0", "type", "bridge")
        ip("-n", self.bridge, "link", "set", "br0", "up")

    def machine(self, name: str) -> Machine:
        """Add a machine."""
        self.machines[name] = made = Machine(self, name, 11 + len(self.machines))
        return made

    @contextmanager
    def starting_ray_node(self) -> Iterator[None]:
        """Wait after the block until the Ray node that it started has created its sockets.

        The machines share one file system, and a node takes the first socket names that do not exist yet. Two nodes
        that started together could take the same names, and one of them would crash.
        """
        pattern = "*/session_2*/sockets/raylet*"
        before = set(self.folder.glob(pattern))
        yield
        deadline = time.monotonic() + 300
        while set(self.folder.glob(pattern)) <= before:
            assert time.monotonic() < deadline, (self.folder / "log").read_text()
            time.sleep(0.1)

    def head(self, *options: str) -> Machine:
        """Add the machine with Ray's head, on which no host runs. `options` override those of `ray start`."""
        made = self.machine("head")
        answers = f"until (echo > /dev/tcp/{made.address}/{PORT}) 2> /dev/null; do sleep 0.2; done"
        made.ray(
            "--head",
            f"--port={PORT}",
            "--num-cpus=0",
            "--include-dashboard=false",
            f"--temp-dir={self.folder}/t",
            *options,
        )
        made.start("timeout", 500, "bash", "-c", answers).communicate()
        return made

    def worker(self, name: str, *options: str, setup: str = "true") -> Machine:
        """Add a Ray worker with resources for one host."""
        made = self.machine(name)
        made.ray(f"--address={self.machines['head'].address}:{PORT}", "--num-cpus=1", *options, setup=setup)
        return made

    def close(self) -> None:
        """Kill all processes and delete the namespaces."""
        for made in self.machines.values():
            made.kill()
            ip("netns", "del", made.name)
        ip("netns", "del", self.bridge)


@contextmanager
def network() -> Iterator[Network]:
    """Create a network. Its folder has a short path, because it holds Ray's sockets."""
    with tempfile.TemporaryDirectory(prefix="fs-", dir="/tmp", ignore_cleanup_errors=True) as folder:
        net = Network(Path(folder))
        try:
            yield net
        finally:
            net.close()


def lines(process: subprocess.Popen[str]) -> Iterator[Sequence[str]]:
    """Yield the lines of a process's output, split into words."""
    assert process.stdout is not None
    for line in process.stdout:
        yield line.split()
