"""The Weights & Biases and MLflow sinks, offline, read back with those libraries."""

import json
import os
import shutil
import struct
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from fedsim import run as run_scenario
from fedsim.core import FedsimError, ScenarioError
from fedsim.metrics import Evaluated, RunEnded
from fedsim.metrics.sinks import mlflow, wandb
from tests.commands import fedsim
from tests.metrics.conftest import done, started

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # the packages' own warnings
EVENTS = [
    started("abc123", name="toy", strategy="fedavg", seed=3),
    done(1, run="abc123", train_loss=0.5),
    Evaluated(run="abc123", round=1, values={"probe_variance.fedvarp": 0.25}),
    done(2, run="abc123", train_loss=0.125),
    RunEnded(run="abc123", status="completed"),
]
SCENARIO = {
    "name": "tracked",
    "rounds": 30,
    "data": {"dataset": "quadratic", "centers": [[0.0], [1.0]]},
    "model": {"name": "point", "init": [5.0]},
    "client": {"lr": 0.1, "local_steps": 5},
    "engine": {"kind": "serial"},
}


@pytest.fixture(autouse=True)
def _offline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn off both packages' telemetry and error reports."""
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in mlflow._ClientSettings.VARIABLES:
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="module")
def empty_mlflow_database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A database with MLflow's tables, which take seconds to create."""
    folder = tmp_path_factory.mktemp("mlflow")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
        patch.chdir(folder)  # old versions of MLflow create ./mlruns
        mlflow.Mlflow(tracking=f"sqlite:///{folder}/mlflow.db").open(folder)
    return folder / "mlflow.db"


