"""`engine.device` and `engine.deterministic` on the engines of one machine, in studies, and on the command line."""

import json
from pathlib import Path

import pytest
import torch
import yaml

import fedsim
from fedsim.cli import main
from fedsim.core import CapacityError, ScenarioError
from fedsim.study.inspection.verify import verify
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import BASE, own, parameters, ref, run, scenario

DROPOUT = {"model": own("dropout"), "strategy": {"name": "fedstale"}}
POOLED = {"model": own("pooled", side=2)}


@pytest.fixture
def command(monkeypatch, capsys):
    """Return a function that runs `fedsim COMMAND scenario.yaml ...` and returns its exit code and its output."""

    def call(name, source, *options):
        Path("scenario.yaml").write_text(yaml.safe_dump(source))
        monkeypatch.setattr("sys.argv", ["fedsim", name, "scenario.yaml", *options])
        try:
            code = main()
        except SystemExit as end:
            code = end.code
        return code or 0, " ".join("".join(capsys.readouterr()).split())

    return call


def summaries(folder):
    return [json.loads(path.read_text()) for path in Path(folder).rglob("summary.json")]


@pytest.mark.parametrize(
    "engine",
    [
        {"kind": "auto"},
        pytest.param({"kind": "processes"}, marks=pytest.mark.full),
        pytest.param({"kind": "auto", "hosts": 2}, marks=pytest.mark.full),
    ],
    ids=str,
)
def test_every_local_engine_equals_the_serial_one(engine):
    serial, other = run(scenario(**DROPOUT)), run(scenario(**DROPOUT, engine=engine | {"nodes": 2}))
    assert other["params_sha256"] == serial["params_sha256"]
    assert other["engine"]["device"] == "cuda"
    assert other["machine"]["device"] == serial["machine"]["device"] == torch.cuda.get_device_name()


@pytest.mark.simulated
def test_worker_processes_spread_over_the_gpus_and_idle_ones_are_reported(command, monkeypatch):
    serial = run(scenario(**DROPOUT))
    monkeypatch.setenv("SIMULATED_CUDA_COUNT", "3")
    monkeypatch.setenv("SIMULATED_CUDA_NAME", "GPU {visible}")
    code, output = command("run", scenario(**DROPOUT, engine={"nodes": 2}), "--device", "cuda", "--out", "run")
    (summary,) = summaries("run")
    assert (code, summary["engine"]["kind"], summary["machine"]["device"]) == (0, "processes", "GPU 0, GPU 1, GPU 2")
    assert summary["params_sha256"] == serial["params_sha256"]
    assert "engine.nodes: 3" in output


@pytest.mark.parametrize(("device", "expected"), [(None, "cpu"), ("cpu", "cpu"), ("auto", "cuda")])
def test_the_gpu_is_only_used_on_request(device, expected):
    summary = run(scenario(rounds=1), device)
    assert summary["engine"]["device"] == expected
    assert (summary["machine"]["device"] == "cpu") == (expected == "cpu")


@pytest.mark.simulated
def test_custom_training_takes_no_gpu_in_a_cpu_run():
    simulated_cuda.reset()
    run(scenario({"work": ref("TakesAnyGpu")}), None)
    assert simulated_cuda.counts()["ops"] == 0
    assert torch.cuda.is_available()


@pytest.mark.parametrize(
    ("threshold_s", "options", "expected"), [(0.0, [], 1), (0.0, ["--device", "cpu"], 0), (120.0, [], 0)]
)
def test_a_long_cpu_run_mentions_a_visible_gpu_once(threshold_s, options, expected, command, monkeypatch):
    monkeypatch.setattr("fedsim.engine.run.gpu_hosts.SUGGEST_GPU_ABOVE_S", threshold_s)
    code, output = command("run", scenario(rounds=1), *options)
    assert (code, output.count("--device cuda")) == (0, expected)


