"""The number of GPU hosts, their share of a GPU, and `--device` on a machine without CUDA. None needs a GPU."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from fedsim.backends.gpus import GpuPlacement, place_hosts_on_gpus
from fedsim.clients import gpu
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.gpu_hosts import place_hosts_on_ray_gpus
from fedsim.engine.run.host_count import report_idle_gpus
from fedsim.scenario import RayEngine, from_dict, scenario_hash
from fedsim.scenario.sections import get_requested_device
from tests.commands import fedsim

SCENARIO = {"name": "a", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": {"name": "linear"}}


@pytest.mark.parametrize(
    ("gpus", "nodes", "hosts", "gpus_per_host", "expected"),
    [
        ([1], 4, None, 1, GpuPlacement(1, 1, 1)),
        ([2], 4, None, 0, GpuPlacement(2, 1, 1)),
        ([2], 4, None, 0.5, GpuPlacement(4, 0.5, 0.5)),
        ([2], 2, None, 0.5, GpuPlacement(2, 1, 0.5)),
        ([2], 4, None, 0.6, GpuPlacement(2, 1, 0.6)),
        ([1], 4, 3, 0, GpuPlacement(3, 0.3333, 0.3333)),
        ([8], 4, None, 0, GpuPlacement(4, 1, 1)),
        ([3, 3, 3], 8, None, 2, GpuPlacement(3, 2, 1)),
    ],
)
def test_hosts_fill_and_spread_over_gpus(gpus, nodes, hosts, gpus_per_host, expected):
    assert place_hosts_on_gpus([{"GPU": count} for count in gpus], nodes, hosts, gpus_per_host) == expected


def test_gpus_on_machines_without_the_other_resources_do_not_count():
    machines = [{"GPU": 1, "CPU": 8, "big": 4}, {"GPU": 4, "CPU": 8}]
    assert place_hosts_on_gpus(machines, 4, resources={"big": 1}).hosts == 1
    assert place_hosts_on_gpus(machines, 4, 2, resources={"big": 1}).reserved_gpus == 0.5


@pytest.mark.parametrize(("lane_size", "is_reported"), [(1, False), (2, False), (500, True)])
def test_idle_gpus_are_reported_with_the_number_of_nodes_that_uses_them(lane_size, is_reported):
    experiment = build_experiment(from_dict(SCENARIO | {"data": {"dataset": "digits", "clients": 16}}))
    grid, notices = SimpleNamespace(device="cuda", num_hosts=8, call_hosts=lambda *_: {0: lane_size}), []
    report_idle_gpus(experiment, grid, lambda text, **_: notices.append(text))
    assert ["engine.nodes: 8" in notice for notice in notices] == [True] * is_reported


@pytest.mark.parametrize(
    ("gpus", "options", "expected"),
    [
        (0, {"device": "auto"}, None),
        (2, {"device": "auto"}, GpuPlacement(2, 1, 1)),
        (2, {"hosts": "auto", "gpus_per_host": 0.6}, GpuPlacement(2, 1, 0.6)),
        (2, {"hosts": 2, "gpus_per_host": 0.5}, GpuPlacement(2, 0.5, 0.5)),  # One GPU is left to other runs.
    ],
)
def test_placement_on_a_cluster(gpus, options, expected, monkeypatch):
    resources = {"CPU": 8.0, "GPU": float(gpus)}
    monkeypatch.setattr("ray.nodes", lambda: [{"NodeID": "a", "Alive": True, "Resources": resources}])
    monkeypatch.setattr("fedsim.backends.ray.private.read_free_resources", lambda: {"a": resources})
    monkeypatch.setattr("fedsim.backends.ray.autoscaler.read_autoscaler_status", lambda: None)
    engine, notices = RayEngine(address="auto", **options), []
    assert place_hosts_on_ray_gpus(engine, 4, 4, lambda _, kind: notices.append(kind)) == expected
    assert notices == ["device"] * (expected is None)


def test_a_host_reserves_no_more_than_the_free_part_of_a_gpu():
    assert place_hosts_on_gpus([{"GPU": 0.5}], 4, gpus_per_host=0.5) == GpuPlacement(1, 0.5, 0.5)


def test_the_device_keys_change_no_hash_and_cpu_overrides_gpus_per_host():
    engines = [
        {},
        {"device": "cuda", "nodes": 4},
        {"kind": "ray", "device": "auto", "deterministic": False, "nodes": 4},
    ]
    assert len({scenario_hash(from_dict(SCENARIO | {"engine": engine})) for engine in engines}) == 1
    assert get_requested_device(RayEngine(gpus_per_host=1, device="cpu")) == "cpu"


def test_outdated_cuda_driver_is_reported(monkeypatch):
    import warnings

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("torch.version.cuda", "13.0")
    monkeypatch.setattr("torch.cuda.is_available", lambda: warnings.warn("The driver is too old", stacklevel=1))
    assert "too old" in gpu.explain_missing_cuda()


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("run", "a.yaml"),
        ("compare", "a.yaml", "--strategies", "fedavg,fedstale"),
        ("sweep", "a.yaml", "--set", "sweep={seed: [1, 2]}"),
        pytest.param(("reproduce", "fedvarp-digits", "--quick"), marks=pytest.mark.full),
    ],
    ids=lambda arguments: arguments[0],
)
def test_cuda_without_a_gpu_exits_with_code_4(arguments, tmp_path: Path):
    (tmp_path / "a.yaml").write_text(yaml.safe_dump(SCENARIO))
    done = fedsim(*arguments, "--device", "cuda", cwd=tmp_path, env={"CUDA_VISIBLE_DEVICES": ""})
    assert done.returncode == 4
    assert done.stderr.count("engine.device: cuda") == 1
    assert not list(tmp_path.rglob("summary.json"))
