"""Deploy the app on this machine's loopback interface: `python deploy.py`.

Client 2 joins late, and client 1 leaves and returns. The record is in runs/deployed, and Flower's logs in runs/flower.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

HERE = Path(__file__).resolve().parent


def find_free_port() -> int:
    """Return a port on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def count_rounds(out: Path) -> int:
    """Return the number of rows in a deployment's rounds.csv."""
    rows = out / "rounds.csv"
    return len(rows.read_text().splitlines()) - 1 if rows.exists() else 0


def wait_until(condition, process: subprocess.Popen) -> None:
    """Wait for something that `process` should bring about."""
    while True:
        has_ended = process.poll() is not None
        if condition():
            return
        if has_ended:
            raise RuntimeError(f"{process.args[0]} has ended early; see its output and runs/flower/flower.log")
        time.sleep(0.1)


def kill(process: subprocess.Popen) -> None:
    """End a process and its children, as a power cut would."""
    if process.poll() is None:
        groups = {process.pid}
        # The ServerApp runs in another process group than its SuperLink. Without `ps`, it ends by itself, later.
        with suppress(FileNotFoundError):
            lines = subprocess.check_output(["ps", "-A", "-o", "ppid=", "-o", "pgid="]).splitlines()
            groups |= {int(group) for parent, group in map(bytes.split, lines) if int(parent) == process.pid}
        for group in groups:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
    process.wait()


class Federation:
    """A SuperLink and its SuperNodes. They keep their files in `home`, and end with the `with` block."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.port = find_free_port()
        self.processes = []
        self.environment = os.environ | {
            "FLWR_HOME": str(home),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        }
        home.mkdir(parents=True, exist_ok=True)
        connection = f'[superlink.here]\naddress = "127.0.0.1:{self.port}"\ninsecure = true\n'
        (home / "config.toml").write_text(f'[superlink]\ndefault = "here"\n{connection}')

    def __enter__(self):
        return self

    def __exit__(self, *error) -> None:
        for process in reversed(self.processes):
            kill(process)

    def start(self, command: list[str], **options) -> subprocess.Popen:
        """Start one of Flower's programs."""
        self.processes.append(subprocess.Popen(command, env=self.environment, process_group=0, **options))
        return self.processes[-1]

    def _serve(self, program: str, port: int, *arguments: str) -> subprocess.Popen:
        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        with (self.home / "flower.log").open("a") as log:
            command = [program, "--insecure", "--host", "127.0.0.1", "--port", str(port), *arguments]
            process = self.start(command, stdout=log, stderr=log)
        wait_until(is_listening, process)
        return process

    def start_superlink(self) -> subprocess.Popen:
        """Start the SuperLink, which runs the ServerApp."""
        return self._serve("flower-superlink", self.port, "--disable-runtime-dependency-installation")

    def start_supernode(self, client: int) -> subprocess.Popen:
        """Start the SuperNode of a client."""
        arguments = ["--superlink", f"127.0.0.1:{self.port}", "--node-config", f"partition-id={client}"]
        return self._serve("flower-supernode", find_free_port(), *arguments)

    def submit(self, app: Path, config: dict) -> subprocess.Popen:
        """Submit an app, and show its log."""
        text = " ".join(f"{key}={json.dumps(value)}" for key, value in config.items())
        return self.start(["flwr", "run", str(app), "here", "--stream", "--run-config", text])


def main() -> None:
    """Run the deployment, or continue it."""
    # Flower's programs do not get this script's signals, so the `with` block must end them.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("Interrupted; start the script again to continue."))
    out = HERE / "runs" / "deployed"
    began = time.time()
    with Federation(HERE / "runs" / "flower") as federation:
        federation.start_superlink()
        federation.start_supernode(0)
        leaving = federation.start_supernode(1)
        run = federation.submit(HERE / "app", {"out": str(out)})
        wait_until(lambda: count_rounds(out) >= 1, run)
        federation.start_supernode(2)
        wait_until(lambda: count_rounds(out) >= 2, run)
        kill(leaving)
        federation.start_supernode(1)
        run.wait()
    # A ServerApp that is killed, or that rejects the folder, writes no new summary.
    summary = out / "summary.json"
    if not summary.exists() or summary.stat().st_mtime < began:
        sys.exit("The ServerApp has not finished; see its log above.")
    sys.exit(json.loads(summary.read_text())["reason"])


if __name__ == "__main__":
    main()
