"""docker-compose.yml in a real engine, with the Dockerfile's image. `pytest -s` shows the steps and their times."""

from __future__ import annotations

import csv
import json
import re
import shlex
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import fedsim
from tests.deploy.engine import OPEN_FILES, Engine, start_engine, wait_for
from tests.deploy.images import ROOT, run

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.faults,
    pytest.mark.timeout(3600),
    pytest.mark.needs("buildah", "debootstrap", "dockerd", "docker-compose", "curl"),
]
ROUNDS = 300
PACED = """
import pathlib, time
from fedsim.strategies.fedstale import FedStale

class Paced(FedStale):
    def ask(self, state, cohort):
        time.sleep(0.02)
        while cohort.round > int(pathlib.Path("/home/fedsim/scenarios/limit").read_text()):
            time.sleep(0.2)
        return super().ask(state, cohort)
"""
"""The quickstart's strategy, which does not pass the round that the test allows."""


def report(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)  # noqa: T201


class Cluster:
    """A copy of the repository's Compose project."""

    def __init__(self, engine: Engine, folder: Path) -> None:
        self.engine, self.folder = engine, folder
        self.environment = engine.environment | {"COMPOSE_PROFILES": "prometheus"}
        self.driver: subprocess.Popen[bytes] | None = None
        for name in ("deploy", "scenarios"):
            shutil.copytree(ROOT / name, folder / name)
        for name in ("docker-compose.yml", "Dockerfile", ".env.example"):
            shutil.copy(ROOT / name, folder)

    def up(self) -> None:
        printed = run(self.folder / "deploy" / "up", env=self.environment)
        (self.address,) = re.findall(r"http://127\.0\.0\.1:\d+", printed)
        ((program, self.training),) = re.findall(r"(docker.compose) exec ray-head sh -c '(.*)'", printed)
        self.program = program.split()
        self.secrets = dict(re.findall(r"^(\w+(?:TOKEN|PASSWORD))=(.*)", (self.folder / ".env").read_text(), re.M))

    def compose(self, *words: str) -> str:
        return run(*self.program, *words, cwd=self.folder, env=self.environment).strip()

    def execute(self, command: str) -> None:
        """Start a command on the head."""
        words = [*self.program, "exec", "-T", "ray-head", "sh", "-c", command]
        with (self.folder / "driver.log").open("w") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.driver = subprocess.Popen(words, cwd=self.folder, env=self.environment, **options)

    def check_driver(self) -> None:
        assert not self.driver.poll(), (self.folder / "driver.log").read_text()[-5000:]

    def finish(self) -> None:
        self.driver.wait()
        self.check_driver()

    def api(self, path: str):
        status, body = self.engine.get(f"{self.address}/api/{path}", self.secrets["FEDSIM_TOKEN"])
        return json.loads(body) if status == 200 else None

    def find_run(self, name: str) -> str:
        def find():
            return next((run["id"] for run in self.api("runs") or () if run["name"] == name), None)

        return wait_for(find, f"the run {name}", self.check_driver)

    def read_losses(self, run: str) -> dict[int, float]:
        return {row["round"]: row.get("train_loss") for row in self.api(f"runs/{run}/rounds") or () if row["round"]}

    def wait_for_round(self, run: str, round: int) -> None:
        wait_for(lambda: round in self.read_losses(run), f"round {round}", self.check_driver)

    def allow(self, round: int) -> None:
        (self.folder / "limit").write_text(str(round))
        (self.folder / "limit").replace(self.folder / "scenarios" / "limit")

    def count_rows(self) -> int:
        head = self.compose("ps", "--quiet", "ray-head")
        return int(self.engine.docker("exec", head, "sh", "-c", "wc -l < runs/faults/rounds.csv")) - 1


@pytest.fixture
def cluster(images, tmp_path):
    names = images.build_all()
    with start_engine(tmp_path / "engine") as engine:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: engine.load(images, name, tmp_path), names))
        report(f"Docker {engine.docker('version', '--format={{.Server.Version}}')} has the images")
        cluster = Cluster(engine, tmp_path / "fedsim")
        try:
            yield cluster
        finally:
            for container in engine.docker("ps", "--all", "--format={{.Names}}").split():
                with (tmp_path / f"{container}.log").open("w") as log:
                    subprocess.run(["docker", "logs", container], env=engine.environment, stdout=log, stderr=log)
            if (cluster.folder / ".env").exists() and hasattr(cluster, "program"):
                cluster.compose("down", "--timeout", "1")
            if cluster.driver is not None:
                cluster.driver.kill()
                cluster.driver.wait()


def check_first_start(cluster: Cluster) -> str:
    began = time.monotonic()
    cluster.up()
    report(f"deploy/up: healthy after {time.monotonic() - began:.0f} s, with `{shlex.join(cluster.program)}`")
    cluster.execute(cluster.training)
    run = cluster.find_run("quickstart")
    cluster.wait_for_round(run, 1)
    report(f"round 1 is in the dashboard {time.monotonic() - began:.0f} s after deploy/up began")
    assert f"'{cluster.training}'" in (ROOT / "docs" / "how-to" / "clusters.md").read_text()
    assert (cluster.folder / ".env").stat().st_mode & 0o777 == 0o600
    assert len({secret for secret in cluster.secrets.values() if len(secret) == 64}) == 4
    limits = cluster.compose("exec", "-T", "ray-worker", "sh", "-c", "grep -h 'open files' /proc/[0-9]*/limits")
    assert re.search(rf"{OPEN_FILES} +{OPEN_FILES}", limits)
    query = "SELECT rolsuper OR rolcreatedb OR rolcreaterole FROM pg_roles WHERE rolname = 'fedsim'"
    assert cluster.compose("exec", "-T", "postgres", "psql", "-Atc", query) == "f"
    cluster.finish()
    return run


