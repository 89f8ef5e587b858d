"""A Docker engine of the test's own. Nothing in it can reach this machine's network or another engine."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import psutil

from tests.deploy.images import Images, run

T = TypeVar("T")
OPEN_FILES = 4096
"""The engine's hard limit, which is as low as in rootless Docker. The soft limit is 1024."""


def wait_for(find: Callable[[], T], what: str, check: Callable[[], None] = lambda: None) -> T:
    """Return the first true result of `find`. `check` raises if waiting has become pointless."""
    deadline = time.monotonic() + 900
    while not (found := find()):
        check()
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(0.5)
    return found


@dataclass
class Engine:
    """`environment` directs Docker's clients to this engine."""

    pid: int
    environment: dict[str, str]

    def docker(self, *words: str | Path) -> str:
        return run("docker", *words, env=self.environment).strip()

    def load(self, images: Images, name: str, folder: Path) -> None:
        archive = folder / f"{Path(name).name.partition(':')[0]}.tar"
        images.buildah("push", "--quiet", name, f"docker-archive:{archive}:{name}")
        self.docker("load", "--input", archive)
        archive.unlink()

    def get(self, url: str, token: str = "") -> tuple[int, str]:
        """Return the status and the body of a request to a published port. The status is 0 if nothing answers."""
        curl = ["curl", "--silent", "--noproxy", "*", "--max-time", "60", "--write-out", "%{http_code}", url]
        curl += ["--header", f"Authorization: Bearer {token}"] if token else []
        text = subprocess.run(
            ["nsenter", f"--net=/proc/{self.pid}/ns/net", *curl], capture_output=True, text=True
        ).stdout
        return int(text[-3:]), text[:-3]


@contextmanager
def start_engine(folder: Path) -> Iterator[Engine]:
    """Run dockerd in its own namespaces, so that its containers, mounts and firewall rules end with it."""
    folder.mkdir()
    (folder / "daemon.json").write_text(f'{{"deprecated-key-path": "{folder}/key.json"}}')
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory(dir="/tmp") as short, (folder / "log").open("w") as log:
        host = f"unix://{short}/docker.sock"
        namespaces = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
        prepare = ["sh", "-c", 'ip link set lo up && mount -t tmpfs tmpfs /run && exec tini -- "$@"', "sh"]
        dockerd = ["dockerd", f"--host={host}", f"--data-root={folder}/data", f"--config-file={folder}/daemon.json"]
        dockerd += [f"--exec-root={short}/exec", f"--pidfile={short}/pid", "--dns=127.0.0.1"]
        # In one common cgroup, all containers together would get the CPU time of one process on a busy machine.
        dockerd += [f"--default-ulimit=nofile=1024:{OPEN_FILES}", "--cgroup-parent=/"]
        command = ["prlimit", f"--nofile={OPEN_FILES}", *namespaces, *prepare, *dockerd]
        environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "DOCKER_HOST": host}
        daemon = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

        def check_daemon() -> None:
            assert daemon.poll() is None, (folder / "log").read_text()[-3000:]

        def answers() -> bool:
            return not subprocess.run(["docker", "version"], env=environment, capture_output=True).returncode

        try:
            wait_for(answers, "dockerd", check_daemon)
            yield Engine(daemon.pid, environment)
        finally:
            if daemon.poll() is None:
                for child in psutil.Process(daemon.pid).children():
                    child.terminate()
            try:
                daemon.wait(120)
            finally:
                daemon.kill()
                shutil.rmtree(folder / "data", ignore_errors=True)