@pytest.fixture
def tracking_uri(empty_mlflow_database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The tracking URI of an MLflow database without runs."""
    monkeypatch.chdir(tmp_path)
    return f"sqlite:///{shutil.copy(empty_mlflow_database, tmp_path)}"


@pytest.fixture
def closed_port(closed_address: str) -> str:
    return f"http://{closed_address}"


def mlflow_runs(tracking_uri: str) -> list[Any]:
    from mlflow import MlflowClient

    client = MlflowClient(tracking_uri)
    return list(client.search_runs([client.get_experiment_by_name("fedsim").experiment_id]))


def test_mlflow_has_name_parameters_and_steps(tracking_uri: str, tmp_path: Path) -> None:
    from mlflow import MlflowClient

    for events in (
        EVENTS[:3],
        [started("abc123", rounds=9), *EVENTS[3:]],
    ):  # resumed with more rounds
        sink = mlflow.Mlflow(tracking=tracking_uri).open(tmp_path)
        sink.write(events)
        sink.close()
    client = MlflowClient(tracking_uri)
    (run,) = client.search_runs([client.get_experiment_by_name("fedsim").experiment_id])
    assert (run.info.run_name, run.info.status, run.data.params["seed"]) == ("toy", "FINISHED", "3")
    steps = [(one.step, one.value) for one in client.get_metric_history(run.info.run_id, "train_loss")]
    assert steps == [(1, 0.5), (2, 0.125)]
    assert run.data.metrics["probe_variance/fedvarp"] == 0.25


def records(path: Path) -> list[Any]:
    """Read wandb's file: 7 bytes, then blocks of 32 KiB with parts of records (checksum 4, size 2, kind 1, content)."""
    from wandb.proto.wandb_internal_pb2 import Record

    content, position, whole, found = path.read_bytes(), 7, b"", []
    while position + 7 <= len(content):
        if 32768 - position % 32768 < 7:  # too little for a part: filled up
            position += 32768 - position % 32768
            continue
        size, kind = struct.unpack_from("<HB", content, position + 4)
        if position + 7 + size > len(content):  # wandb is still writing this part
            break
        whole += content[position + 7 : position + 7 + size]
        position += 7 + size
        if kind in (1, 4):  # whole, or its last part
            found.append(Record.FromString(whole))
            whole = b""
    return found


def finished_wandb_run(folder: Path) -> list[Any]:
    (file,) = folder.glob("wandb/offline-run-*/*.wandb")
    while not any(one.HasField("exit") for one in records(file)):  # a separate process of wandb writes the file
        time.sleep(0.1)
    return records(file)


def wandb_exit_code(found: list[Any]) -> int:
    return int(next(one.exit.exit_code for one in found if one.HasField("exit")))


@pytest.mark.full
def test_wandb_offline_keeps_every_round(tmp_path: Path) -> None:
    sink = wandb.Wandb(mode="offline").open(tmp_path)
    sink.write(EVENTS)
    sink.close()
    found = finished_wandb_run(tmp_path)
    assert wandb_exit_code(found) == 0
    about = next(one.run for one in found if one.HasField("run"))
    assert (about.run_id, about.display_name, about.project) == ("abc123", "toy", "fedsim")
    rows = [one.history.item for one in found if one.HasField("history")]
    values = [{item.key or "/".join(item.nested_key): item.value_json for item in row} for row in rows]
    assert [(row["round"], row["train_loss"]) for row in values if "train_loss" in row] == [
        ("1", "0.5"),
        ("2", "0.125"),
    ]


@pytest.mark.parametrize("module", [wandb, mlflow])
def test_without_its_package_a_sink_is_rejected(
    module: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "find_spec", lambda name: None)
    config = wandb.Wandb() if module is wandb else mlflow.Mlflow()
    with pytest.raises(ScenarioError, match="pip install"):
        config.open(tmp_path)


def test_a_diverged_run_is_failed_in_both_trackers_and_has_its_settings(tracking_uri: str, tmp_path: Path) -> None:
    sinks = [{"kind": "wandb", "mode": "offline"}, {"kind": "mlflow", "tracking": tracking_uri}]
    with pytest.raises(FedsimError):
        run_scenario(SCENARIO | {"client": {"lr": 1e6, "local_steps": 5}, "metrics": {"sinks": sinks}}, out="run")
    status = json.loads((tmp_path / "run" / "summary.json").read_text())["status"]

    (run,) = mlflow_runs(tracking_uri)
    assert (run.info.status, run.data.tags["fedsim.status"]) == ("FAILED", status)
    assert {"client.lr": "1000000.0", "model.init": "[5.0]", "strategy": "fedavg"}.items() <= run.data.params.items()

    found = finished_wandb_run(tmp_path / "run")
    assert wandb_exit_code(found) == 1
    about = next(one.run for one in found if one.HasField("run"))
    config = {item.key: json.loads(item.value_json) for item in about.config.update}
    assert {"client/lr": 1e6, "client/local_steps": 5, "strategy": "fedavg"}.items() <= config.items()
    assert not any("." in key for key in config)


@pytest.mark.parametrize(
    ("status", "expected"),
    [("stopped", "FINISHED"), ("diverged", "FAILED"), ("failed", "FAILED"), ("interrupted", "KILLED")],
)
def test_mlflow_shows_how_a_run_ended(status: str, expected: str, tracking_uri: str, tmp_path: Path) -> None:
    sink = mlflow.Mlflow(tracking=tracking_uri).open(tmp_path)
    sink.write([started(), RunEnded(run="a", status=status)])
    sink.close()
    assert [run.info.status for run in mlflow_runs(tracking_uri)] == [expected]


def test_passwords_do_not_reach_the_trackers(tracking_uri: str, tmp_path: Path) -> None:
    for config in (mlflow.Mlflow(tracking=tracking_uri), wandb.Wandb(mode="offline")):
        sink = config.open(tmp_path)
        sink.write([started(scenario="metrics: {store: 'postgresql://me:hunter2@db/lab'}")])
        sink.close()
    assert mlflow_runs(tracking_uri)[0].data.params["metrics.store"] == "postgresql://me:***@db/lab"
    sent = str(finished_wandb_run(tmp_path))
    assert "@db/lab" in sent
    assert "hunter2" not in sent


def test_name_rejected_by_mlflow_skips_only_that_metric(
    tracking_uri: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    values = {"train_loss": 1.0, "client.acc@1": 0.5, "client.acc#1": 0.25, "client./absolute": 2.0}
    sink = mlflow.Mlflow(tracking=tracking_uri).open(tmp_path)
    sink.write([started(), done(1, **values)])
    sink.write([done(2, **values | {"train_loss": 0.75}), RunEnded(run="a", status="completed")])
    sink.close()
    (run,) = mlflow_runs(tracking_uri)
    assert run.info.status == "FINISHED"
    assert run.data.metrics == {"train_loss": 0.75, "client/acc_1": 0.5, "client/acc_1_": 0.25}
    assert sum("client//absolute" in message for message in caplog.messages) == 1


def test_values_wait_while_mlflow_is_unavailable(tracking_uri: str, tmp_path: Path) -> None:
    from mlflow import MlflowClient

    sink = mlflow.Mlflow(tracking=tracking_uri).open(tmp_path)
    sink.write([started(), done(1)])
    client, run_id = MlflowClient(tracking_uri), mlflow_runs(tracking_uri)[0].info.run_id
    client.delete_run(run_id)  # MLflow now rejects every value
    sink.write([done(2)])
    client.restore_run(run_id)
    sink.write([done(3)])
    sink.close()
    assert sorted(one.step for one in client.get_metric_history(run_id, "train_loss")) == [1, 2, 3]


def test_an_outage_of_the_server_is_reported_at_once_and_loses_no_value(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    answers = {
        "get-by-name": {"experiment": {"experiment_id": "1", "name": "fedsim", "lifecycle_stage": "active"}},
        "runs/create": {"run": {"info": {"run_id": "a" * 32, "experiment_id": "1"}, "data": {}}},
    }
    is_back = threading.Event()
    steps = []

    class Server(BaseHTTPRequestHandler):
        def do_POST(self):
            sent = json.loads(self.rfile.read(int(self.headers.get("Content-Length") or 0)) or "{}")
            is_down = "log-batch" in self.path and not is_back.is_set()
            if not is_down:
                steps.extend(int(one["step"]) for one in sent.get("metrics", ()) if one["key"] == "train_loss")
            self.send_response(503 if is_down else 200)
            self.end_headers()
            self.wfile.write(json.dumps(next((answers[part] for part in answers if part in self.path), {})).encode())

        do_GET = do_HEAD = do_POST  # noqa: N815

    with ThreadingHTTPServer(("127.0.0.1", 0), Server) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        sink = mlflow.Mlflow(tracking=f"http://127.0.0.1:{server.server_port}").open(tmp_path)
        began = time.monotonic()
        sink.write(EVENTS)
        assert time.monotonic() - began < 30
        assert "MLflow is unavailable" in caplog.text
        threading.Timer(0.3, is_back.set).start()
        sink.close()
        server.shutdown()
    assert steps == [1, 2]


@pytest.mark.full  # It repeats a race between processes, each of which spends seconds on importing MLflow.
@pytest.mark.parametrize("repeat", range(3))
def test_parallel_study_logs_all_runs_to_a_new_mlflow_database(repeat: int, tmp_path: Path) -> None:
    metrics = {"sinks": [{"kind": "mlflow", "tracking": "sqlite:///mlflow.db"}]}
    (tmp_path / "s.yaml").write_text(json.dumps(SCENARIO | {"rounds": 3, "metrics": metrics}))
    options = ["--strategies", "fedavg,fedstale:beta=0.5", "--seeds", "2", "--parallel", "2"]
    ended = fedsim("compare", "s.yaml", *options, cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    runs = mlflow_runs(f"sqlite:///{tmp_path}/mlflow.db")
    assert [run.info.status for run in runs] == ["FINISHED"] * 4
    assert all("train_loss" in run.data.metrics for run in runs)


@pytest.mark.parametrize("problem", ["unreachable", "damaged", "deleted"])
def test_an_unusable_mlflow_stops_a_new_run_before_training(
    problem: str, tracking_uri: str, closed_port: str, tmp_path: Path
) -> None:
    from mlflow import MlflowClient

    if problem == "damaged":
        (tmp_path / "mlflow.db").write_text("not a database, " * 100)
    elif problem == "deleted":
        MlflowClient(tracking_uri).delete_experiment(
            MlflowClient(tracking_uri).get_experiment_by_name("fedsim").experiment_id
        )
    sink = {"kind": "mlflow", "tracking": closed_port if problem == "unreachable" else tracking_uri}
    with pytest.raises(ScenarioError, match=r"^metrics\.sinks: [^\n]*$"):
        run_scenario(SCENARIO | {"metrics": {"sinks": [sink]}}, out="run")
    assert not (tmp_path / "run" / "rounds.csv").exists()


def test_an_unreachable_tracker_does_not_stop_a_resumed_run(
    closed_port: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "rounds.csv").touch()
    sink = mlflow.Mlflow(tracking=closed_port).open(tmp_path)
    assert closed_port in caplog.text
    sink.write(EVENTS)


@pytest.mark.parametrize(
    ("key", "named"), [("", "WANDB_API_KEY"), ("0" * 40, "127.0.0.1")], ids=["no key", "no server"]
)
@pytest.mark.full
def test_wandb_online_stops_before_training_if_it_cannot_work(
    key: str, named: str, closed_port: str, tmp_path: Path
) -> None:
    (tmp_path / "s.yaml").write_text(json.dumps(SCENARIO | {"metrics": {"sinks": ["wandb"]}}))
    environment = {"HOME": str(tmp_path), "NETRC": "", "WANDB_MODE": "online", "WANDB_BASE_URL": closed_port}
    ended = fedsim("run", "s.yaml", "--out", "run", cwd=tmp_path, env=environment | {"WANDB_API_KEY": key})
    assert ended.returncode == 2
    (line,) = ended.stderr.splitlines()
    assert line.startswith("metrics.sinks: ")
    assert named in line
    assert not (tmp_path / "run" / "rounds.csv").exists()


def test_mlflow_has_short_timeouts_only_while_the_sink_calls_it(tracking_uri: str, tmp_path: Path) -> None:
    before = dict(os.environ)
    seen = []
    sink = mlflow.MlflowSink("fedsim", tracking_uri)
    sink._try_to(lambda: seen.append(os.environ["MLFLOW_HTTP_REQUEST_TIMEOUT"]))
    sink.write(EVENTS)
    sink.close()
    assert seen == ["20"]
    assert {name for name in os.environ if name.startswith("MLFLOW_") and name not in before} == set()
