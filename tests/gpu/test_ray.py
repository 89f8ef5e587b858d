"""GPU hosts on Ray."""

from pathlib import Path

import pytest
import torch

import fedsim
from fedsim.core import CapacityError
from fedsim.run_folder.metadata import RunMetadata
from tests.gpu.scenarios import own, parameters, run, scenario

pytestmark = pytest.mark.ray

DROPOUT = {"model": own("dropout"), "strategy": {"name": "fedstale"}}
RAY = {"kind": "ray", "nodes": 2, "capacity_timeout_s": 120}


def test_one_whole_gpu_is_enough_and_the_summary_names_it():
    summary = run(scenario(**DROPOUT, engine=RAY | {"gpus_per_host": 1}), None)
    assert len(summary["engine"]["hosts"]) == min(2, torch.cuda.device_count())
    assert summary["machine"]["device"] == torch.cuda.get_device_name()
    assert summary["params_sha256"] == run(scenario(**DROPOUT))["params_sha256"]


@pytest.mark.full
@pytest.mark.simulated
def test_hosts_that_share_a_gpu_equal_one_host_and_a_strict_resume_checks_their_gpu(monkeypatch):
    engine = RAY | {"hosts": 2, "gpus_per_host": 0.5}
    shared = run(scenario(**DROPOUT, engine=engine, checkpoint={"every": 3}), None)
    assert len(shared["engine"]["hosts"]) == 2
    assert shared["params_sha256"] == run(scenario(**DROPOUT))["params_sha256"]
    monkeypatch.setenv("SIMULATED_CUDA_NAME", "Another GPU")
    with pytest.raises(fedsim.core.ScenarioError, match=r"device.*Another GPU"):
        fedsim.resume(shared["folder"], rounds=4, strict=True)


@pytest.mark.full
@pytest.mark.simulated
def test_hosts_with_half_a_gpu_spread_out_and_plan_for_half_the_memory(monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_COUNT", "2")
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 2}')
    monkeypatch.setenv("SIMULATED_CUDA_NAME", "GPU {visible}")
    summary = run(scenario(engine=RAY | {"hosts": 2, "gpus_per_host": 0.5}), None)
    assert summary["machine"]["device"] == "GPU 0, GPU 1"
    assert str(4 << 30) in summary["engine"]["training"]


@pytest.mark.full
@pytest.mark.simulated
def test_a_host_that_runs_out_of_memory_while_it_starts_reports_the_cause(monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_BYTES", "10000")
    with pytest.raises(CapacityError, match="cuda"):
        run(scenario(engine=RAY))


@pytest.mark.full
def test_auto_finds_the_gpus_of_a_cluster(cluster):
    summary = run(scenario(engine=RAY | {"address": cluster}), "auto")
    assert summary["engine"]["device"] == "cuda"
    assert abs(parameters(summary) - parameters(run(scenario(), "cpu"))).max() < 1e-4


def test_hosts_that_cannot_fit_are_rejected_before_ray_starts(monkeypatch):
    monkeypatch.setattr("fedsim.backends.ray.session.open_ray_session", lambda *_: pytest.fail("Ray was started"))
    with pytest.raises(CapacityError, match=r"engine\.gpus_per_host"):
        run(scenario(engine=RAY | {"hosts": 2, "gpus_per_host": torch.cuda.device_count()}))


@pytest.mark.full
def test_auto_records_the_kernel_of_the_gpu_hosts_if_the_main_process_has_no_gpu(cluster, monkeypatch):
    monkeypatch.setattr("fedsim.clients.gpu.list_visible_gpus", list)
    source = scenario(model={"name": "mlp_dropout", "hidden": [24]})
    assert run(source, "auto")["engine"]["training"].startswith("native")
    summary = run(source | {"engine": RAY | {"address": cluster}}, "auto")
    recorded = RunMetadata.read(Path(summary["folder"]))
    assert summary["engine"]["device"] == "cuda"
    assert "native_kernel" not in summary["versions"]
    assert (recorded.library, recorded.kernel) == (None, "sequential")
