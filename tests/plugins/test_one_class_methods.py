"""FedRoD and FedAMP, each as one class, equal plain PyTorch loops and resume bit for bit."""

from copy import deepcopy
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedsim
from fedsim.api import read
from fedsim.core.state_serialization import pack_state, restore_state
from fedsim.engine.experiment import build_experiment
from tests.plugins.one_class_methods import TwoHeads
from tests.plugins.test_client_examples import EXAMPLES, read_model

pytestmark = pytest.mark.slow

METHODS = Path(__file__).with_name("one_class_methods.py")
COHORTS = [[0, 1], [1, 2], [0, 2, 3], [], [0, 1, 2, 3]] * 2
AMP = {
    "rounds": 10,
    "engine": "serial",
    "data__clients": 4,
    "client__local_steps": 2,
    "client__batch_size": 2000,
    "participation": {"kind": "schedule", "cohorts": COHORTS},
}
ROD = AMP | {
    "strategy": {"name": "fedavg"},
    "model": {"name": f"{METHODS}:TwoHeads"},
    "personal": {"method": f"{METHODS}:FedRoD"},
}


def load(settings):
    return read(EXAMPLES / "fedamp" / "scenario.yaml", settings)


def prepare(scenario):
    experiment = build_experiment(scenario)
    trainer, data = experiment.trainer, experiment.data
    rows = [data.rows(np.array([i]), np.arange(n)[None]) for i, n in enumerate(data.num_examples)]
    examples = [(torch.tensor(one.x[0]).flatten(1), torch.tensor(one.y[0])) for one in rows]
    return torch.tensor(trainer.build_full_model(trainer.create_initial_model())), examples


def flatten(net):
    return parameters_to_vector(net.parameters()).detach()


def descend(net, loss):
    with torch.no_grad():
        for weight, gradient in zip(net.parameters(), torch.autograd.grad(loss, [*net.parameters()]), strict=True):
            weight -= 0.1 * gradient


def test_fedrod_equals_a_plain_loop(tmp_path):
    start, examples = prepare(load(ROD))
    server = TwoHeads()
    vector_to_parameters(start, server.parameters())
    heads = [deepcopy(server.personal) for _ in examples]
    for cohort in filter(None, COHORTS):
        trained = []
        for i in cohort:
            net, (x, y) = deepcopy(server), examples[i]
            net.personal = heads[i]
            for _ in range(2):
                z = net.body(x).tanh()
                balanced = cross_entropy(net.generic(z) + (y.bincount(minlength=10) + 1.0).log(), y)
                descend(net, balanced + cross_entropy(net.generic(z).detach() + net.personal(z.detach()), y))
            trained.append(flatten(net))
        vector_to_parameters(torch.stack(trained).mean(0), server.parameters())
    run = fedsim.run(load(ROD), out=tmp_path)
    np.testing.assert_allclose(read_model(run)[:-90], flatten(server)[:-90], rtol=0, atol=1e-6)
    for i, head in enumerate(heads):
        np.testing.assert_allclose(run.client_params(i)["personal.weight"], head.weight.detach(), rtol=0, atol=1e-6)


def test_fedamp_equals_a_plain_loop_and_sends_one_model_each_way(tmp_path):
    scenario = load(AMP | {"devices": {"steps_per_s": 10}})
    start, examples = prepare(scenario)
    net, models = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10)), [start] * 4
    for cohort in COHORTS:
        old = list(models)
        for i in cohort:
            cloud = old[i] + sum(0.05 * (-(w - old[i]).square().sum() / 10).exp() * (w - old[i]) for w in old)
            vector_to_parameters(cloud.clone(), net.parameters())
            for _ in range(2):
                pull = 0.05 * (parameters_to_vector(net.parameters()) - cloud).square().sum()
                descend(net, cross_entropy(net(examples[i][0]), examples[i][1]) + pull)
            models[i] = flatten(net)
    run = fedsim.run(scenario, out=tmp_path / "amp")
    np.testing.assert_allclose(read_model(run), torch.stack(models).mean(0), rtol=0, atol=1e-6)
    fedsim.run(scenario, out=tmp_path / "avg", strategy={"name": "fedavg"})
    amp, avg = (pd.read_csv(tmp_path / name / "rounds.csv") for name in ("amp", "avg"))
    assert amp.bytes_down.tolist() == amp.bytes_up.tolist() == [4 * len(start) * len(cohort) for cohort in COHORTS]
    assert amp.virtual_s.tolist() == avg.virtual_s.tolist()


@pytest.mark.parametrize("settings", [AMP, ROD], ids=["fedamp", "fedrod"])
def test_resumes_bit_for_bit(settings, tmp_path):
    scenario = load(settings | {"client__batch_size": 16, "checkpoint__every": 5})
    whole = fedsim.run(scenario, out=tmp_path / "whole").summary
    fedsim.run(scenario, out=tmp_path / "parts", rounds=5)
    resumed = fedsim.resume(tmp_path / "parts", rounds=10).summary
    assert (resumed["params_sha256"], resumed["final"]) == (whole["params_sha256"], whole["final"])


@pytest.mark.full
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("settings", [AMP, ROD], ids=["fedamp", "fedrod"])
def test_worker_processes_give_the_same_bits(settings, tmp_path):
    runs = [fedsim.run(load(settings | {"engine": kind}), out=tmp_path / kind) for kind in ("serial", "processes")]
    assert runs[0].summary["params_sha256"] == runs[1].summary["params_sha256"]


def test_a_buffered_server_that_waits_for_all_sends_the_same_models(tmp_path):
    source = (EXAMPLES / "fedamp" / "fedamp.py").read_text()
    (tmp_path / "amp.py").write_text(source.replace('needs = ("rounds",)', ""))
    strategy = {"name": f"{tmp_path}/amp.py:FedAMP"}
    scenario = load(AMP | {"participation": {"kind": "full"}, "rounds": 3, "strategy": strategy})
    server = {"kind": "buffered", "buffer": 4, "concurrency": 4, "refill": "step"}
    buffered = read_model(fedsim.run(scenario, out=tmp_path / "b", server=server))
    np.testing.assert_array_equal(buffered, read_model(fedsim.run(scenario, out=tmp_path / "a")))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64, torch.int64, torch.bool])
def test_a_state_holds_tensors(dtype):
    tensor = (torch.arange(6).view(2, 3) / 3).to(dtype).requires_grad_(dtype.is_floating_point)
    restored = restore_state({}, pack_state({"w": tensor}))["w"]
    assert (restored.dtype, restored.requires_grad) == (dtype, tensor.requires_grad)
    assert torch.equal(restored, tensor)
