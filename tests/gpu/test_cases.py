"""Every kernel, model, strategy and kind of user code gives the CPU's results on a GPU, up to rounding."""

from pathlib import Path

import numpy as np
import pytest

from tests.gpu import simulated_cuda
from tests.gpu.scenarios import BASE, IMAGES, NUMBERS, TEXT, own, parameters, ref, run, scenario

# PyTorch warns when vmap loops over an operation, and that the simulated device has no cuDNN.
pytestmark = [pytest.mark.usefixtures("data_files"), pytest.mark.filterwarnings("ignore::UserWarning")]

EXAMPLES = Path(__file__).parents[2] / "examples"
GOSSIP = {"name": "gossip", "preset": "corrected", "topology": {"kind": "ring"}}
GATE = {
    *(
        "kernel dense, epochs of unequal length",
        "kernel dense, activations",
        "kernel vmap",
        "kernel sequential",
        "kernel quadratic",
    ),
    *("model lenet, lane auto", "model embedding-gru, lane auto", "model linear-regression, mse"),
    *("augmentation, lane auto", "scaffold, lane auto", "strategy fisher", "clip_update and server noise"),
    *("uplink topk", "buffered server, lanes of several versions", "evaluation per client", "gossip"),
    "gossip with tracking, a codec and private layers",
    *("custom batch norm, buffers average", "custom dropout", "custom work that keeps tensors", "work zeroth_order"),
    *("custom loss with class weights", "custom metric with a buffer"),
}
"""One case for each feature. The others run in `./check --full`."""
CASES = []


def add(name, client=None, *, source=None, random=False, idle=False, **sections):
    """Add a case. A `random` model draws other numbers on a GPU; an `idle` case does not compute there."""
    marks = [] if name in GATE else [pytest.mark.full]
    CASES.append(pytest.param(source or scenario(client, **sections), random, idle, id=name, marks=marks))


add("kernel dense")
add("kernel dense, epochs of unequal length", {"local_steps": None, "local_epochs": 1, "batch_size": 64})
add("kernel dense, activations", model=own("activations"))
add("kernel vmap", model=own("softsign"))
add("kernel sequential", {"lane": 1})
add(
    "kernel quadratic",
    {"batch_size": None},
    idle=True,
    model={"name": "point", "init": [4.0]},
    data={"dataset": "quadratic", "centers": [[0.0], [2.0]]},
)
add("model linear", model={"name": "linear"})
add("model linear-regression, mse", model={"name": "linear-regression"}, data=NUMBERS)
add("loss huber", data=NUMBERS, task={"loss": "huber"})
add("loss bce", data=NUMBERS | {"path": "labels.npz"}, task={"loss": "bce"})
add("data synthetic", data={"dataset": "synthetic", "clients": 4})
for lane in ("auto", 1):
    for model in ("lenet", "cnn"):
        add(f"model {model}, lane {lane}", {"lane": lane}, model={"name": model}, data=IMAGES)
    for model in ("embedding-gru", "transformer-tiny"):
        add(f"model {model}, lane {lane}", {"lane": lane}, model={"name": model}, data=TEXT)
    add(f"gossip with adam, lane {lane}", {"optimizer": "adam", "lr": 0.001, "lane": lane}, strategy=GOSSIP)
    add(
        f"momentum, decay, proximal, clip_norm, lane {lane}",
        {"momentum": 0.9, "weight_decay": 0.01, "proximal_mu": 0.1, "clip_norm": 0.5, "lane": lane},
    )
    add(f"augmentation, lane {lane}", {"augment": ["crop", "flip"], "lane": lane}, data=IMAGES)
    add(f"scaffold, lane {lane}", {"lane": lane}, strategy={"name": "scaffold"})
add(
    "model resnet18-gn",
    {"local_steps": 1, "batch_size": 2, "lr": 0.001},
    model={"name": "resnet18-gn"},
    data=IMAGES | {"clients": 2},
    rounds=1,
    participation={"kind": "full"},
)
for name in ("adamw", "adagrad"):
    add(f"optimizer {name}", {"optimizer": name, "lr": 0.001})
