"""The server's vectors stay on the GPU, and the CPU waits for it only a few times in a round."""

from itertools import pairwise

import numpy as np
import pytest

import fedsim
from fedsim.clients import device_arrays
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels.sequential import SequentialKernel
from tests.clients.fakes import full_except
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import IMAGES, own, parameters, ref, run, scenario

MAIN = "fedavg", "fedvarp", "fedstale", "fedau", "gossip", "fedstale_recent"
OPTIMIZERS = "momentum", "adam", "muon", "fixed_muon"
SERVERS = {
    **{name: {"strategy": {"name": name}} for name in MAIN},
    **{kind: {"strategy": {"name": "fedstale_recent", "server_optimizer": {"kind": kind}}} for kind in OPTIMIZERS},
    "average": {"strategy": {"name": "fedavg"}, "server": {"average_rounds": 2}},
}
FOUR = {"participation": {"kind": "uniform", "size": 4}, "evaluate": {"every": 100}, "engine": {"kind": "serial"}}
RESNET18_BYTES = 4 * 11_000_000


def count_rounds(source):
    """Return the device's counters for each round but the first, which also builds, and the last, which evaluates."""
    counts = []
    run(source, callbacks=lambda round, metrics: counts.append(simulated_cuda.counts()))
    return [{name: after[name] - before[name] for name in after} for before, after in pairwise(counts[:-1])]


@pytest.mark.simulated
@pytest.mark.parametrize("name", full_except(SERVERS, "fedavg"))
def test_a_round_of_resnet18_moves_no_model_and_waits_at_most_eight_times(name, data_files):
    source = scenario({"batch_size": 2, "local_steps": 1}, data=IMAGES | {"clients": 5}, model="resnet18", **FOUR)
    counts = count_rounds(source | SERVERS[name])[-1]
    assert counts["up_bytes"] + counts["down_bytes"] < RESNET18_BYTES / 10
    assert counts["waits"] <= 8


@pytest.mark.simulated
@pytest.mark.parametrize("name", SERVERS)
def test_no_built_in_server_computes_on_the_host(name, monkeypatch):
    copy = device_arrays._copy_to_numpy

    def refuse(value):
        assert not isinstance(value, device_arrays.NumpyLikeGpuArray)
        return copy(value)

    monkeypatch.setattr(device_arrays, "_copy_to_numpy", refuse)
    source = scenario({"lane": 1}, model=own("norm"), rounds=4, **FOUR) | SERVERS[name]
    assert max(counts["waits"] for counts in count_rounds(source)) <= 8


@pytest.mark.parametrize("name", full_except(SERVERS, "adam", "muon"))
def test_the_server_on_the_gpu_agrees_with_that_on_the_cpu(name):
    gpu, cpu = (run(scenario(**SERVERS[name]), device) for device in ("cuda", "cpu"))
    # Gossip has no server step. Its clients merge their models on their own GPU.
    assert gpu["engine"]["server_device"] == ("cpu" if name == "gossip" else "cuda")
    np.testing.assert_allclose(parameters(gpu), parameters(cpu), atol=1e-4)
    assert gpu["final"] == pytest.approx(cpu["final"], abs=0.01)


@pytest.mark.parametrize("other", full_except(["resumed", "processes", "ray"], "resumed"))
@pytest.mark.parametrize("kernel", ["auto", "graphs"])
@pytest.mark.parametrize("name", full_except(["fedstale", "muon", "average", "gossip"], "muon"))
def test_engines_and_a_resumed_run_give_equal_bits(name, kernel, other):
    source = scenario({"kernel": kernel}, model=own("dropout"), checkpoint={"every": 1}, rounds=4) | SERVERS[name]
    serial = run(source)
    if other == "resumed":
        found = fedsim.resume(run(source, rounds=2)["folder"], rounds=4, strict=True).summary
    else:
        found = run(source, engine__kind=other, engine__hosts=2)
    assert (found["params_sha256"], found["final"]) == (serial["params_sha256"], serial["final"])


def test_a_users_rule_gets_numpy_arrays():
    summary = run(scenario(strategy={"name": ref("NumpyRule")}))
    assert summary["engine"]["server_device"] == "cpu"
    np.testing.assert_allclose(parameters(summary), parameters(run(scenario())), atol=1e-6)


def count_in(owner, method, counter, monkeypatch):
    """Return a list that gets the growth of a counter during each call of a method."""
    found, original = [], getattr(owner, method)

    def counting(*given, **options):
        before = simulated_cuda.counts()[counter]
        result = original(*given, **options)
        found.append(simulated_cuda.counts()[counter] - before)
        return result

    monkeypatch.setattr(owner, method, counting)
    return found


@pytest.mark.simulated
def test_an_evaluation_waits_once(monkeypatch):
    waits = count_in(Evaluator, "evaluate", "waits", monkeypatch)
    run(scenario(model=own("norm"), evaluate={"every": 1, "batch_size": 50}))
    assert waits[-2:] == [1, 1]


@pytest.mark.simulated
@pytest.mark.parametrize(
    "client", [{}, {"momentum": 0.9, "weight_decay": 0.1, "clip_norm": 1.0}, {"optimizer": "adamw"}], ids=str
)
def test_the_calls_of_the_clients_optimizer_do_not_grow_with_the_tensors(client, monkeypatch):
    calls = count_in(SequentialKernel, "_apply_gradients", "ops", monkeypatch)
    most = []
    for layers in 1, 10:
        calls.clear()
        run(scenario(client | {"lane": 1}, model={"name": "mlp", "hidden": [4] * layers}, rounds=1))
        most.append(max(calls))
    assert most[0] == most[1] <= 25
