"""New runs use MKL's widest branch, and a stored run keeps its own, whatever this process has."""

import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from uuid import uuid4

import pytest
import torch
from flwr.app import Context, RecordDict
from torch import nn

import fedsim
from fedsim.backends.flower.client_app import NodeClientApp
from fedsim.backends.host import Host
from fedsim.backends.host_checks import MklAgreement
from fedsim.cli import main
from fedsim.clients import mkl
from fedsim.core import ScenarioError
from fedsim.core.errors import InputsChangedError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run import mkl_worker
from fedsim.engine.run.run import execute_run
from fedsim.flower_private import TaskIdentity
from fedsim.metrics.registration import SHARED
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.previous_run import read_previous_run
from fedsim.scenario import from_dict
from fedsim.study.execution.copied_runs import _is_same_run
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.inspection.verify import verify
from fedsim.system.signals import Stopped
from tests.fork_servers import call_in_process

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not torch.backends.mkl.is_available(), reason="needs MKL")]

# New processes import this module, so it must not fix their branch.
OTHER = "AVX2" if mkl.needs_other_process("AVX2") else "COMPATIBLE"
needs_other_bits = pytest.mark.skipif(
    mkl.uses_branch(OTHER) or not mkl.has_branch("SSE4_2"), reason="needs two branches of MKL that round differently"
)
SCENARIO = {
    "name": "mkl",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "mlp", "hidden": [67]},
    "client": {"kernel": "torch", "local_steps": 3, "batch_size": 7},
    "engine": {"kind": "serial"},
    "evaluate": {"every": 1},
    "checkpoint": {"every": 1},
}
FROZEN_MODEL = """
import pathlib, torch

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 64).requires_grad_(False), torch.nn.Linear(64, 10))
        torch.nn.init.orthogonal_(self[1].weight, float(pathlib.Path("gain.txt").read_text()))
"""