for name in ("feddyn", "amplified_scaffold", "fedadmm", "mime-lite", "fedhyper"):
    add(f"correction {name}", strategy={"name": "fedavg", "correction": {"name": name}})
add("correction scaffnew", {"local_steps": 1}, strategy={"name": "scaffnew"}, participation={"kind": "full"})
for name in ("fedstale", "fedvarp", "mifa", "fedau", "fednova", "fedexp", "fisher", "focus"):
    add(f"strategy {name}", strategy={"name": name})
for name in ("fedawe", "fedpbc", "fedsteer"):
    add(f"strategy {name}", strategy={"name": name})
add("strategy fedstale, per client", strategy={"name": "fedstale", "beta": "per_client"})
add("strategy ifca", strategy={"name": "ifca", "clusters": 2, "inner": {"name": "fedavg"}})
add(
    "strategy ifca, custom module",
    model=own("tanh"),
    strategy={"name": "ifca", "clusters": 2, "inner": {"name": "fedavg"}},
)
add("strategy fisher, custom module", model=own("norm"), strategy={"name": "fisher"})
add("clip_update and server noise", {"clip_update": 0.05}, strategy={"name": "fedavg", "server_noise": 0.1})
PRIVATE = {"clip": 0.5, "noise": 0.5, "delta": 1e-3}
# A GPU draws other noise than the CPU.
CLIPPED = {"kind": "dp_sgd", "clip": 0.5, "noise": 0.0}
add("dp_sgd", privacy=CLIPPED)
add("dp_sgd, lenet", model={"name": "lenet"}, data=IMAGES, privacy=CLIPPED)
add("dp_sgd, custom module", model=own("tanh"), privacy=CLIPPED)
add("local noise", privacy={"kind": "local", **PRIVATE})
add("central noise, adaptive", privacy={"kind": "central", "adaptive": {"count_noise": 1}, **PRIVATE})
add("uplink topk", uplink={"codec": "topk", "k": 0.1, "feedback": "ef21"})
BUFFERED = {"server": {"kind": "buffered", "buffer": 3}, "devices": {"jitter": 1.0}, "rounds": 5}
add("buffered server, lanes of several versions", strategy={"name": "ca2fl"}, **BUFFERED)
add("buffered server, scaffold", strategy={"name": "fedasync", "correction": {"name": "scaffold"}}, **BUFFERED)
add("uplink qsgd", uplink={"codec": "qsgd"})
add("probe", strategy={"name": "fedstale"}, probe={"every": 2, "draws": 5})
add("evaluation per client", evaluate={"every": 3, "clients": "all", "personal_epochs": 1})
add(
    "evaluation with several metrics",
    evaluate={"every": 3, "clients": "all"},
    task={"metrics": ["accuracy", "f1", "top_k"]},
)
add("gossip", strategy=GOSSIP)
add(
    "gossip with tracking, a codec and private layers",
    {"clip_update": 0.5},
    strategy=GOSSIP | {"tracking": True, "consensus_lr": 0.5, "weights": "examples"},
    uplink={"codec": "topk", "k": 0.5},
    personal={"method": "fedper"},
    evaluate={"clients": "all", "last_seen": True},
)
add("gossip with moon and momentum", {"objective": {"name": "moon"}, "momentum": 0.5}, strategy=GOSSIP)
for kind in ("dp_sgd", "local"):
    add(f"gossip with {kind}", strategy=GOSSIP, privacy={"kind": kind, "clip": 1.0, "noise": 0.0})
add(
    "gossip with pulls",
    {"momentum": 0.5},
    strategy={"name": "gossip", "preset": "churn"},
    participation={"kind": "schedule", "cohorts": [[0, 1], [1, 2, 3]]},
)
add("gossip, custom batch norm", strategy=GOSSIP, model=own("norm"))
add("gossip, regression metrics", strategy=GOSSIP, data=NUMBERS)
add("gossip, text metrics", strategy=GOSSIP, data=TEXT, model={"name": "embedding-gru"})
add("gossip, custom metric function", strategy=GOSSIP, task={"metrics": ["accuracy", ref("hit")]})
add("gossip, custom metric class", strategy=GOSSIP, task={"metrics": ["accuracy", ref("Hits")]})
add("custom chain of linear layers", model=own("chain"))
for mode in ("average", "local", "frozen"):
    add(f"custom batch norm, buffers {mode}", model=own("norm", buffers=mode))