def check_result(cluster: Cluster, run: str, serial: fedsim.Run) -> None:
    summary = wait_for(lambda: (cluster.api(f"runs/{run}") or {}).get("summary"), "the summary")
    assert (summary["status"], summary["engine"]["machines"]) == ("completed", 3)
    assert summary["params_sha256"] == serial.summary["params_sha256"]
    losses = cluster.read_losses(run)
    assert list(losses) == list(range(1, ROUNDS + 1))
    with (serial.folder / "rounds.csv").open() as file:
        expected = {int(row["round"]): float(row["train_loss"]) for row in csv.DictReader(file) if row["train_loss"]}
    assert {round: losses[round] for round in expected} == pytest.approx(expected, rel=1e-12)

    def scrape():
        status, body = cluster.engine.get("http://127.0.0.1:9090/api/v1/query?query=fedsim_round")
        samples = json.loads(body)["data"]["result"] if status == 200 else []
        return any(run in sample["metric"].values() and sample["value"][1] == str(ROUNDS) for sample in samples)

    wait_for(scrape, "Prometheus")
    report(f"3 workers, {ROUNDS} rounds in the API and Prometheus, the serial model {summary['params_sha256'][:16]}")


def check_faults(cluster: Cluster) -> str:
    (cluster.folder / "scenarios" / "paced.py").write_text(PACED)
    cluster.allow(100)
    options = "--set name=faults --set checkpoint.every=25"
    options += " --set strategy.name=/home/fedsim/scenarios/paced.py:Paced --set strategy.beta=0.5"
    cluster.execute(f"{cluster.training} {options} --out runs/faults")
    run = cluster.find_run("faults")
    cluster.wait_for_round(run, 30)

    # Docker restarts a worker that crashes, but not one that it has killed itself.
    victim = cluster.compose("ps", "--quiet", "ray-worker").split()[0]
    cluster.engine.docker("kill", victim)
    cluster.engine.docker("start", victim)
    cluster.allow(130)
    cluster.wait_for_round(run, 120)
    kinds = {notice["kind"] for notice in cluster.api(f"runs/{run}/notices")}
    assert "host-lost" in kinds
    report(f"killed a worker: the run continued, with the notices {sorted(kinds)}")

    cluster.compose("stop", "postgres")
    cluster.allow(190)
    wait_for(lambda: cluster.count_rows() >= 175, "rounds without the database", cluster.check_driver)
    cluster.compose("start", "postgres")
    cluster.allow(240)
    cluster.wait_for_round(run, 210)
    report("restarted the database: the run continued without it, and the dashboard caught up")

    secrets = cluster.secrets
    cluster.compose("down")
    assert cluster.driver.wait() != 0
    assert not cluster.engine.docker("ps", "--all", "--quiet")
    cluster.allow(ROUNDS)
    cluster.up()
    assert cluster.secrets == secrets
    cluster.execute("fedsim resume runs/faults")
    cluster.finish()
    report("recreated the containers, and resumed")
    return run


def test_cluster_starts_with_one_command_and_loses_no_round(cluster, tmp_path):
    serial = fedsim.run(ROOT / "scenarios" / "quickstart.yaml", out=tmp_path / "serial", engine={"kind": "serial"})
    check_result(cluster, check_first_start(cluster), serial)
    assert cluster.engine.get(f"{cluster.address}/api/runs")[0] == 401
    for path in ("/", "/static/main.js"):
        assert cluster.engine.get(cluster.address + path, cluster.secrets["FEDSIM_TOKEN"])[0] == 200
    check_result(cluster, check_faults(cluster), serial)

    (cluster.folder / ".env").rename(tmp_path / "env")
    refused = subprocess.run([cluster.folder / "deploy" / "up"], env=cluster.environment, capture_output=True)
    assert (refused.returncode, (cluster.folder / ".env").exists()) == (2, False)
    (tmp_path / "env").rename(cluster.folder / ".env")


def test_the_service_lists_the_trials_of_a_tuned_comparison_apart(cluster):
    def read_ids(folder: str) -> set[str]:
        text = cluster.compose("exec", "-T", "ray-head", "sh", "-c", f"cat {folder}/*/summary.json")
        return {*re.findall(r'^  "run": "(\w+)"', text, re.M)}

    cluster.up()
    options = "--strategies fedavg,fedvarp --seeds 2 --tune client.lr=0.01,0.1,0.2 --tune-seeds 1 --parallel 1"
    options += " --set rounds=4 --set metrics.store=$FEDSIM_STORE --set engine.address=ray-head:6379"
    cluster.execute(f"fedsim compare scenarios/quickstart.yaml {options} --out runs/study")
    cluster.finish()
    results = read_ids("runs/study")
    trials = read_ids("runs/study/tuning")
    assert (len(results), len(trials)) == (4, 6)
    cluster.compose("exec", "-T", "metrics", "test", "!", "-e", "runs/study")
    assert cluster.api("trials") == ["study"]
    assert {run["id"] for run in cluster.api("runs")} == results
    assert {run["id"] for run in cluster.api("runs?trials=study")} == trials
