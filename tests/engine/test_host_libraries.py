"""All hosts of a run train with the same version of the native library, or none does."""

import ctypes
import json
import os
from uuid import uuid4

import pytest
from flwr.app import Context, RecordDict
from flwr.supercore.task_identity import TaskIdentity

import fedsim
from fedsim.backends.flower.client_app import NodeClientApp
from fedsim.backends.host import Host
from fedsim.backends.host_checks import HardwareCheck, NativeLibraryError, describe_hardware, has_portable_build
from fedsim.backends.host_worker import Worker
from fedsim.backends.processes.grid import ProcessGrid
from fedsim.clients.kernels.native import build, library
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.open_backend import open_training_backend
from fedsim.engine.run.run import execute_run
from fedsim.metrics import Notice
from fedsim.metrics.sinks.base import Sink
from fedsim.scenario import from_dict
from fedsim.study.inspection.verify import verify

pytestmark = pytest.mark.slow


def build_scenario(kernel="auto", engine=None, rounds=2, **client):
    return from_dict(
        {
            "name": "hosts",
            "rounds": rounds,
            "data": {"dataset": "digits", "clients": 2},
            "model": {"name": "mlp_dropout", "hidden": [24]},
            "client": {"local_steps": 2, "kernel": kernel, **client},
            "checkpoint": {"every": 1},
            "engine": {"kind": "serial", "nodes": 2, **(engine or {})},
        }
    )


class KernelNotices(Sink):
    def __init__(self):
        self.texts = []

    def write(self, events):
        self.texts += [event.text for event in events if isinstance(event, Notice) and event.kind == "kernel"]


def run(folder, scenario, **options):
    notices = KernelNotices()
    return execute_run(scenario, out=folder, sinks=[notices], **options).summary, notices.texts


def result(summary):
    return summary["params_sha256"], summary["final"]["test_loss"]


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    cases = ("native", 2), ("torch", 2), ("torch", 3)
    found = {
        (kernel, rounds): result(run(tmp_path_factory.mktemp(kernel) / "run", build_scenario(kernel, rounds=rounds))[0])
        for kernel, rounds in cases
    }
    assert found["native", 2] != found["torch", 2]
    return found


def test_a_run_without_the_library_says_so_once_and_resumes_without_it(tmp_path, monkeypatch, expected):
    with monkeypatch.context() as patch:
        patch.setenv("FEDSIM_NATIVE", "0")
        summary, (notice,) = run(tmp_path / "run", build_scenario())
    assert "FEDSIM_NATIVE" in notice
    assert "native_kernel" not in summary["versions"]
    assert result(fedsim.resume(tmp_path / "run", rounds=3).summary) == expected["torch", 3]


@pytest.mark.parametrize("is_missing", [True, False])
def test_a_native_run_needs_its_version_to_resume_or_verify(is_missing, tmp_path, monkeypatch):
    folder = tmp_path / "run"
    summary, notices = run(folder, build_scenario())
    assert (summary["versions"]["native_kernel"], notices) == (library.VERSION, [])
    if is_missing:
        monkeypatch.setenv("FEDSIM_NATIVE", "0")
    else:
        monkeypatch.setattr(library, "VERSION", "another")
    for command in (lambda: fedsim.resume(folder, rounds=3), lambda: verify(folder)):
        with pytest.raises(NativeLibraryError, match=r"client\.kernel") as raised:
            command()
        assert raised.value.exit_code == 2
    assert fedsim.resume(folder).summary["params_sha256"] == summary["params_sha256"]


def test_a_host_needs_the_sources_of_the_driver(monkeypatch):
    experiment = build_experiment(build_scenario())
    plan = experiment.build_host_plan()
    monkeypatch.setattr("fedsim.backends.host_checks._hash_sources", lambda: "edited")
    with pytest.raises(NativeLibraryError, match="edited"):
        Host(plan, experiment.data, [0])


@pytest.fixture
def missing(two_hosts, tmp_path, monkeypatch):
    """While this file exists, the host of node 1 starts without the library."""
    marker = tmp_path / "missing"

    def create_host(plan, data, nodes):
        os.environ["FEDSIM_NATIVE"] = "0" if 1 in nodes and marker.exists() else "1"
        return Host(plan, data, nodes)

    members = {"host_type": staticmethod(create_host)}
    if two_hosts["kind"] == "ray":
        from fedsim.backends.ray.grid import HostActor, RayGrid

        monkeypatch.setattr(RayGrid, "actor_type", type("Actor", (HostActor,), members))
    else:
        monkeypatch.setattr(ProcessGrid, "worker_type", type("Process", (Worker,), members))
    return marker


def test_one_host_without_the_library_moves_a_new_run_to_pytorch(two_hosts, missing, tmp_path, expected):
    missing.touch()
    summary, notices = run(tmp_path / "run", build_scenario(engine=two_hosts))
    assert (result(summary), len(notices)) == (expected["torch", 2], 1)
    assert json.loads((tmp_path / "run/.run.json").read_text())["native_library"] is None
    assert verify(tmp_path / "run").differences == ()
    assert two_hosts["kind"] != "ray" or len(summary["engine"]["hardware"]) == 1


