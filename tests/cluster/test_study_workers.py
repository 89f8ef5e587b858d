"""Studies on the shared cluster: their workers need only fedsim, fill the GPUs, and may be preempted."""

import gzip
import json
import logging
import os
import re
import socket
import sqlite3
import threading
from contextlib import closing
from logging.handlers import BufferingHandler
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import fedsim
from fedsim.core.errors import DiskError
from fedsim.run_folder.checksums import find_damaged_files
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import RayEngine
from fedsim.study.execution.cluster import dispatch, pool
from fedsim.study.inspection.verify import verify
from fedsim.study.sweep import sweep
from tests.cluster.lab import wait_until
from tests.conftest import quick_studies

pytestmark = [pytest.mark.cluster, pytest.mark.ray, pytest.mark.slow, pytest.mark.needs("g++")]

RULE = '''
"""FedStale that marks its process, waits for `company` processes, and is slow while the file `slow` exists."""
import logging, os, time
from dataclasses import dataclass
from pathlib import Path
from fedsim.strategies.fedstale import FedStale

@dataclass(frozen=True, kw_only=True)
class Watched(FedStale):
    marks: str = ""
    company: int = 1

    def step(self, *arguments):
        import ray
        if ray.is_initialized():
            name = f"{ray.util.get_node_ip_address()} {os.environ.get('CUDA_VISIBLE_DEVICES')} {os.getpid()}.process"
            Path(self.marks, name).touch()
            logging.getLogger("fedsim").warning("from a worker")
            deadline = time.monotonic() + 240
            while len(list(Path(self.marks).glob("*.process"))) < self.company:
                assert time.monotonic() < deadline, "the runs do not train at the same time"
                time.sleep(0.05)
            time.sleep(0.2 * Path(self.marks, "slow").exists())
        return super().step(*arguments)
'''
SINK = """
import os
os.environ["DRIVER_TOKEN"]  # No worker can import this file.

class Mine:
    def __init__(self, run_folder):
        self.path = run_folder / "mine.txt"

    def write(self, events):
        with open(self.path, "a") as file:
            file.writelines(f"{type(event).__name__} {getattr(event, 'round', '')}\\n" for event in events)
"""
ROUNDS = 40


def enter_project(lab, marks, company):
    """Work in a folder that no worker sees. Return a scenario, and the list that receives fedsim's warnings."""
    (lab.private / marks.name).mkdir()
    os.chdir(lab.private / marks.name)
    Path("rule.py").write_text(RULE)
    warnings = BufferingHandler(1000)
    logging.getLogger("fedsim").addHandler(warnings)
    scenario = {
        "name": "remote",
        "rounds": 2,
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "batch_size": 8, "lr": 0.1, "kernel": "torch"},
        "participation": {"kind": "bernoulli", "probabilities": 0.7},
        "strategy": {"name": "rule.py:Watched", "marks": str(marks), "company": company},
        "engine": {"kind": "ray", "address": lab.address, "hosts": "auto"},
    }
    return scenario, warnings.buffer


def download_stand_in(folder):
    folder.mkdir(parents=True)
    for part in ("train", "t10k"):
        for name, shape, top in (("images-idx3", (80, 28, 28), 256), ("labels-idx1", (80,), 10)):
            header = np.array([0x800 + len(shape), *shape], ">u4").tobytes()
            values = np.random.default_rng(0).integers(top, size=shape, dtype=np.uint8)
            (folder / f"{part}-{name}-ubyte.gz").write_bytes(gzip.compress(header + values.tobytes()))


def start_service(token):
    import uvicorn

    from fedsim.service.app import AccessRules, create_app
    from fedsim.store.database import Store

    listener = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(create_app(Store("service.db"), AccessRules(token=token)), log_config=None))
    threading.Thread(target=server.run, args=([listener],), daemon=True).start()
    wait_until(lambda: server.started)
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def query(file, sql):
    with closing(sqlite3.connect(file)) as database:
        return database.execute(sql).fetchall()


def read_bits(folder):
    return sorted(read_summary(path.parent)["params_sha256"] for path in Path(folder).glob("*/summary.json"))


