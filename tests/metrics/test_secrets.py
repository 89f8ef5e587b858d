"""No address leaves its password or token in a file, a database or a message, and a resumed run finds it again."""

import json
import logging
import os
import shutil
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from zipfile import ZipFile

import psycopg
import pytest
from fsspec.implementations.memory import MemoryFileSystem

import fedsim
from fedsim.cli import main
from fedsim.core import addresses
from fedsim.metrics import MetricsConfig
from fedsim.scenario import load, scenario_hash
from fedsim.store.database import Store
from tests.metrics.roles import PASSWORD, roles
from tests.service.conftest import listening

__all__ = ["roles"]
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]
SECRET = "s3cret"
SCENARIO = {
    "name": "toy",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [1.0]]},
    "model": {"name": "point", "init": [5.0]},
    "engine": {"kind": "serial"},
    "checkpoint": {"every": 2},
}
PLUGINS = """
from dataclasses import dataclass
from fedsim.metrics.sinks.base import Sink
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    source: str = ""

    def start(self, params, population):
        assert "***" not in self.source
        return super().start(params, population)

class Hook(Sink):
    def __init__(self, url: str):
        assert "***" not in url

    def write(self, events):
        pass
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
    monkeypatch.setenv("PGPASSFILE", str(tmp_path / "none"))
    monkeypatch.delenv("PGPASSWORD", raising=False)
    monkeypatch.setenv("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "")
    monkeypatch.delenv("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT")
    forget_passwords()


def forget_passwords():
    """As in a new process."""
    addresses._given.clear()


class Tracker(BaseHTTPRequestHandler):
    """MLflow's routes behind a password."""

    def answer(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        is_allowed = self.headers.get("Authorization") == f"Basic {b64encode(f'me:{SECRET}'.encode()).decode()}"
        if is_allowed:
            self.server.bodies.append(body)
        reply = {"experiment": {"experiment_id": "1", "lifecycle_stage": "active"}, "run": {"info": {"run_id": "a"}}}
        self.send_response(200 if is_allowed else 401)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    do_GET = do_POST = do_HEAD = answer  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture
def tracker():
    with ThreadingHTTPServer(("127.0.0.1", 0), Tracker) as server:
        server.bodies = []
        server.url = f"http://me:{SECRET}@127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def find_last_step(tracker):
    return max(int(metric["step"]) for body in tracker.bodies for metric in body.get("metrics", ()))


def find_last_round(url):
    with psycopg.connect(url) as connection:
        return connection.execute("SELECT max(round) FROM metrics").fetchone()[0]


def write_scenario(path="s.yaml", **keys):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text(json.dumps(SCENARIO | keys))


def resume(rounds, folder="runs/a"):
    forget_passwords()
    assert main(["resume", folder, "--rounds", str(rounds)]) == 0


@pytest.mark.needs("postgresql")
@pytest.mark.usefixtures("quick_studies")
def test_no_address_leaves_its_secret_anywhere(roles, tracker, tmp_path, monkeypatch, capsys, caplog):
    assert SECRET in PASSWORD
    caplog.set_level(logging.DEBUG, "fedsim")
    monkeypatch.setenv("LAB_TOKEN", f"{SECRET}-token-of-the-lab")
    Path("mine.py").write_text(PLUGINS)
    bucket = f"memory://me:{SECRET}@{tmp_path.name}"
    hooks = [f"https://{SECRET}@lab.invalid/a", f"https://lab.invalid/a?b=1&access_token={SECRET}"]
    sinks = [{"kind": "mlflow", "tracking": tracker.url}, *({"kind": "./mine.py:Hook", "url": url} for url in hooks)]
    strategy = {"name": "./mine.py:Mine", "source": f"ftp://me:{SECRET}@lab.invalid/a"}
    with Store("lab/lab.db") as store, listening(store) as service:
        metrics = {"store": roles.owner, "service": service, "token_env": "LAB_TOKEN", "sinks": sinks}
        assert {*metrics, "defined_in"} == {*MetricsConfig.__dataclass_fields__}
        keys = {"metrics": metrics, "strategy": strategy, "checkpoint": {"every": 2, "path": bucket}}
        write_scenario(**keys)
        write_scenario("grid.yaml", **keys, sweep={"strategy.source": [strategy["source"]]})
        entries = [strategy, strategy | {"client": {"lr": 0.01}}]
        write_scenario("study.yaml", **keys, compare=entries)
        expected_hash = scenario_hash(load("s.yaml"))
        assert main(["run", "s.yaml", "--out", "runs/a"]) == 0
        resume(6)
        assert find_last_round(roles.owner) == find_last_step(tracker) == 6
        assert fedsim.open_run("runs/a").summary["scenario_hash"] == expected_hash
        study = "--parallel 1 --out runs/study"
        for words in (
            "verify runs/a",
            "branch runs/a --set rounds=7 --out runs/branch",
            f"compare study.yaml --seeds 1 {study}",
            f"compare study.yaml --seeds 1 {study}",
            "sweep grid.yaml --parallel 1 --out runs/sweep",
            "report runs/a --out runs/report.html",
            f"resume {bucket}/{fedsim.open_run('runs/a').id} --rounds 8 --out runs/restored",
        ):
            forget_passwords()
            assert main(words.split()) == 0, words
    assert len([*Path("runs/study").glob("*/summary.json")]) == 2
    for key in ("metrics.service", "engine.address", "checkpoint.path"):
        assert main(["run", "s.yaml", "--set", "engine=ray", "--set", f"{key}=http://me:{SECRET}@"]) == 2

    said = "".join(capsys.readouterr()) + caplog.text + str(tracker.bodies)
    assert [line for line in said.splitlines() if SECRET in line] == []
    files = [path for folder in ("runs", "lab") for path in Path(folder).rglob("*") if path.is_file()]
    assert [path for path in files if SECRET.encode() in bytes(path) + path.read_bytes()] == []
    archives = [file for name, file in MemoryFileSystem.store.items() if tmp_path.name in name and ".zip" in name]
    members = [ZipFile(file).read(name) for file in archives for name in ZipFile(file).namelist()]
    assert members
    assert SECRET.encode() not in b"".join(members)
    with psycopg.connect(roles.owner) as connection:
        for (table,) in connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'lab'").fetchall():
            assert SECRET not in str(connection.execute(f'SELECT * FROM "{table}"').fetchall())


@pytest.mark.needs("postgresql")
def test_resume_finds_the_password_of_its_database_or_says_how_to_catch_up(roles, monkeypatch, caplog):
    write_scenario("base.yaml", metrics={"store": roles.owner})
    write_scenario("scenarios/s.yaml", extends="../base.yaml")
    assert main(["run", "scenarios/s.yaml", "--out", "runs/a", "-q"]) == 0
    resume(6)
    assert find_last_round(roles.owner) == 6

    # Release 0.10 recorded only the folder of the scenario's file.
    metadata = json.loads(Path("runs/a/.run.json").read_text())
    del metadata["scenario_file"]
    Path("runs/a/.run.json").write_text(json.dumps(metadata))
    resume(7)
    assert find_last_round(roles.owner) == 7
    assert "behind" not in caplog.text

    # The same password for another user is not this address's.
    write_scenario("base.yaml", metrics={"store": roles.member})
    resume(8)
    assert find_last_round(roles.owner) == 7
    assert all(words in caplog.messages[-1] for words in ("behind", "PGPASSWORD", "fedsim resume"))

    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    caplog.clear()
    assert main(["resume", "runs/a"]) == 0
    assert find_last_round(roles.owner) == 8
    assert "behind" not in caplog.text


@pytest.mark.parametrize("source", ["moved file", "address", "variables"])
def test_resume_reaches_the_tracker(source, tracker, monkeypatch):
    write_scenario("project/s.yaml", metrics={"sinks": [{"kind": "mlflow", "tracking": tracker.url}]})
    assert main(["run", "project/s.yaml", "--out", "project/a", "-q"]) == 0
    if source != "moved file":
        os.remove("project/s.yaml")
    shutil.move("project", "moved")
    if source == "address":
        monkeypatch.setenv("MLFLOW_TRACKING_URI", tracker.url)
    elif source == "variables":
        monkeypatch.setenv("MLFLOW_TRACKING_USERNAME", "me")
        monkeypatch.setenv("MLFLOW_TRACKING_PASSWORD", SECRET)
    resume(6, "moved/a")
    assert find_last_step(tracker) == 6