def call_with(value, function, *arguments, **options):
    """Call a function in a new process whose user has set MKL_CBWR to `value`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MKL_CBWR", value)
        assert call_in_process(_call, function, arguments, options) == 0


def _call(function, arguments, options):
    function(*arguments, **options)
    return 0


def read(folder):
    summary = fedsim.open_run(folder).summary
    return summary["machine"]["mkl_cbwr"], summary["params_sha256"], summary["final"]


def write_runs(folder):
    fedsim.run(SCENARIO, out=folder / "short")
    fedsim.run(SCENARIO, out=folder / "unsaved", checkpoint=None)
    fedsim.run(SCENARIO, out=folder / "long", rounds=4)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    folder = tmp_path_factory.mktemp("other-branch")
    call_with(OTHER, write_runs, folder)
    return folder


@pytest.fixture
def expected(written, tmp_path, monkeypatch):
    """Copy the runs of the other branch into the working folder, and return the result after four rounds."""
    for name in ("short", "unsaved"):
        shutil.copytree(written / name, tmp_path / name)
    monkeypatch.chdir(tmp_path)
    return read(written / "long")


@needs_other_bits
def test_a_new_run_uses_the_widest_branch_and_the_users_value_is_kept(expected):
    branch, digest, _ = read(fedsim.run(SCENARIO, out="new", rounds=4).folder)
    if mkl.get_users_branch() is None and "ATEN_CPU_CAPABILITY" not in os.environ:
        assert branch.startswith(torch.backends.cpu.get_cpu_capability())
    assert expected[0] == OTHER != branch
    # Without this, the tests below would pass on any branch.
    assert expected[1] != digest


def test_only_the_users_value_counts_as_a_choice(monkeypatch):
    code = "import fedsim.clients.mkl as mkl; print(mkl.get_users_branch())"
    for value, shown in (("", "None"), ("AUTO", "AUTO"), ("AVX2", "AVX2")):
        monkeypatch.setenv("MKL_CBWR", value)
        parent = f"import fedsim, subprocess, sys; subprocess.run([sys.executable, '-c', {code!r}])"
        assert subprocess.check_output([sys.executable, "-c", parent], text=True).strip() == shown


def report_branch(file):
    Path(file).write_text(mkl.fix_branch())


@pytest.mark.parametrize(("value", "recorded"), [("AUTO", "AUTO"), ("AUTO,STRICT", "AUTO,STRICT"), ("typo", None)])
def test_the_users_value_is_recorded_as_mkl_uses_it(value, recorded, tmp_path):
    call_with(value, report_branch, tmp_path / "branch")
    assert (tmp_path / "branch").read_text() == (recorded or mkl._resolve(mkl.AUTO))


@needs_other_bits
def test_a_process_that_has_trained_resumes_verifies_and_branches_in_a_worker(expected, capsys, caplog):
    own = mkl.fix_branch()
    found = verify("short")
    assert (found.differences, found.remark) == ((), "")
    assert "parameters" in found.compared
    assert read(fedsim.branch("short", rounds=4, out="branch", verbose=True).folder) == expected
    assert "4/4" in capsys.readouterr().out
    assert read(fedsim.branch("unsaved", rounds=4, out="replayed").folder) == expected
    assert "replayed" in caplog.text
    assert read(fedsim.resume("short", rounds=4, strict=True).folder) == expected
    assert main(["branch", "branch", "--set", "rounds=5", "--out", "again"]) == main(["verify", "again"]) == 0
    assert MklBranches.read(Path("again")) == MklBranches(OTHER)
    assert mkl.fix_branch() == own
    with pytest.raises(ScenarioError, match="--rounds 1"):
        fedsim.resume("short", rounds=1)


def resume_without_worker():
    mkl_worker.ForkServer = None
    assert main(["resume", "short", "--rounds", "4", "--strict", "--quiet"]) == 0


@needs_other_bits
def test_a_command_takes_the_stored_branch_against_the_users_value(expected):
    call_with("SSE4_2", resume_without_worker)
    assert read("short") == expected


@needs_other_bits
@pytest.mark.parametrize("removed", [[], ["summary.json"]])
def test_a_run_of_an_earlier_release_tells_its_branch_by_its_summary_or_checkpoint(expected, removed):
    metadata = json.loads(Path("short/.run.json").read_text())
    del metadata["mkl_branches"]
    Path("short/.run.json").write_text(json.dumps(metadata | {"format": 9, "first_format": 9}))
    for name in removed:
        Path("short", name).unlink()
    assert read(fedsim.resume("short", rounds=4).folder) == expected
    assert json.loads(Path("short/.run.json").read_text())["mkl_branches"]["driver"] == OTHER


@needs_other_bits
def test_without_a_worker_resume_warns_and_verify_does_not_fail(expected, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        # As if the user's script had registered a metric.
        patch.setattr(mkl_worker, "BUILT_IN", dict([*SHARED.items()][1:]))
        found = verify("short")
        assert (found.compared, found.differences) == (("files",), ())
        assert OTHER in found.remark
        with pytest.raises(ScenarioError, match="mkl_cbwr"):
            fedsim.resume("short", rounds=4, strict=True)
        caplog.clear()
        assert read(fedsim.resume("short", rounds=4).folder)[0] == mkl.fix_branch()
        assert OTHER in caplog.text
        Path("unsaved/params.npz").write_bytes(b"damaged")
        assert verify("unsaved").differences
    found = verify("short")
    assert found.differences == ()
    assert mkl.fix_branch() in found.remark


@needs_other_bits
def test_an_interrupt_reaches_the_worker_which_saves_the_run(expected):
    def interrupt():
        while len(Path("short/rounds.csv").read_text().splitlines()) < 6:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(Stopped, match="fedsim resume") as caught:
        fedsim.resume("short", rounds=100_000)
    assert (caught.value.exit_code, fedsim.open_run("short").status) == (130, "interrupted")
    assert verify("short").differences == ()


def sweep(engine, **options):
    return fedsim.sweep(SCENARIO, sweep={"seed": [1, 2, 3]}, rounds=4, engine=engine, out="study", **options)


@needs_other_bits
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("on_cluster", [False, pytest.param(True, marks=[pytest.mark.ray, pytest.mark.full])])
def test_a_continued_study_keeps_the_branch_of_each_run(on_cluster, tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    engine = {"kind": "ray", "address": request.getfixturevalue("cluster")} if on_cluster else {"kind": "serial"}
    with monkeypatch.context() as patch:
        patch.setenv("MKL_CBWR", OTHER)
        # Two processes make the study use workers, which read the variable.
        first, second, third = (point.outcome.folder for point in sweep(engine, parallel=1 if on_cluster else 2).points)
    before = [read(first), read(second)]
    for folder in (first, second):
        (folder / "summary.json").unlink()
        shutil.rmtree(folder / "checkpoints/round-00000004")
    shutil.rmtree(third)
    assert [point.outcome.was_reused for point in sweep(engine, parallel=1).points] == [False] * 3
    assert [read(first), read(second)] == before
    assert before[0][0] == OTHER
    assert read(third) == read(fedsim.run(SCENARIO, seed=3, rounds=4, out="alone").folder)


@needs_other_bits
@pytest.mark.usefixtures("quick_studies")
def test_a_study_copies_no_run_of_another_branch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (point,) = fedsim.sweep(SCENARIO, sweep={"seed": [1]}, out="study", parallel=1).points
    planned = PlannedRun.from_scenario("copy", read_previous_run(point.outcome.folder).scenario)
    assert _is_same_run(point.outcome.folder, planned)
    monkeypatch.setenv("MKL_CBWR", OTHER)
    assert not _is_same_run(point.outcome.folder, planned)


@needs_other_bits
def test_hosts_get_the_branch_from_the_driver(expected, two_hosts, monkeypatch):
    monkeypatch.setattr(mkl, "get_users_branch", lambda: OTHER)
    monkeypatch.setattr(mkl, "warn_of_missed_default", lambda: None)
    assert_hosts_had_the_narrower_branch(fedsim.run(SCENARIO, engine=two_hosts, rounds=4, out="hosts"), expected)


def assert_hosts_had_the_narrower_branch(run, expected):
    machine = run.summary["machine"]
    assert (machine["mkl_cbwr"], run.summary["params_sha256"]) == expected[:2]
    assert MklBranches.read(run.folder) == MklBranches(machine["driver_mkl_cbwr"], OTHER)


@needs_other_bits
@pytest.mark.ray
def test_ray_hosts_take_the_branch_of_the_narrowest(expected, cluster, monkeypatch):
    from fedsim.backends.ray.grid import HostActor, RayGrid

    def create_host(plan, data, nodes, other=OTHER):
        # On resuming, no host has a reason of its own to take that branch.
        if 1 in nodes and os.path.exists(marker):
            os.environ["MKL_CBWR"] = other
        return Host(plan, data, nodes)

    marker = Path("narrow").absolute()
    marker.touch()
    monkeypatch.setattr(RayGrid, "actor_type", type("Actor", (HostActor,), {"host_type": staticmethod(create_host)}))
    run = fedsim.run(SCENARIO, engine={"kind": "ray", "hosts": 2, "address": cluster}, out="hosts")
    marker.unlink()
    assert_hosts_had_the_narrower_branch(fedsim.resume(run.folder, rounds=4, strict=True), expected)


class SuperNodes:
    """Two SuperNodes, of which the second has another branch. As in a deployment, each message gets a new process."""

    def __init__(self, scenario):
        self.scenario = scenario
        self.replies = {}

    def get_node_ids(self):
        return [10, 11]

    def push_messages(self, messages):
        keys = [uuid4().hex for _ in messages]
        for key, message in zip(keys, messages, strict=True):
            call_with(OTHER if message.metadata.dst_node_id == 11 else "", answer, self.scenario, message)
            self.replies[key] = pickle.loads(Path("reply").read_bytes())
            self.replies[key].metadata.__dict__["_reply_to_message_id"] = key
        return keys

    def pull_messages(self, ids):
        return [self.replies.pop(key) for key in ids]


def answer(scenario, message):
    def build_host(_):
        experiment = build_experiment(scenario)
        return Host(experiment.build_host_plan(), experiment.data, range(experiment.num_nodes))

    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    part = message.metadata.dst_node_id - 10
    context = Context(1, part, {"partition-id": part, "num-partitions": 2}, RecordDict(), {})
    Path("reply").write_bytes(pickle.dumps(NodeClientApp(build_host)(message, context)))


@needs_other_bits
def test_supernodes_take_the_branch_of_the_narrowest(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)
    short = SCENARIO | {"rounds": 1, "checkpoint": None}
    call_with(OTHER, fedsim.run, short, engine__nodes=2, out="serial")
    scenario = from_dict(short | {"engine": {"kind": "flower", "nodes": 2}})
    assert_hosts_had_the_narrower_branch(
        execute_run(scenario, out="nodes", flower=SuperNodes(scenario)), read("serial")
    )


@needs_other_bits
def test_frozen_weights_that_another_branch_has_rounded_are_told_from_changed_ones(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("frozen.py").write_text(FROZEN_MODEL)
    Path("gain.txt").write_text("1.0")
    options = {"sweep": {"seed": [1]}, "model": {"name": "frozen.py:Net"}, "out": "study", "parallel": 1}
    with monkeypatch.context() as patch:
        patch.setenv("MKL_CBWR", OTHER)
        fedsim.sweep(SCENARIO, **options)
    (point,) = fedsim.sweep(SCENARIO, **options).points
    assert point.outcome.was_reused
    assert read(point.outcome.folder)[0] == OTHER
    assert isinstance(fedsim.open_run(point.outcome.folder).load_model(), nn.Module)
    Path("gain.txt").write_text("2.0")
    with pytest.raises(InputsChangedError):
        fedsim.sweep(SCENARIO, **options)


@pytest.mark.parametrize(
    ("own", "common", "changing"),
    [
        (["AVX512", "AVX512"], "AVX512", []),
        (["AVX512_E1", "AVX2", "AVX512"], "AVX2", ["0", "2"]),
        (["AUTO", "AUTO"], "AUTO", []),
        (["AVX2", "AUTO"], "COMPATIBLE", ["0", "1"]),
        ([None, None], None, []),
    ],
)
def test_hosts_agree_on_the_widest_branch_that_all_have(own, common, changing):
    texts = []
    agreement = MklAgreement(lambda text, kind: texts.append(text), None)
    for host, branch in enumerate(own):
        agreement.add(str(host), branch)
    assert (agreement.settle(), agreement.branch_in_use, len(texts)) == (changing, common, bool(changing))
    texts.clear()
    for branch in (common, "SSE4_2", "SSE4_2"):
        agreement.add(f"late {branch}", branch)
    assert len(texts) == (common is not None)
