"""Whole runs with the native kernel: the choice, the methods, the engines and failures."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.clients import evaluation
from fedsim.clients.kernels.native import client, memory
from fedsim.clients.kernels.native.adam import AdamStep
from fedsim.clients.kernels.native.clipping import can_clip
from fedsim.clients.kernels.native.examples import Dataset, Examples
from fedsim.clients.kernels.native.network import Network, Sgd
from fedsim.clients.training_timeout import ClientTimeoutError, enforce_deadline
from fedsim.core import CapacityError, ScenarioError
from fedsim.core.errors import NonFiniteError
from tests.engine.matrix import full_except
from tests.native.networks import open_network

pytestmark = pytest.mark.slow

USER = "tests.native.user_code:"
HAS_AVX2 = torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")
NORMALIZED = {"model": {"name": USER + "Normalized"}}
BUILT_IN = {"model": {"name": "cnn", "channels": [5, 9], "dense": [12]}}
PRIVATE = {"privacy": {"kind": "dp_sgd", "clip": 0.5, "noise": 0.1}}
HEAVY = {"momentum": 0.9, "weight_decay": 0.1}


def hooked(name, **client):
    return {"client": {"hooks": [USER + name], **client}}


# Each method, with the function of the library that must do its work.
METHODS = {
    "augment": ("train", BUILT_IN | {"client": {"augment": ["crop", "flip", "crop_mean"], **HEAVY}}),
    "fedprox": ("train", BUILT_IN | {"strategy": {"name": "fedprox", "proximal_mu": 2.0}}),
    "scaffold": ("train", NORMALIZED | {"strategy": "scaffold"}),
    "feddyn": ("train", BUILT_IN | {"strategy": "feddyn"}),
    "gossip": ("train", BUILT_IN | {"strategy": "gossip", "client": HEAVY}),
    "fedrep": ("train", BUILT_IN | {"personal": {"method": "fedrep"}, "client": {"proximal_mu": 2.0, **HEAVY}}),
    "ditto": ("train", BUILT_IN | {"personal": {"method": "ditto"}}),
    "fedbn": ("train", NORMALIZED | {"personal": {"method": "fedbn"}}),
    "frozen-buffers": ("train", {"model": NORMALIZED["model"] | {"buffers": "frozen"}}),
    "dropout": ("differentiate", {"task": {"loss": USER + "negative_log_likelihood"}}),
    "adam": ("differentiate", {"strategy": "gossip", "client": {"optimizer": "adam", "eps": 0.01, "lr": 0.01}}),
    "nesterov": ("differentiate", {"strategy": "scaffold", "client": {"clip_norm": 0.1, "nesterov": True, **HEAVY}}),
    "apfl": ("differentiate", {"personal": {"method": "apfl"}}),
    "dp-sgd": ("differentiate", PRIVATE),
    "dp-sgd-fedbabu": ("differentiate", PRIVATE | BUILT_IN | {"personal": {"method": "fedbabu"}}),
    "dp-sgd-loss": ("backward", PRIVATE | {"task": {"loss": USER + "smoothed"}}),
    "loss": ("backward", {"task": {"loss": USER + "smoothed"}}),
    "moon": ("backward", NORMALIZED | {"strategy": "moon"}),
    "moon-epochs": ("backward", {"strategy": "moon", "client": {"local_epochs": 2, **HEAVY}}),
    "moon-augment": ("backward", {"strategy": "moon", "client": {"augment": ["flip"], "clip_norm": 0.5}}),
    "moon-fedrep": ("backward", {"client": {"objective": "moon"}, "personal": {"method": "fedrep"}}),
    "fedproto": ("backward", {"personal": {"method": "fedproto"}}),
    "fedntd": ("backward", {"strategy": "fedntd"}),
    "fedsam": ("backward", {"strategy": "fedsam"}),
    "fedsam-statistics": ("backward", NORMALIZED | {"strategy": "fedsam"}),
    "two-views": ("backward", hooked("TwoViews")),
    "feature-penalty": ("backward", hooked("FeaturePenalty")),
    "input-penalty": ("backward", NORMALIZED | hooked("InputPenalty")),
    "only-features": ("backward", hooked("OnlyFeatures", **HEAVY)),
    "only-parameters": ("forward", hooked("OnlyParameters")),
    "only-head": ("forward", NORMALIZED | hooked("OnlyHead", **HEAVY)),
    "saliency": ("backward", NORMALIZED | hooked("Saliency")),
    "quiet-penalty": ("backward", hooked("QuietPenalty")),
    "quiet-penalty-statistics": ("backward", NORMALIZED | hooked("QuietPenalty", **HEAVY)),
    "reversal": ("backward", BUILT_IN | hooked("Reversal")),
    "in-place": ("backward", {"model": {"name": USER + "Means"}} | hooked("ChangesInPlace", **HEAVY)),
    "means": ("train", {"model": {"name": USER + "Means"}}),
    "noisy": ("differentiate", hooked("Noisy")),
    "smaller": ("differentiate", NORMALIZED | hooked("Smaller")),
    "per-example": ("backward", hooked("MedianGradient")),
    "on-step": ("differentiate", NORMALIZED | hooked("Extrapolate")),
}


def read_model(result):
    with np.load(result.folder / "params.npz") as arrays:
        return np.concatenate([array.ravel() for array in arrays.values()])


def read_kernel(result):
    return result.summary["engine"]["training"].split(",")[0]


def assert_runs_agree(ours, theirs):
    assert ours.status == theirs.status == "completed"
    np.testing.assert_allclose(read_model(ours), read_model(theirs), atol=2e-6, rtol=1e-5)
    losses = [pd.read_csv(result.folder / "rounds.csv")[["train_loss", "test_loss"]] for result in (ours, theirs)]
    np.testing.assert_allclose(*losses, rtol=1e-5)


@pytest.mark.parametrize(
    "method",
    full_except(
        METHODS,
        "augment",
        "fedprox",
        "scaffold",
        "gossip",
        "fedrep",
        "fedbn",
        "dropout",
        "adam",
        "dp-sgd",
        "loss",
        "moon",
        "fedsam",
        "input-penalty",
        "quiet-penalty",
        "on-step",
    ),
)
def test_a_method_runs_in_the_library_and_agrees_with_pytorch(method, run, calls):
    function, settings = METHODS[method]
    theirs = run("torch", **settings)
    assert not calls
    ours = run("auto", **settings)
    assert read_kernel(ours) == "native" != read_kernel(theirs)
    assert calls[function] >= 8
    assert_runs_agree(ours, theirs)


@pytest.mark.parametrize(
    ("function", "settings", "options"),
    [
        ("train", BUILT_IN | {"strategy": "fedvarp"}, {"clip_norm": 1.0}),
        ("train", NORMALIZED | {"strategy": "scaffold"}, HEAVY),
        ("train", BUILT_IN | {"strategy": "feddyn"}, {"proximal_mu": 2.0, **HEAVY}),
        ("descend", {"task": {"loss": USER + "smoothed"}}, HEAVY),
        (None, BUILT_IN | {"personal": {"method": "fedbabu"}}, {}),
    ],
)
def test_clipping_in_the_library_has_the_bits_of_clipping_in_pytorch(
    function, settings, options, run, calls, monkeypatch
):
    settings = settings | {"client": {"clip_norm": 0.1} | options}
    monkeypatch.setattr(client, "can_clip", lambda *_: False)
    expected, before = read_model(run(**settings)), calls.copy()
    monkeypatch.setattr(client, "can_clip", can_clip)
    assert read_model(run(**settings)).tobytes() == expected.tobytes()
    # Without AVX2, PyTorch rounds differently, and then keeps the step.
    if function and HAS_AVX2:
        assert calls[function] >= 2 * before[function] + 8


@pytest.mark.parametrize("options", [{"optimizer": "adam"}, {"optimizer": "adamw"}, {"weight_decay": 0.0}])
def test_adam_in_the_library_has_the_bits_of_adam_in_pytorch(options, run, monkeypatch):
    settings, take, steps = {"client": {"optimizer": "adam", "weight_decay": 0.1} | options}, AdamStep.take, []
    monkeypatch.setattr(AdamStep, "take", lambda *arguments: (steps.append(arguments[1].rate), take(*arguments)))
    found = read_model(run(**settings))
    assert steps.count(0.05) == 16 or not HAS_AVX2
    monkeypatch.setattr(client, "can_take_adam_step", lambda *_: False)
    assert read_model(run(**settings)).tobytes() == found.tobytes()


@pytest.mark.parametrize("joined", [1, 40, 1000])
def test_test_batches_that_run_in_a_row_give_the_results_of_single_ones(joined, run, monkeypatch):
    monkeypatch.setattr(evaluation.Evaluator, "batch_size", 5)
    monkeypatch.setattr(evaluation, "_JOINED_OUTPUTS", joined)
    found = run(rounds=1).final
    monkeypatch.setattr(evaluation.Evaluator, "_run_test_batches", lambda self, ks: map(self._run_test_batch, ks))
    expected = run(rounds=1).final
    assert (found["test_loss"], found["test_accuracy"]) == (expected["test_loss"], expected["test_accuracy"])


def test_the_library_reads_the_same_batches_as_python(run, monkeypatch):
    own = run(**METHODS["augment"][1])
    monkeypatch.setattr(Dataset, "open", lambda *_: None)
    assert read_model(run(**METHODS["augment"][1])).tobytes() == read_model(own).tobytes()


@pytest.mark.parametrize(
    ("cause", "settings"),
    full_except(
        [
            ("GELU", {"model": {"name": USER + "with_gelu"}}),
            ("dilation", {"model": {"name": USER + "with_dilation"}}),
            ("client.accumulate", {"client": {"accumulate": 2}}),
            ("client.lane", {"client": {"lane": 2}}),
            ("client.work", {"client": {"work": "zeroth_order"}} | BUILT_IN),
            ("feature_layer second", hooked("ImageFeaturePenalty")),
        ],
        0,
        2,
        5,
    ),
)
def test_native_names_what_it_cannot_run_and_auto_uses_pytorch(cause, settings, run):
    with pytest.raises(ScenarioError, match=rf"client\.kernel.*{cause}") as caught:
        run(**settings)
    assert caught.value.exit_code == 2
    chosen = run("auto", **settings)
    assert read_kernel(chosen) != "native"
    assert read_model(chosen).tobytes() == read_model(run("torch", **settings)).tobytes()


def test_a_library_that_disagrees_with_pytorch_is_not_used(run, monkeypatch):
    step = Network.take_step
    monkeypatch.setattr(
        Network, "take_step", lambda network, batch, rate, loss: step(network, batch, 1.05 * rate, loss)
    )
    with pytest.raises(ScenarioError, match=r"torch\.optim"):
        run()


def test_the_rounding_of_a_deep_network_is_no_disagreement(run):
    assert read_kernel(run(model={"name": USER + "deep"}, rounds=1, client={"lr": 1e-4})) == "native"


def test_a_tiny_model_agrees_with_the_lanes_of_pytorch(run):
    ours, theirs = run("auto", model={"name": "linear"}), run("torch", model={"name": "linear"})
    assert (read_kernel(ours), read_kernel(theirs)) == ("native", "dense")
    assert_runs_agree(ours, theirs)


@pytest.mark.parametrize("method", full_except(["moon", "adam"], "adam"))
def test_hosts_and_a_resumed_run_give_the_same_bits(method, run, quick_hosts):
    settings = METHODS[method][1] | {"checkpoint": {"every": 1}}
    expected = read_model(run(**settings)).tobytes()
    assert read_model(run(**settings, engine={"kind": "processes", "nodes": 2, "hosts": 2})).tobytes() == expected
    half = run(**settings, rounds=1)
    assert read_model(fedsim.resume(half.folder, rounds=2)).tobytes() == expected


@pytest.mark.parametrize("kernel", ["native", "torch"])
def test_overflow_ends_a_run_in_the_same_way(run, kernel):
    with pytest.raises(NonFiniteError, match="round 1, client 0"):
        run(kernel, client={"lr": 1e30}, **BUILT_IN)


def test_a_failed_allocation_is_an_error(run, monkeypatch):
    allocate = memory.allocate
    monkeypatch.setattr(memory, "allocate", lambda size: allocate(size + (1 << 56)))
    with pytest.raises(CapacityError):
        run(**BUILT_IN)


def test_a_signal_interrupts_a_client_that_would_train_for_an_hour():
    x, y, steps = torch.zeros(64, 1000), torch.zeros(64, dtype=torch.int64), 10**6
    network, _ = open_network(torch.nn.Sequential(torch.nn.Linear(1000, 1000)), x, y)
    network.use_optimizer(Sgd())
    with pytest.raises(ClientTimeoutError), enforce_deadline(0.2):
        network.train(Examples(x.numpy(), y.numpy()), 0, [64] * steps, [0.1] * steps)
