"""The local methods against traces by hand, against fluke-fl, and against plain PyTorch."""

import copy
import json

import numpy as np
import pytest
import torch
from torch.nn.functional import cosine_similarity, cross_entropy, softplus

from tests.strategies.local_methods.classifier import COHORTS, EXAMPLES, Normed
from tests.strategies.local_methods.conftest import MODULE, QUADRATIC, TABLE

pytestmark = pytest.mark.slow

SAM, CM = [0.715, 2.64535, 2.819477], [0.9025, 1.716963, 2.336902]
STEPS = {
    "fedavg": ({}, [0.81, 2.4369, 2.603985]),
    "sam_rho": ({"client.sam_rho": 0.5}, SAM),
    "fedsam": ({"strategy": {"name": "fedsam", "sam_rho": 0.5}}, SAM),
    "fedsam with sam_rho": ({"strategy": "fedsam", "client.sam_rho": 0.5}, SAM),
    "correction": ({"strategy": {"name": "fedavg", "correction": {"name": "fedcm", "alpha": 0.5}}}, CM),
    "fedcm": ({"strategy": {"name": "fedcm", "alpha": 0.5}}, CM),
    "fedacg": ({"strategy": {"name": "fedacg", "momentum": 0.5, "proximal_mu": 1}}, [0.82, 2.2996, 2.996398]),
    "qfedavg": ({"strategy": "qfedavg"}, [0.889663, 1.469865, 1.899875]),
    "per_fedavg": ({"personal": {"method": "per_fedavg", "inner_lr": 0.1}}, [0.8281, 2.020417, 2.218825]),
}
LOSSES = {
    "fedavg": [1.202613, 0.272747],
    "moon": [1.186751, 0.280802],
    "fedlc": [1.359332, -0.050937],
    "fedrs": [1.348958, 0.247917],
    "fedntd": [1.231691, 0.275912],
    "feddecorr": [1.225057, 0.171909],
}
NEUTRAL = {
    "moon": ("mu", 0),
    "fedlc": ("tau", 0),
    "fedrs": ("alpha", 1),
    "fedntd": ("beta", 0),
    "feddecorr": ("beta", 0),
    "fedsam": ("sam_rho", 0),
    "fedcm": ("alpha", 1),
    "qfedavg": ("q", 0),
}
X, Y = (torch.tensor([example[k] for example in EXAMPLES]).view(2, 3, -1).squeeze(2) for k in (1, 2))
X = X.float()


def proto(**options):
    return {"personal": {"method": "fedproto", **options}, "evaluate": {"clients": "all", "every": 1}}


@pytest.mark.parametrize("name", STEPS)
def test_quadratic_traces(name, run):
    keys, trace = STEPS[name]
    distances = run(QUADRATIC, keys | {"evaluate.every": 1}).read("distance")
    # The optimum is 3.
    assert [3 - distances[round] for round in (1, 2, 3)] == pytest.approx(trace, abs=2e-6)


@pytest.mark.parametrize("name", LOSSES)
def test_classifier_traces(name, run):
    result = run(TABLE, {"strategy": name})
    assert result.arrays["body.weight"][0] == pytest.approx(LOSSES[name], abs=2e-6)
    if name != "fedavg":
        assert not run(TABLE, {"client.objective": name}).find_differences(result)


@pytest.mark.parametrize(
    "case", json.loads(MODULE.with_name("fluke.json").read_text()), ids=lambda c: str(c["objective"])
)
def test_objectives_agree_with_fluke(case, run):
    arrays = run(TABLE, {"client.objective": case["objective"]}).arrays
    for name, weights in case["weights"].items():
        np.testing.assert_allclose(arrays[name], weights, atol=3e-6)


def test_neutral_options_give_fedavg(run):
    fedavg = run(TABLE)
    for name, (option, value) in NEUTRAL.items():
        assert not run(TABLE, {"strategy": {"name": name, option: value}}).find_different_arrays(fedavg), name


@pytest.mark.parametrize(("over", "row"), [("cohort", [1.118854, -0.014809]), ("stored", [1.140720, -0.116277])])
def test_fedproto_trace(over, row, run):
    result = run(TABLE, proto(over=over))
    assert result.arrays["clients body.weight"][0, 0] == pytest.approx(row, abs=2e-6)
    # Two clients exchange three prototypes of two numbers.
    assert (result.read("bytes_up")[3], result.read("bytes_down")[3]) == (48, 48)


def test_fedproto_without_weight_trains_locally(run):
    kernel = {"client.kernel": "torch"}
    assert not run(TABLE, proto(weight=0) | kernel).find_different_arrays(run(TABLE, {"personal": "local"} | kernel))


def test_fedproto_predicts_the_nearest_prototype(run):
    # Nothing trains, so z = x. The prototypes are (1.5, 0.5), (0.5, 1.5) and (0, -1), and the logits err on (1, -2).
    keys = {"client.lr": 0.0, "rounds": 1, "participation": {"kind": "full"}}
    assert run(TABLE, proto() | keys).read("personal_accuracy_mean")[1] == 1
    assert run(TABLE, proto() | keys | {"personal": "local"}).read("personal_accuracy_mean")[1] < 1


def test_per_fedavg_is_evaluated_after_one_step(run):
    keys = {"client.lr": 0.0, "rounds": 1, "evaluate.clients": "all", "task.metrics": ["accuracy"]}
    adapted = run(TABLE, keys | {"personal": {"method": "per_fedavg", "inner_lr": 2.0}})
    tuned = run(TABLE, keys | {"evaluate.personal_epochs": 1, "evaluate.personal_lr": 2.0})
    assert adapted.read("personal_accuracy_mean") == tuned.read("personal_accuracy_mean")
    assert adapted.read("personal_accuracy_mean") != adapted.read("client_accuracy_mean")


def train_plainly(model, previous, client, method):
    received, local = copy.deepcopy(model).eval(), copy.deepcopy(model)
    for _ in range(2):
        z = local.encode(X[client])
        loss = cross_entropy(local.head(z), Y[client])
        if method == "moon":
            far, near = (cosine_similarity(z, m.encode(X[client]).detach()) for m in (previous or received, received))
            loss = loss + softplus((far - near) / 0.5).mean()
        gradients = torch.autograd.grad(loss, list(local.parameters()))
        if method == "fedsam":
            moved, norm = copy.deepcopy(local), sum(gradient.square().sum() for gradient in gradients).sqrt()
            for weight, gradient in zip(moved.parameters(), gradients, strict=True):
                weight.data += 0.05 * gradient / norm
            gradients = torch.autograd.grad(cross_entropy(moved(X[client]), Y[client]), list(moved.parameters()))
        for weight, gradient in zip(local.parameters(), gradients, strict=True):
            weight.data -= 0.5 * gradient
    return local.eval()


@pytest.mark.parametrize("method", ["moon", "fedsam"])
def test_batch_norm_agrees_with_a_plain_loop(method, run):
    model, last = Normed(), {}
    for cohort in COHORTS:
        last |= {client: train_plainly(model, last.get(client), client, method) for client in cohort}
        states = [last[client].state_dict() for client in cohort]
        model.load_state_dict({key: sum(state[key] for state in states) / len(states) for key in states[0]})
    arrays = run(TABLE, {"strategy": method, "model.name": f"{MODULE}:Normed"}).arrays
    for name in ("body.weight", "head.weight", "norm.weight", "norm.running_mean", "norm.running_var"):
        np.testing.assert_allclose(arrays[name], model.state_dict()[name], atol=1e-5, err_msg=name)
