"""The output of `fedsim flower-app`: client logs, client failures, invalid options and missing nodes."""

from __future__ import annotations

import io
import re
import subprocess
import sys
import threading
import time
from pathlib import Path
from timeit import repeat

import numpy as np
import pytest
import torch

from fedsim.backends.flower import app_run
from fedsim.backends.flower.app_host import seed_generators
from tests.engine.apps import read_results, run_with_fedsim, write

pytestmark = pytest.mark.slow

FAILING_CLIENTS = """
import logging
logging.basicConfig()

@client.query()
def query(msg, context):
    number = context.node_config["partition-id"]
    print("printed by", number)
    logging.warning("logged by %d", number)
    if number == 1:
        deep()
    if number == 2:
        sys.exit(9)
    if number == 3:
        return {"not": "a message"}
    return Message(RecordDict(), reply_to=msg)

def deep():
    np.linalg.inv(np.zeros((2, 2)))

@server.main()
def main(grid, context):
    for reply in ask(grid, nodes(grid)):
        print("RESULT", reply.error.reason.splitlines() if reply.has_error() else "fine")
"""
NEEDS_TWO_NODES = """
@server.main()
def main(grid, context):
    FedAvg().start(grid=grid, initial_arrays=ArrayRecord([np.zeros(1)]), num_rounds=1)
"""
LEGACY = """
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as Legacy
server = ServerApp(server_fn=lambda context: ServerAppComponents(
    strategy=Legacy(min_fit_clients=6, min_available_clients=6,
        initial_parameters=ndarrays_to_parameters([np.zeros(1)])),
    config=ServerConfig(num_rounds=1)))
"""
HELLO = """
from {package}.other import WORD

@client.query()
def query(msg, context):
    import {package}.other as late
    return Message(RecordDict({{"m": ConfigRecord({{"word": late.WORD}})}}), reply_to=msg)

@server.main()
def main(grid, context):
    print("RESULT", {{WORD, *(reply.content["m"]["word"] for reply in ask(grid, nodes(grid)))}})
"""


@pytest.fixture(
    scope="module", params=["0", pytest.param("2", marks=[pytest.mark.ray, pytest.mark.full])], ids=["here", "hosts"]
)
def failing_run(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> subprocess.CompletedProcess[str]:
    """Run an app in which three of four clients fail. Its package has the same name as one of fedsim's."""
    return run_with_fedsim(
        write(tmp_path_factory.mktemp("words"), FAILING_CLIENTS, "strategies"), "--hosts", request.param
    )


def test_client_prints_and_logs_are_shown(failing_run: subprocess.CompletedProcess[str]) -> None:
    assert [f"printed by {number}" in failing_run.stdout for number in range(4)] == [True] * 4
    assert [f"logged by {number}" in failing_run.stderr for number in range(4)] == [True] * 4


def test_output_lines_of_two_hosts_do_not_interleave(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(io.StringIO):
        def write(self, text: str, /) -> int:
            time.sleep(0.01)  # another host's thread would write now
            return super().write(text)

    out = Slow()
    monkeypatch.setattr(sys, "stdout", out)
    outputs = [[("stdout", text) for text in ("printed by", " ", str(host), "\n")] for host in range(2)]
    threads = [threading.Thread(target=app_run._print_actor_output, args=(one,)) for one in outputs for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(out.getvalue().splitlines()) == ["printed by 0"] * 3 + ["printed by 1"] * 3


def test_client_failure_is_reported_with_app_traceback(failing_run: subprocess.CompletedProcess[str]) -> None:
    fine, raised, left, returned = read_results(failing_run)
    assert fine == "fine"
    assert "in query" in raised
    assert "in deep" in raised
    assert "Singular matrix" in raised
    assert "fedsim/engine" not in raised
    assert "sys.exit(9)" in left
    assert re.search(r"dict.*Message", returned)
    assert "node 2: Traceback" in failing_run.stdout + failing_run.stderr


@pytest.mark.parametrize("hosts", ["0", pytest.param("2", marks=[pytest.mark.ray, pytest.mark.full])])
def test_too_few_nodes_for_strategy_exits_with_code_2(hosts: str, tmp_path: Path) -> None:
    done = run_with_fedsim(write(tmp_path, NEEDS_TWO_NODES), "--nodes", "1", "--hosts", hosts)
    assert done.returncode == 2
    assert "--nodes 2" in done.stderr


def test_too_few_nodes_for_legacy_app_exits_with_code_2(tmp_path: Path) -> None:
    done = run_with_fedsim(write(tmp_path, LEGACY))
    assert done.returncode == 2
    assert "--nodes 6" in done.stderr


@pytest.mark.parametrize(
    ("package", "hosts"),
    [
        ("strategies", "0"),
        ("clients", "0"),
        ("tests", "0"),
        *(
            pytest.param(name, "2", marks=[pytest.mark.ray, pytest.mark.full])
            for name in ("strategies", "clients", "tests")
        ),
    ],
)
def test_app_package_may_have_any_name(package: str, hosts: str, tmp_path: Path) -> None:
    app = write(tmp_path, HELLO.format(package=package), package)
    (app / package / "other.py").write_text("WORD = 'its own'\n")
    assert read_results(run_with_fedsim(app, "--hosts", hosts, cwd=tmp_path.parent)) == ["{'its own'}"]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("mod=1 other=2", r"mod: .*'mode'\?"),
        ("mode", "mode: .*key=value"),
        ("mode=some text", "text: .*key=value"),
        ("no.toml", r".*no\.toml: "),
    ],
)
def test_invalid_run_config_exits_with_code_2(given: str, expected: str, tmp_path: Path) -> None:
    done = run_with_fedsim(write(tmp_path, NEEDS_TWO_NODES), "--run-config", given)
    assert done.returncode == 2
    assert re.search(f"--run-config: {expected}", done.stderr)
    assert "pyproject" not in done.stderr


def test_missing_client_app_is_named(tmp_path: Path) -> None:
    app = write(tmp_path, NEEDS_TWO_NODES)
    project = app / "pyproject.toml"
    project.write_text(project.read_text().replace('"pkg.both:client"', '"pkg.nowhere:client"'))
    done = run_with_fedsim(app)
    assert done.returncode == 2
    assert re.fullmatch(rf"{re.escape(str(project))}: clientapp: .*pkg\.nowhere.*", done.stderr.strip())


def test_seed_generators_matches_manual_seed_and_is_fast() -> None:
    number = int(np.random.SeedSequence((3, 1, 4)).generate_state(1)[0])
    torch.manual_seed(number)
    plain = torch.rand(3)
    seed_generators(3, 1, 4)
    assert torch.equal(torch.rand(3), plain)
    assert min(repeat(lambda: seed_generators(3, 1, 4), number=20, repeat=10)) / 20 < 0.001


def test_legacy_app_rejects_participation_option(tmp_path: Path) -> None:
    done = run_with_fedsim(write(tmp_path, LEGACY), "--participation", "{kind: bernoulli, probabilities: 0.5}")
    assert done.returncode == 2
    assert re.search(r"--participation: .*server_fn", done.stderr)