def run_disturbed_study(lab, spare, marks, is_announced):
    """Train one run on `one` and one on `spare`, which is preempted or killed when both have sent a checkpoint."""
    scenario, warnings = enter_project(lab, marks, company=2)
    os.environ.update(FEDSIM_DATA="downloads", DRIVER_TOKEN="0123456789abcdef" * 2, MLFLOW_DISABLE_TELEMETRY="true")
    download_stand_in(Path("downloads/fashion-mnist"))
    Path("sink.py").write_text(SINK)
    scenario |= {"data": {"dataset": "fashion-mnist", "clients": 4}, "rounds": ROUNDS}
    for seed in (1, 2):
        fedsim.run(scenario | {"engine": {"kind": "serial"}}, seed=seed, out=f"here/study/{seed}")
    scenario["sweep"] = {"seed": [1, 2]}
    scenario["engine"]["resources"] = {"one": 100}
    scenario["checkpoint"] = {"every": 2, "path": "saved"}
    scenario["metrics"] = {
        "service": start_service(os.environ["DRIVER_TOKEN"]),
        "token_env": "DRIVER_TOKEN",
        "sinks": [{"kind": "mlflow", "tracking": "sqlite:///mlflow.db"}, {"kind": "sink.py:Mine"}],
    }
    pool.REPORT_EVERY_S = 0.0
    dispatch.MAX_RUN_ATTEMPTS = 1 if is_announced else 2
    messages = []

    def disturb():
        wait_until(
            lambda: len({path.parent for path in Path("saved").glob("*/round-*") if int(path.name[6:]) >= 4}) == 2
        )
        lab.drain(spare) if is_announced else spare.kill()
        wait_until(lambda: any("a run" in text for text in messages))
        (marks / "slow").unlink()

    (marks / "slow").touch()
    threading.Thread(target=disturb, daemon=True).start()
    outcomes = [point.outcome for point in sweep(scenario, out="study", on_progress=messages.append).points]
    errors = [outcome.error for outcome in outcomes]
    assert errors == ["", ""], (errors, messages, [record.getMessage() for record in warnings])
    return SimpleNamespace(
        project=Path.cwd(),
        folders=[outcome.folder.absolute() for outcome in outcomes],
        warnings=[record.getMessage() for record in warnings],
        spare=spare.address,
        is_announced=is_announced,
        are_reused=[point.outcome.was_reused for point in sweep(scenario, out="study").points],
    )


@pytest.fixture(scope="module", params=["preempted", pytest.param("killed", marks=pytest.mark.full)])
def study(request, running_lab, tmp_path_factory):
    marks = tmp_path_factory.mktemp(request.param)
    (marks / "cpuinfo").write_text("model name\t: Other Processor\n" + Path("/proc/cpuinfo").read_text())
    spare = running_lab.add_spare()
    try:
        running_lab.join(spare, resources={"one": 100}, setup=f"mount --bind {marks}/cpuinfo /proc/cpuinfo")
        return running_lab.call(run_disturbed_study, running_lab, spare, marks, request.param == "preempted")
    finally:
        running_lab.remove_spares()


def test_workers_train_on_the_download_of_the_driver(study):
    assert [read_summary(folder)["engine"]["kind"] for folder in study.folders] == ["serial"] * 2
    assert read_bits(study.project / "study") == read_bits(study.project / "here/study")


def test_run_of_a_lost_machine_continues_and_a_preemption_costs_no_attempt(study):
    events = "".join((folder / "mine.txt").read_text() for folder in study.folders)
    (resumed_after,) = map(int, re.findall(r"RolledBack (\d+)", events))
    assert 4 <= resumed_after < ROUNDS


def test_service_and_database_get_each_run_once_from_the_driver(study):
    for file in ("service.db", "fedsim.db"):
        rows = query(study.project / file, "select status, scenario from runs")
        assert [(status, "DRIVER_TOKEN" in text) for status, text in rows] == [("completed", True)] * 2


def test_trackers_are_opened_on_the_driver(study):
    database = study.project / "mlflow.db"
    assert query(database, "select status from runs") == [("FINISHED",)] * 2
    assert len(query(database, "select distinct run_uuid, step from metrics where key = 'cohort_size'")) == 2 * ROUNDS
    for folder in study.folders:
        rounds = list(map(int, re.findall(r"RoundDone (\d+)", (folder / "mine.txt").read_text())))
        assert (rounds if study.is_announced else sorted(set(rounds))) == list(range(1, ROUNDS + 1))


def test_mixed_processors_get_one_warning(study):
    assert [study.spare in text for text in study.warnings if "Other Processor" in text] == [True], study.warnings


def test_a_warning_of_the_workers_is_shown_once(study):
    assert sum(text.startswith("from a worker") for text in study.warnings) == 1


