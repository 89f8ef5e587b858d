"""However a run on Ray ends, it leaves no process or file behind and can be resumed."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path

import grpc
import pytest

from benchmarks.victims import CODES, Command, as_documented, environment, until
from fedsim.engine.run.run import Run
from fedsim.run_folder.formats.summary import read_summary
from tests.engine.matrix import full_except
from tests.faults.helpers import (
    ENDLESS,
    assert_as_undisturbed,
    assert_resumes_as_undisturbed,
    build_scenario,
    undisturbed,
)

pytestmark = [
    pytest.mark.faults,
    pytest.mark.ray,
    pytest.mark.timeout(600),
    # files and processes that Ray itself leaves to the garbage collector
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.fixture
def start() -> Iterator[Callable[..., Command]]:
    started: list[Command] = []

    def begin(folder: Path, scenario: dict[str, object]) -> Command:
        started.append(Command(folder / "run", scenario))
        return started[-1]

    yield begin
    for command in started:
        if command.process.poll() is None:
            command.process.kill()
            command.process.communicate()


def holders(folder: str) -> set[str]:
    """Return the processes that have a file in `folder` open. Ray overwrites the environment of some processes."""
    found = set()
    for place in Path("/proc").glob("[0-9]*/fd/*"):
        try:
            if os.readlink(place).startswith(f"{folder}/"):
                found.add(place.parts[2])
        except OSError:  # it was closed while we looked
            continue
    return found


def listeners(processes: dict[int, str]) -> set[tuple[str, int]]:
    """Addresses and ports at which processes listen."""
    inodes = set()
    for process in processes:
        for place in Path(f"/proc/{process}/fd").glob("*"):
            if place.is_symlink() and os.readlink(place).startswith("socket:["):
                inodes.add(os.readlink(place)[8:-1])
    found = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for line in Path(table).read_text().splitlines()[1:]:
            words = line.split()
            if words[3] == "0A" and words[9] in inodes:
                host, _, port = words[1].partition(":")
                digits = b"".join(bytes.fromhex(host[at : at + 8])[::-1] for at in range(0, len(host), 8))
                found.add((str(ip_address(digits)), int(port, 16)))
    return found


def tokens(processes: dict[int, str]) -> Iterator[str]:
    """The token that processes of a session have in their environment."""
    for process in processes:
        for part in environment(process):
            if part.startswith(b"RAY_AUTH_TOKEN="):
                yield part.decode().partition("=")[2]


def assert_nothing_left(command: Command, session: str) -> None:
    assert until(lambda: not command.descendants()), command.descendants()
    assert until(lambda: not holders(session)), holders(session)
    assert until(lambda: not Path(session).exists())
    users = subprocess.run(["grep", "-l", session, "/proc/net/unix"], capture_output=True, check=False)
    assert users.stdout == b""


def assert_closed_to_others(command: Command) -> None:
    """Assert that the command's Ray session rejects calls without its token, and listens only on loopback."""
    processes = command.descendants()
    listening = listeners(processes)
    assert listening
    assert {address for address, _ in listening} <= {"127.0.0.1", "::ffff:7f00:1", "::ffff:127.0.0.1"}
    raylet = next(line for line in processes.values() if "/raylet " in line)
    address = raylet.partition("--gcs-address=")[2].split()[0]
    token = next(tokens(processes))
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        ask = channel.unary_unary("/ray.rpc.NodeInfoGcsService/GetAllNodeInfo")
        for metadata in ((), (("authorization", f"Bearer {'0' * 64}"),)):
            with pytest.raises(grpc.RpcError) as refused:
                ask(b"", timeout=120, metadata=metadata)
            assert refused.value.code() == grpc.StatusCode.UNAUTHENTICATED
        assert ask(b"", timeout=120, metadata=(("authorization", f"Bearer {token}"),))
    assert not any(token in line for line in processes.values())


@pytest.mark.parametrize(
    "victim",
    full_except(CODES, "driver"),
)
def test_killed_ray_process_leaves_nothing_behind_and_run_resumes(
    victim: str, start: Callable[..., Command], tmp_path: Path
) -> None:
    command = start(tmp_path / "a", build_scenario("fedstale", rounds=ENDLESS, engine={"kind": "ray", "hosts": 1}))
    assert until(lambda: command.rounds() >= 5)
    session = command.session()
    if victim == "driver":
        assert_closed_to_others(command)
    command.kill(victim)
    if victim == "host":  # The run replaces the host and goes on.
        killed_in = command.rounds()
        assert until(lambda: command.rounds() > killed_in + 20)
        command.process.terminate()
        assert command.ended()[0] == 143
    else:
        assert as_documented(command, victim) == ""
    assert_nothing_left(command, session)
    assert_resumes_as_undisturbed(command.out, "fedstale")


@pytest.mark.full
def test_ray_session_of_flower_engine_needs_token(start: Callable[..., Command], tmp_path: Path) -> None:
    command = start(tmp_path / "a", build_scenario("fedavg", rounds=ENDLESS, engine={"kind": "flower"}))
    assert until(lambda: command.rounds() > 1)
    assert_closed_to_others(command)
    command.process.terminate()
    assert command.ended()[0] == 143


@pytest.mark.full
def test_concurrent_ray_runs_are_independent_and_clean_up(start: Callable[..., Command], tmp_path: Path) -> None:
    scenarios = {
        strategy: build_scenario(strategy, engine={"kind": "ray", "hosts": 1}) for strategy in ("fedstale", "fedavg")
    }
    commands = {strategy: start(tmp_path / strategy, scenario) for strategy, scenario in scenarios.items()}
    sessions: dict[str, str] = {}

    def seen() -> bool:  # One run may end before the other begins, so sessions are remembered.
        sessions.update({name: found for name, command in commands.items() if (found := command.session())})
        return len(sessions) == 2

    assert until(seen)
    assert len(set(sessions.values())) == 2
    for strategy, command in commands.items():
        assert command.ended() == (0, "")
        summary = read_summary(command.out)
        assert_as_undisturbed(Run(summary["run"], command.out, summary["store"], summary), undisturbed(strategy))
        assert_nothing_left(command, sessions[strategy])