@pytest.mark.simulated
def test_without_a_gpu_auto_uses_the_cpu_and_cuda_fails_before_anything_is_written(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert run(scenario(rounds=1), "auto")["machine"]["device"] == "cpu"
    for kind in ("auto", "serial", "processes", "ray"):
        with pytest.raises(CapacityError, match=r"engine\.device.*CUDA_VISIBLE_DEVICES"):
            fedsim.run(scenario(engine={"kind": kind, "device": "cuda"}), out="none")
    assert not Path("none").exists()


@pytest.mark.parametrize("client", [{}, {"lane": 1}, {"work": ref("Proximal")}], ids=["lanes", "loop", "custom"])
def test_a_nondeterministic_operation_names_the_key(client):
    with pytest.raises(ScenarioError, match=r"engine\.deterministic.*adaptive_avg_pool2d"):
        run(scenario(client, **POOLED, on_client_error="drop"))


def test_a_loss_with_a_global_cpu_tensor_is_rejected_with_the_line_and_the_cause():
    with pytest.raises(ScenarioError, match=r"user_code\.py:\d+.*same device"):
        run(scenario(task={"loss": ref("globally_weighted")}))


def test_a_nondeterministic_run_is_recorded_and_cannot_be_verified():
    summary = run(scenario(**POOLED, rounds=1), engine__deterministic=False)
    assert summary["engine"]["deterministic"] is False
    with pytest.raises(ScenarioError, match=r"engine\.deterministic"):
        verify(summary["folder"])


@pytest.mark.parametrize("deterministic", [True, False])
def test_the_gpu_settings_hold_during_the_run_and_are_restored(deterministic):
    def settings():
        return torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark

    from fedsim.engine.run.run import execute_run
    from fedsim.scenario import from_dict

    before, during = settings(), set()
    engine = BASE["engine"] | {"device": "cuda", "deterministic": deterministic}
    execute_run(from_dict(scenario(engine=engine)), out="run", on_phase=lambda phase, round: during.add(settings()))
    assert during == {(deterministic, not deterministic)}
    assert settings() == before


def test_a_resumed_run_equals_an_uninterrupted_one_and_verifies():
    source = scenario(**DROPOUT, checkpoint={"every": 1})
    whole, half = run(source, rounds=4), run(source, rounds=2)
    assert fedsim.resume(half["folder"], rounds=4, strict=True).summary["params_sha256"] == whole["params_sha256"]
    assert not verify(half["folder"]).differences


@pytest.mark.simulated
def test_a_strict_resume_rejects_another_gpu_model_and_loses_nothing(monkeypatch):
    folder = Path(run(scenario(checkpoint={"every": 3}))["folder"])
    before = {name: (folder / name).read_bytes() for name in ("params.npz", "rounds.csv", "scenario.yaml")}
    monkeypatch.setenv("SIMULATED_CUDA_NAME", "Another GPU")
    with pytest.raises(ScenarioError, match=r"device.*Simulated GPU.*Another GPU"):
        fedsim.resume(folder, rounds=4, strict=True)
    assert {name: (folder / name).read_bytes() for name in before} == before
    assert summaries(folder)[0]["status"] == "completed"
    assert fedsim.resume(folder, rounds=4).summary["machine"]["device"] == "Another GPU"


@pytest.mark.simulated
@pytest.mark.parametrize(
    "client", [pytest.param({}, marks=pytest.mark.full), {"work": ref("Keeps")}], ids=["built in", "custom state"]
)
def test_a_gpu_run_resumes_on_the_cpu_after_its_device_is_edited(client, monkeypatch):
    source = scenario(client, strategy={"name": "fedstale"}, checkpoint={"every": 1})
    whole, file = run(source, rounds=3), Path(run(source, rounds=2)["folder"], "scenario.yaml")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    file.write_text(file.read_text().replace("device: cuda", "device: cpu"))
    with pytest.raises(ScenarioError, match=r"device.*cpu"):
        fedsim.resume(file.parent, rounds=3, strict=True)
    resumed = fedsim.resume(file.parent, rounds=3).summary
    assert resumed["machine"]["device"] == "cpu"
    assert abs(parameters(resumed) - parameters(whole)).max() < 1e-4


@pytest.mark.full
@pytest.mark.usefixtures("quick_studies")
def test_the_runs_of_a_study_equal_single_runs(command):
    source = scenario(engine={"nodes": 2})
    options = "--strategies", "fedavg,fedstale", "--seeds", "2", "--parallel", "1", "--out", "study"
    assert command("compare", source, "--device", "cuda", *options)[0] == 0
    runs = summaries("study")
    assert [summary["engine"]["device"] for summary in runs] == ["cuda"] * 4
    assert run(scenario(seed=1))["params_sha256"] in [summary["params_sha256"] for summary in runs]
