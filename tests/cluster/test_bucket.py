"""Checkpoints in an S3 bucket are enough to resume a run. The bucket is moto's server on the loopback interface."""

from __future__ import annotations

import json
import os
import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import s3fs
from moto.server import ThreadedMotoServer
from PIL import Image

import fedsim
from fedsim.cli import main
from fedsim.core import DiskError, NoCheckpointError, ScenarioError
from fedsim.run_folder.formats.rounds import read_rows
from fedsim.run_folder.formats.summary import read_summary
from fedsim.study.inspection.verify import verify
from fedsim.system.remote_checkpoint_folder import (
    CHECK_ACCESS,
    RemoteCheckpointFolder,
    call_node_with_remote_checkpoint,
)

pytestmark = pytest.mark.slow
SCENARIO: dict[str, Any] = {
    "name": "bucket",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0], [9.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": {"name": "fedstale"},
    "evaluate": {"every": 2},
    "engine": {"kind": "serial", "nodes": 2},
}
RULE = """
from dataclasses import dataclass
from fedsim.strategies.fedavg import FedAvg
from bucket_helper import NOTE

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    note: str = NOTE
"""
NET = """
from torch import nn

def net():
    return nn.Sequential(nn.Flatten(), nn.Linear(48, 2))
"""


@pytest.fixture(scope="module")
def s3() -> Iterator[Any]:
    """An S3 server. The environment keeps boto from looking for real credentials or another endpoint."""
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        for name, value in {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_MAX_ATTEMPTS": "1",
            "NO_PROXY": "127.0.0.1",
            "no_proxy": "127.0.0.1",
        }.items():
            patch.setenv(name, value)
        server.start()
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.get_host_and_port()[1]}")
        yield s3fs.S3FileSystem(use_listings_cache=False)
        server.stop()
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture
def url(s3: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A `checkpoint.path` in a new bucket. The test runs in an empty working folder."""
    monkeypatch.chdir(tmp_path)
    bucket = uuid.uuid4().hex
    s3.mkdir(bucket)
    return f"s3://{bucket}/checkpoints"


def run_and_lose_the_disk(url: str, scenario: Any = SCENARIO, **options: Any) -> str:
    """Run a scenario, delete its folder and database, and return the run's ID."""
    run = fedsim.run(scenario, out="disk/run", checkpoint={"every": 2, "path": url}, **options)
    shutil.rmtree("disk")
    return run.id


def test_a_missing_bucket_is_rejected_before_training_and_not_created(s3: Any, tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"checkpoint\.path: s3://mistyped") as error:
        fedsim.run(SCENARIO, out=tmp_path / "run", checkpoint={"every": 2, "path": "s3://mistyped/checkpoints"})
    assert error.value.exit_code == 2
    with pytest.raises(ScenarioError, match=r"checkpoint\.path: s3://mistyped"):
        fedsim.sweep(
            SCENARIO | {"checkpoint": {"every": 2, "path": "s3://mistyped"}, "sweep": {"seed": [1, 2]}},
            out=tmp_path / "study",
        )
    assert "mistyped" not in s3.ls("")
    assert not (tmp_path / "run").exists()


def test_a_host_checks_its_access_to_the_bucket(url: str) -> None:
    assert call_node_with_remote_checkpoint(None, CHECK_ACCESS, [RemoteCheckpointFolder(url)]) is None
    with pytest.raises(ScenarioError, match=r"checkpoint\.path: s3://mistyped"):
        call_node_with_remote_checkpoint(None, CHECK_ACCESS, [RemoteCheckpointFolder("s3://mistyped")])


def test_a_bucket_that_is_deleted_during_a_run_is_not_created_again(s3: Any, url: str) -> None:
    Path("file").write_text("x")
    s3.rmdir(bucket := url.split("/")[2])
    with pytest.raises(DiskError):
        RemoteCheckpointFolder(url).upload_file(Path("file"), "file")
    assert bucket not in s3.ls("")


@pytest.mark.parametrize("strategy", ["fedstale", pytest.param("gossip", marks=pytest.mark.full)])
def test_a_run_resumes_from_the_bucket_alone(strategy: str, url: str) -> None:
    scenario = SCENARIO | {"strategy": {"name": strategy}}
    run = run_and_lose_the_disk(url, scenario)
    assert main(["resume", f"{url}/{run}", "--rounds", "8", "-q"]) == 0
    folder = Path("runs", run)
    whole = fedsim.run(scenario, out="whole", rounds=8)
    assert read_summary(folder)["params_sha256"] == whole.summary["params_sha256"]
    assert [row["cohort_size"] for row in read_rows(folder / "rounds.csv")] == [
        row["cohort_size"] for row in read_rows(whole.folder / "rounds.csv")
    ]
    assert set(fedsim.load("runs/fedsim.db")["round"]) >= set(range(1, 9))
    assert verify(folder, 2).differences == ()
    assert main(["resume", url, "-q"]) == 0, "the same command can be repeated"


@pytest.mark.parametrize("absolute", [False, pytest.param(True, marks=pytest.mark.full)])
def test_resume_restores_data_files_and_plugins_from_the_bucket(absolute: bool, url: str, tmp_path: Path) -> None:
    project = tmp_path / "disk" / "project"
    project.mkdir(parents=True)
    x = np.random.default_rng(1).normal(size=(80, 3)).astype(np.float32)
    np.savez(project.parent / "data.npz", x=x, y=(x[:, 0] > 0).astype(np.int64))
    (project / "rule.py").write_text(RULE)
    (project / "bucket_helper.py").write_text("NOTE = 'imported'\n")
    base = str(project) if absolute else "."
    own = {
        "data": {"dataset": "npz", "path": f"{base}/../data.npz", "clients": 4},
        "model": {"name": "linear"},
        "strategy": {"name": f"{base}/rule.py:Mine"},
    }
    (project / "s.yaml").write_text(json.dumps(SCENARIO | own))
    whole = fedsim.run(project / "s.yaml", out="whole", rounds=8)
    run_and_lose_the_disk(url, project / "s.yaml")
    fedsim.resume(url, rounds=6, out="again")
    assert fedsim.resume("again", rounds=8).summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.parametrize("absolute", [False, pytest.param(True, marks=pytest.mark.full)])
def test_resume_from_bucket_reads_the_image_folder_in_place(absolute: bool, url: str) -> None:
    for number, pixels in enumerate(np.random.default_rng(1).integers(0, 256, (20, 4, 4, 3), np.uint8)):
        Path(f"photos/{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(f"photos/{number % 2}/{number}.png")
    Path("disk").mkdir()
    Path("disk/net.py").write_text(NET)
    path = os.path.abspath("photos") if absolute else "../photos"
    own = {
        "data": {"dataset": "image_folder", "path": path, "size": 4, "clients": 2},
        "model": {"name": "./net.py:net"},
    }
    Path("disk/s.yaml").write_text(json.dumps(SCENARIO | own))
    whole = fedsim.run("disk/s.yaml", out="whole", rounds=3)
    run_and_lose_the_disk(url, "disk/s.yaml", rounds=2)
    assert fedsim.resume(url, rounds=3, out="again").summary["params_sha256"] == whole.summary["params_sha256"]


def test_resume_skips_a_damaged_archive_in_copied_checkpoints(s3: Any, url: str) -> None:
    run = run_and_lose_the_disk(url)
    s3.mv(url, f"{url}-copy", recursive=True)
    s3.pipe_file(f"{url}-copy/{run}/round-00000004/run.zip", b"damaged")
    resumed = fedsim.resume(f"{url}-copy", out="again")
    assert resumed.summary["params_sha256"] == fedsim.run(SCENARIO, out="whole").summary["params_sha256"]
    assert s3.find(url) == []


def test_resume_rejects_ambiguous_url_and_nonempty_folder(url: str) -> None:
    with pytest.raises(NoCheckpointError) as empty:
        fedsim.resume(url)
    assert empty.value.exit_code == 7
    first, second = run_and_lose_the_disk(url), run_and_lose_the_disk(url, seed=2)
    with pytest.raises(ScenarioError) as several:
        fedsim.resume(url)
    assert {f"{url}/{first}", f"{url}/{second}"} <= set(str(several.value).split())
    Path("used").mkdir()
    Path("used/notes.txt").write_text("mine")
    assert main(["resume", f"{url}/{first}", "--out", "used"]) == 2
    assert main(["resume", "used", "--out", "other"]) == 2
    assert os.listdir("used") == ["notes.txt"]


@pytest.mark.ray
@pytest.mark.full
def test_hosts_on_ray_write_to_the_bucket_and_read_from_it(url: str) -> None:
    run_and_lose_the_disk(url, engine={"kind": "ray", "nodes": 2, "hosts": 2})
    resumed = fedsim.resume(url, rounds=8)
    assert resumed.summary["params_sha256"] == fedsim.run(SCENARIO, out="whole", rounds=8).summary["params_sha256"]


@pytest.mark.ray
@pytest.mark.full
def test_a_host_that_cannot_use_the_url_stops_the_run_before_training(
    cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fsspec.implementations.memory import MemoryFileSystem
    from fsspec.registry import _registry, known_implementations

    class DriverOnly(MemoryFileSystem):  # type: ignore[misc]
        protocol = "driveronly"

        @classmethod
        def _strip_protocol(cls, path: str) -> str:
            return "/" + path.removeprefix("driveronly://").strip("/")

    monkeypatch.setitem(_registry, "driveronly", DriverOnly)
    monkeypatch.setitem(known_implementations, "driveronly", {})
    engine = {"kind": "ray", "address": cluster, "hosts": 1}
    with pytest.raises(ScenarioError, match=r"checkpoint\.path: driveronly://"):
        fedsim.run(SCENARIO, out=tmp_path / "run", engine=engine, checkpoint={"every": 2, "path": "driveronly://a"})
    assert read_summary(tmp_path / "run")["rounds"] == 0