def test_a_replaced_host_does_not_fall_back(two_hosts, missing, tmp_path):
    with open_training_backend(build_experiment(build_scenario(engine=two_hosts)), tmp_path) as grid:
        missing.touch()
        with pytest.raises(NativeLibraryError):
            grid.hosts.replace(next(host for host, nodes in enumerate(grid.nodes_by_host) if 1 in nodes))


class SuperNodes:
    """SuperNodes in this process that build their own hosts, each with its value of FEDSIM_NATIVE."""

    def __init__(self, scenario, switches):
        self.switches, self.replies = switches, {}
        self.states = [RecordDict(), RecordDict()]
        self.app = NodeClientApp(lambda _: self.build_host(build_experiment(scenario)))

    def build_host(self, experiment):
        return Host(experiment.build_host_plan(), experiment.data, range(2))

    def get_node_ids(self):
        return [10, 11]

    def push_messages(self, messages):
        keys = [uuid4().hex for _ in messages]
        for key, message in zip(keys, messages, strict=True):
            part = message.metadata.dst_node_id - 10
            context = Context(1, part, {"partition-id": part, "num-partitions": 2}, self.states[part], {})
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("FEDSIM_NATIVE", self.switches[part])
                self.replies[key] = self.app(message, context)
            self.replies[key].metadata.__dict__["_reply_to_message_id"] = key
        return keys

    def pull_messages(self, ids):
        return [self.replies.pop(key) for key in ids]


@pytest.mark.parametrize(
    ("kernel", "switches", "used"),
    [("auto", "111", "native"), ("auto", "101", "torch"), ("auto", "110", "torch"), ("native", "101", None)],
    ids=["everywhere", "not on a node", "not on the server", "required"],
)
def test_supernodes_agree_with_the_server(kernel, switches, used, tmp_path, monkeypatch, expected):
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)
    monkeypatch.setenv("FEDSIM_NATIVE", switches[2])
    scenario = build_scenario(kernel, {"kind": "flower"})
    link = SuperNodes(scenario, switches)
    if used is None:
        with pytest.raises(NativeLibraryError, match="partition-id 1"):
            run(tmp_path / "run", scenario, flower=link)
        return
    summary, notices = run(tmp_path / "run", scenario, flower=link)
    assert (result(summary), len(notices)) == (expected[used, 2], used == "torch")
    assert len(summary["engine"]["hardware"]) == 1


@pytest.mark.parametrize(
    ("client", "gpu", "differs", "warnings"),
    [
        ({}, {}, "processor", 0),
        ({}, {}, "architecture", 1),
        ({"kernel": "torch"}, {}, "processor", 1),
        ({"optimizer": "adam"}, {}, "processor", 1),
        ({"sam_rho": 0.1}, {}, "processor", 1),
        ({"kernel": "torch"}, {"gpu": "a"}, "processor", 0),
        ({}, {"gpu": "a"}, "gpu", 1),
    ],
)
def test_other_hardware_is_reported_once_if_it_matters(client, gpu, differs, warnings):
    texts, first = [], {"architecture": "a", "processor": "a", **gpu}
    plan = build_experiment(build_scenario(**client)).build_host_plan()
    check = HardwareCheck(lambda text, kind: texts.append(text), plan.is_portable)
    for hardware in (first, first | {differs: "b"}) * 2:
        check.add("host", hardware)
    assert (len(texts), len(check.kinds)) == (warnings, 2)
    assert all(("DP-SGD" in text) == bool(gpu) for text in texts)


def test_portable_build_serves_stored_and_native_runs_but_not_a_new_auto_run(tmp_path, monkeypatch, expected):
    assert not has_portable_build()
    run(tmp_path / "stored", build_scenario(rounds=1))
    monkeypatch.setattr(library.load_library(), "fedsim_is_portable", lambda: 1)
    assert result(fedsim.resume(tmp_path / "stored", rounds=2).summary) == expected["native", 2]
    assert result(run(tmp_path / "native", build_scenario("native"))[0]) == expected["native", 2]
    assert result(run(tmp_path / "auto", build_scenario())[0]) == expected["torch", 2]
    assert result(fedsim.resume(tmp_path / "auto", rounds=3).summary) == expected["torch", 3]

    texts = []
    check = HardwareCheck(lambda text, kind: texts.append(text), True)
    for host in ("first", "second"):
        check.add(host, describe_hardware("cpu"))
    assert ["portable" in text for text in texts] == [True]


@pytest.mark.full
def test_portable_build_says_that_it_is_one(tmp_path):
    assert ctypes.CDLL(str(build.build_library(tmp_path, portable=True))).fedsim_is_portable() == 1


@pytest.mark.parametrize(("is_portable", "warnings"), [(False, 1), (True, 0)])
def test_processors_of_one_name_are_told_apart_by_their_vectors(is_portable, warnings, monkeypatch):
    texts = []
    check = HardwareCheck(lambda text, kind: texts.append(text), is_portable)
    for vectors in ("AVX2", "AVX512"):
        monkeypatch.setattr("torch.backends.cpu.get_cpu_capability", lambda vectors=vectors: vectors)
        check.add("host", describe_hardware("cpu"))
    assert ["AVX2" in text and "AVX512" in text for text in texts] == [True] * warnings
