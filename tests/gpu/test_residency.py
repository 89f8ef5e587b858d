"""The work of a round stays on the GPU: what is transferred, where evaluation runs, and that results are unchanged."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from benchmarks.workloads import WORKLOADS
from fedsim.backends import whole_round
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.clients import device_arrays
from fedsim.clients.evaluation import Evaluator
from tests.clients.fakes import full_except
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import own, parameters, run, scenario

MB = 1e6
PER_CLIENT = {"every": 1, "clients": "all", "personal_epochs": 1}


def last_round(source, **overrides):
    """Return the device's counters for the last round of a run."""
    counts = []
    run(source, callbacks=lambda round, metrics: counts.append(simulated_cuda.counts()), **overrides)
    return {name: counts[-1][name] - counts[-2][name] for name in counts[0]}


@pytest.fixture(scope="module")
def mlp_data(tmp_path_factory):
    workload = replace(WORKLOADS["W2"], clients=200, cohort=100, examples=2)
    return workload, workload.write(tmp_path_factory.mktemp("mlp") / "data.npz")


@pytest.mark.simulated
@pytest.mark.parametrize("strategy", full_except(["fedavg", "fedstale", "scaffold"], "fedavg"))
def test_transfers_of_the_mlp_are_small_and_do_not_grow_with_the_cohort(strategy, mlp_data):
    workload, path = mlp_data
    source = workload.scenario(path, 2, {"kind": "serial", "nodes": 4}) | {"strategy": {"name": strategy}}
    hundred, twenty = (last_round(source, participation__size=size, evaluate__every=1) for size in (100, 20))
    assert hundred["down_bytes"] <= 20 * MB
    # Each client reports a loss, a norm, and the inner products for the sampling variance.
    scalars = 5 if strategy == "fedstale" else 3
    assert hundred["down_bytes"] - twenty["down_bytes"] <= 80 * 8 * scalars
    model_bytes = 4 * (785 * 200 + 201 * 10)
    assert hundred["up_bytes"] <= 0.1 * model_bytes


def corrected(name, **options):
    return {"strategy": {"name": "fedavg", "correction": {"name": name, **options}}}


EVERYONE = {"participation": {"kind": "full"}}
CASES = {
    "fedstale_recent": {"strategy": {"name": "fedstale_recent", "max_age": 1}},
    **{name: {"strategy": {"name": name}} for name in ("fedar", "fedexp", "fedvarp", "fisher", "mifa", "feddyn")},
    **{name: corrected(name) for name in ("amplified_scaffold", "fedadmm", "fedhyper", "mime-lite")},
    "scaffnew": {"strategy": {"name": "scaffnew", "probability": 0.5}, "client": {"local_steps": 1}},
    "clipping": {"client": {"clip_update": 0.01}},
    "adam": {"client": {"optimizer": "adam", "lr": 0.001}},
    "one at a time": {"strategy": {"name": "scaffold"}, "client": {"lane": 1, "momentum": 0.5}},
    "bfloat16": {"strategy": {"name": "feddyn"}, "memory": {"dtype": "bfloat16"}},
    "int8": {"strategy": {"name": "fedstale"}, "memory": {"dtype": "int8"}},
}


@pytest.mark.simulated
@pytest.mark.parametrize("name", full_except(CASES, "mifa", "feddyn", "clipping", "int8"))
def test_no_update_of_a_client_is_transferred(name):
    source = scenario(**CASES[name] | EVERYONE, model={"name": "mlp", "hidden": [200]}, engine={"kind": "serial"})
    few, many = (last_round(source, data__clients=count, engine__nodes=1) for count in (2, 10))
    model_bytes = 4 * (65 * 200 + 201 * 10)
    assert many["down_bytes"] - few["down_bytes"] < model_bytes
    assert many["up_bytes"] - few["up_bytes"] < model_bytes


OTHERS = {
    "probe": {"strategy": {"name": "fedstale"}, "probe": {"every": 1, "draws": 4}, "memory": {"audit": 1}},
    "faults": {"strategy": {"name": "scaffold"}, "faults": {"nan": 0.3}, "on_client_error": "drop"},
    "ef14": {"strategy": {"name": "scaffold"}, "uplink": {"codec": "float16", "feedback": "ef14"}},
    "ef21": {"uplink": {"codec": "float16", "feedback": "ef21"}},
    "buffers": {"model": own("norm"), "client": {"drop_last": True}, "evaluate": PER_CLIENT},
    "ifca": {"strategy": {"name": "ifca", "clusters": 2}, "evaluate": PER_CLIENT},
}