add("custom batch norm, buffers frozen, lane 1", {"lane": 1}, model=own("norm", buffers="frozen"))
add("custom dropout", model=own("dropout"), random=True)
add("custom constant buffer", model=own("Table"))
add("custom buffer that is not persistent, lane 1", {"lane": 1}, model=own("Table", persistent=False))
add("custom lstm", model=own("Lstm"))
add("custom lstm that calls flatten_parameters", model=own("Lstm", flatten=True))
add(
    "custom lstm, fisher",
    model=own("Lstm"),
    strategy={"name": "fisher"},
    data=BASE["data"] | {"clients": 200, "partition": {"kind": "iid"}},
    participation={"kind": "uniform", "size": 1},
)
add("custom attention", model=own("Attention"))
add("custom adaptive pooling to 1x1", model=own("pooled", side=1))
add("custom adaptive pooling to 2x2", model=own("pooled", side=2), engine=BASE["engine"] | {"deterministic": False})
add("custom loss, custom module", model=own("tanh"), task={"loss": ref("smooth")})
add("custom loss, shipped model", task={"loss": ref("smooth")})
add("custom loss with class weights", model=own("tanh"), task={"loss": ref("Weighted")})
add("custom work", {"work": ref("Proximal")})
add("custom work, dropout", {"work": ref("Proximal")}, model=own("dropout"), random=True)
add("custom work, batch norm", {"work": ref("Proximal")}, model=own("norm"))
add("custom work that keeps tensors", {"work": ref("Keeps")})
add("work zeroth_order", {"work": "zeroth_order", "samples": 2, "local_steps": None})
add("work zeroth_order, dropout", {"work": "zeroth_order", "local_steps": None}, model=own("dropout"), random=True)
add("custom loss with class weights, shipped model", task={"loss": ref("Weighted")})
add("custom loss object with a tensor", task={"loss": ref("Scaled")})
add("custom metric with a buffer", task={"metrics": ["accuracy", ref("WeightedHits")]})
add("gossip, custom metric with a buffer", strategy=GOSSIP, task={"metrics": ["accuracy", ref("WeightedHits")]})
for name in ("my_model", "lora_tiny", "fedins", "my_data", "my_strategy", "scaffold_by_hand", "flower_client"):
    add(f"example {name}", source=EXAMPLES / name / "scenario.yaml", random=name in ("my_model", "flower_client"))


def test_every_gate_case_exists():
    assert {case.id for case in CASES} >= GATE


@pytest.mark.parametrize(("source", "random", "idle"), CASES)
def test_a_gpu_run_equals_the_cpu_run(source, random, idle):
    # The number of nodes is part of the hash, and its default differs on one GPU.
    short = {"rounds": 1, "engine__kind": "serial", "engine__nodes": 2} if isinstance(source, Path) else {}
    if simulated_cuda.installed():
        simulated_cuda.reset()
    cpu = run(source, "cpu", **short)
    assert not simulated_cuda.installed() or simulated_cuda.counts()["ops"] == 0
    gpu = run(source, "cuda", **short)
    assert not simulated_cuda.installed() or idle or simulated_cuda.counts()["ops"] > 0
    assert gpu["scenario_hash"] == cpu["scenario_hash"]
    if random:
        assert run(source, "cuda", **short)["params_sha256"] == gpu["params_sha256"]
        return
    assert np.abs(parameters(cpu) - parameters(gpu)).max() < 1e-4
    for name, value in cpu["final"].items():
        if name.startswith(("test_", "client_acc", "personal_")):
            assert gpu["final"][name] == pytest.approx(value, rel=1e-3, abs=5e-3, nan_ok=True), name