def test_stored_runs_have_the_settings_and_paths_of_the_driver(study):
    assert study.are_reused == [True, True]
    for folder in study.folders:
        assert find_damaged_files(folder) == []
        assert (folder / "code/sink.py").read_text() == SINK
        recorded = json.loads((folder / ".run.json").read_text())
        assert (recorded["began"][0], recorded["scenario"]["engine"]["kind"]) == (str(study.project), "ray")
        assert len(list((study.project / "saved" / recorded["run"]).iterdir())) == 2
        for name in (".run.json", "scenario.yaml", "summary.json"):
            assert not re.search("fedsim-(share|inputs)", (folder / name).read_text())


def run_tuned_comparison(lab, marks, engine, workers):
    scenario, _ = enter_project(lab, marks, company=workers)
    scenario["engine"] |= engine
    quick_studies.__wrapped__(pytest.MonkeyPatch())
    fedsim.compare(scenario, [scenario["strategy"]], seeds=2, tune={"client.lr": [0.3, 0.1]}, out="study")
    if "gpus_per_host" in engine:
        # This trains on Ray's hosts, as a single run does.
        assert verify(next(Path("study").glob("*/summary.json")).parent).differences == ()
    return [read_summary(path.parent) for path in Path("study").rglob("summary.json")]


@pytest.mark.parametrize(
    ("engine", "workers", "gpus"),
    [
        ({"device": "auto", "resources": {"two": 1}}, 2, 2),
        pytest.param({"gpus_per_host": 0.5, "resources": {"two": 1}}, 2, 1, marks=pytest.mark.full),
    ],
    ids=["whole", "halves"],
)
def test_tuning_and_comparison_fill_the_gpus_with_the_same_workers(engine, workers, gpus, lab, tmp_path):
    summaries = lab.call(run_tuned_comparison, lab, tmp_path, engine, workers)
    assert len(summaries) >= 6
    assert {(one["status"], one["engine"]["device"]) for one in summaries} == {("completed", "cuda")}
    lane_bytes = (8 << 30) * gpus // workers
    assert all(str(lane_bytes) in one["engine"]["training"] for one in summaries)
    places = [tuple(path.name.split()[:2]) for path in tmp_path.glob("*.process") if lab.head.address not in path.name]
    assert (len(places), len(set(places))) == (workers, gpus)


LOADER = """
import numpy as np

def load():
    x = np.load("x.npy")
    return x, np.arange(len(x)) % 2
"""


def run_on_private_data(lab, marks):
    from PIL import Image

    scenario, warnings = enter_project(lab, marks, company=1)
    for number in range(24):
        Path(f"images/{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), (10 * number, 0, 0)).save(f"images/{number % 2}/{number}.png")
    np.save("x.npy", np.eye(24, dtype=np.float32))
    Path("loader.py").write_text(LOADER)
    datasets = [{"dataset": "image_folder", "path": "images", "size": 8}, {"dataset": "loader.py:load"}]
    scenario["engine"] |= {"resources": {"one": 100}, "nodes": 1}
    scenario |= {"sweep": {"data": [data | {"clients": 4} for data in datasets]}}
    outcomes = [point.outcome for point in sweep(scenario, out="study").points]
    assert any("x.npy" in record.getMessage() for record in warnings)
    return [outcome.error or outcome.summary["engine"]["kind"] for outcome in outcomes]


@pytest.mark.full
def test_a_folder_is_sent_and_the_driver_loads_what_no_worker_can(lab, tmp_path):
    assert lab.call(run_on_private_data, lab, tmp_path) == ["serial", "ray"]


def lose_and_refuse_workers(lab):
    with pool.open_pool(RayEngine(address=lab.address), print) as workers:

        def settle(count):
            wait_until(lambda: workers.resize(4) or len(workers.list_idle()) == count)
            return workers.list_idle()

        lost = settle(4)[0]
        workers.remove_lost(lost)
        assert lost.machine.id not in {worker.machine.id for worker in workers.list_idle()}
        settle(4)
        workers.refuse(lost.machine, DiskError("full"))
        remaining = settle(2)
        assert lost.machine.id not in {worker.machine.id for worker in remaining}
        with pytest.raises(DiskError):
            workers.refuse(remaining[0].machine, DiskError("full"))


@pytest.mark.full
def test_runs_avoid_a_machine_that_lost_a_worker_or_cannot_train(lab):
    lab.call(lose_and_refuse_workers, lab)