@pytest.mark.parametrize("name", full_except(CASES | OTHERS, "adam", "int8", "probe", "faults", "ef14", "ifca"))
def test_the_gpu_agrees_with_the_cpu(name):
    source = scenario(**(CASES | OTHERS)[name] | (EVERYONE if name == "scaffnew" else {}))
    gpu, cpu = run(source), run(source, "cpu")
    np.testing.assert_allclose(parameters(gpu), parameters(cpu), atol=1e-4)
    assert gpu["final"]["test_loss"] == pytest.approx(cpu["final"]["test_loss"], abs=1e-4)
    assert gpu["final"].keys() == cpu["final"].keys()


@pytest.mark.parametrize("uplink", [None, {"codec": "float16"}], ids=["plain", "compressed"])
def test_custom_hooks_receive_numpy_arrays(uplink):
    hooks = f"{Path(__file__).with_name('numpy_hooks.py')}:InPlaceScaffold"
    custom, built_in = (run(scenario(**corrected(name), uplink=uplink)) for name in (hooks, "scaffold"))
    np.testing.assert_allclose(parameters(custom), parameters(built_in), atol=1e-6)


@pytest.mark.parametrize("tier", full_except(["ram", "disk"], "disk"))
def test_spilling_stored_updates_changes_no_result(tier, monkeypatch):
    source = scenario(strategy={"name": "fedstale", "correction": {"name": "scaffold"}}, memory={"tier": tier})
    resident = run(source)
    monkeypatch.setattr("fedsim.clients.memory.BLOCK_ROWS", 2)
    answers = iter([True, False] * 1000)  # Every second block finds room on the GPU.
    monkeypatch.setattr(
        device_arrays.TrainingDevice, "has_free_memory", lambda self, nbytes: self.is_gpu and next(answers)
    )
    spilled = run(source)
    assert (spilled["params_sha256"], spilled["final"]) == (resident["params_sha256"], resident["final"])


def test_no_evaluation_runs_on_the_cpu(monkeypatch):
    devices, holding = [], Evaluator._load_model_for_evaluation
    monkeypatch.setattr(
        Evaluator,
        "_load_model_for_evaluation",
        lambda self, params: devices.append(self.array_device.device.type) or holding(self, params),
    )
    final = run(scenario(evaluate=PER_CLIENT))["final"]
    assert {"test_loss", "client_accuracy_mean", "personal_accuracy_mean"} <= final.keys()
    assert set(devices) == {"cuda"}


@pytest.mark.full
def test_evaluation_and_probe_do_not_depend_on_the_number_of_hosts(monkeypatch):
    data = {"dataset": "digits", "clients": 40, "partition": {"kind": "iid"}}
    source = scenario(data=data, evaluate=PER_CLIENT, probe={"every": 2, "draws": 4}, client={"lane": 8}, rounds=2)
    one = run(source)
    monkeypatch.setattr(Evaluator, "_load_model_for_evaluation", lambda *_: pytest.fail("the driver evaluated"))
    two = run(source, engine={"kind": "processes", "nodes": 2, "hosts": 2, "device": "cuda"}, device=None)
    assert (two["final"], two["probe"]) == (one["final"], one["probe"])


@pytest.mark.simulated
@pytest.mark.parametrize("strategy", full_except(["fedavg", "fedvarp", "fedstale", "fedau", "scaffold"], "fedavg"))
def test_the_sums_of_a_process_are_added_before_one_download(strategy, monkeypatch):
    source = scenario(model={"name": "mlp", "hidden": [200]}, engine={"kind": "serial", "nodes": 4}, strategy=strategy)
    four, one = (last_round(source | EVERYONE, engine__nodes=nodes)["down_bytes"] for nodes in (4, 1))
    assert four < 1.05 * one
    # Some nodes then have no sum.
    source |= {"faults": {"crash": 0.4}, "on_client_error": "drop", "rounds": 5}
    added = run(source)
    monkeypatch.setattr(whole_round, "list_sums_to_add_on_arrival", lambda *_, on_gpu: [])
    assert run(source)["params_sha256"] == added["params_sha256"]


@pytest.mark.parametrize("kind", ["processes", pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.full])])
def test_the_only_host_sends_one_total(kind, monkeypatch):
    source = scenario(**EVERYONE, engine={"kind": "serial", "nodes": 4}, strategy="fedstale")
    collect, rounds = WorkerPoolGrid.collect, []
    monkeypatch.setattr(WorkerPoolGrid, "collect", lambda *given: rounds.append(collect(*given)) or rounds[-1])
    assert run(source, engine__kind=kind, engine__hosts=1)["params_sha256"] == run(source)["params_sha256"]
    assert [reply.added_bytes > 0 for reply in rounds[-1].replies] == [False, True, True, True]
