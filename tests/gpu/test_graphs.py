"""The kernel `graphs` gives the sequential kernel's bits, by replays where they are safe and eagerly elsewhere."""

import sys
from pathlib import Path

import numpy as np
import pytest
import torch

import fedsim
from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.kernels.graphs import slot
from fedsim.clients.kernels.graphs.capture import GraphStream
from fedsim.core import NonFiniteError
from tests.clients.fakes import full_except
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import IMAGES, TEXT, own, run, scenario

MODELS = Path(__file__).with_name("graph_models.py")
EVEN = {"dataset": "digits", "clients": 4}
UNEVEN = {"dataset": "digits", "clients": 60, "partition": {"kind": "dirichlet", "alpha": 1.0}}


def model(name, **options):
    return {"name": f"{MODELS}:{name}", **options}


def hook(name, **options):
    return {"client": {"hooks": [model(name, **options)]}}


def build(client=None, **sections):
    common = {"data": EVEN, "participation": {"kind": "uniform", "size": 3}, "engine": {"kind": "serial", "nodes": 1}}
    return scenario({"local_steps": 3, "batch_size": 4} | (client or {}), **common | sections)


def run_sequentially(source, **overrides):
    summary = run(source, client__kernel="torch", client__lane=1, **overrides)
    assert summary["engine"]["training"].startswith("sequential")
    return summary


def read_result(summary):
    return summary["params_sha256"], fedsim.open_run(summary["folder"]).rounds.query(
        "metric == 'train_loss'"
    ).value.tolist()


@pytest.fixture
def replays(monkeypatch):
    """The stream of each replayed pass."""
    streams, replay = [], slot._CapturedPass.replay
    monkeypatch.setattr(
        slot._CapturedPass, "replay", lambda *given: streams.append(torch.cuda.current_stream()) or replay(*given)
    )
    return streams


LORA = {"rank": 2, "targets": ["1"], "train": ["3"]}
REPLAYED = {
    "batch normalization": {"model": own("norm"), "client": {"momentum": 0.9, "weight_decay": 0.01}},
    "local buffers": {"model": own("norm", buffers="local")},
    "dropout": {"model": own("dropout"), "client": {"optimizer": "adam", "lr": 0.01, "clip_norm": 0.5}, "rounds": 6},
    "lstm": {"model": own("Lstm")},
    "gru": {"model": model("Recurrent")},
    "attention": {"model": model("Attention")},
    "lora": {"model": own("dropout", lora=LORA)},
    "rolora": {"model": own("dropout", lora=LORA | {"method": "rolora"}), "rounds": 5},
    "bfloat16": {"client": {"precision": "bfloat16"}},
    "accumulation": {"client": {"accumulate": 2}},
    "adamw": {"client": {"optimizer": "adamw", "weight_decay": 0.1, "lr": 0.01}, "rounds": 6},
    "adagrad": {"client": {"optimizer": "adagrad"}},
    "nesterov": {"client": {"momentum": 0.9, "nesterov": True, "proximal_mu": 0.1}},
    "decay": {"client": {"lr_decay": 0.8, "local_steps": 6}},
    "schedule": {"client": {"schedule": {"kind": "cosine", "rounds": 3}, "local_steps": 6}},
    "unequal clients": {"data": UNEVEN, "client": {"local_steps": None, "local_epochs": 1}, "rounds": 12},
    "augmentation": {
        "data": IMAGES,
        "model": {"name": "cnn", "channels": [4], "dense": []},
        "client": {"augment": ["crop"]},
    },
    "tokens": {"data": TEXT, "model": {"name": "transformer-tiny", "width": 8, "layers": 1}},
    "unused parameter": {"model": model("Unused"), "client": {"optimizer": "adam", "weight_decay": 0.1}},
    "edited weights": {"model": model("Clamping")},
    "gossip": {"strategy": {"name": "gossip"}, "client": {"optimizer": "adam", "local_steps": 6}},
    "buffered": {"server": {"kind": "buffered", "buffer": 3}, "devices": {"steps_per_s": 1}, "strategy": "fedbuff"},
    **{name: {"strategy": name} for name in ("scaffold", "feddyn", "fednova", "fedlc", "fedntd", "fedsam")},
    "fedhyper": {"strategy": {"name": "fedavg", "correction": {"name": "fedhyper"}}},
    "moon": {"strategy": "moon", "model": own("norm")},
    "fedper": {"personal": {"method": "fedper"}},
    "ditto with moon": {"personal": {"method": "ditto"}, "strategy": "moon"},
    "a user's hook": hook("Hook"),
    "a batch hook": hook("Mirror"),
}
IN_GATE = "batch normalization", "dropout", "lstm", "attention", "lora", "bfloat16", "schedule", "unequal clients"


@pytest.mark.parametrize("name", full_except(REPLAYED, *IN_GATE, "scaffold", "moon", "a user's hook"))
def test_replays_give_the_bits_of_the_sequential_kernel(name, replays, data_files):
    source = build(**REPLAYED[name])
    expected = run_sequentially(source)
    assert not replays
    found = run(source, client__kernel="graphs")
    assert found["engine"]["training"].startswith("graphs")
    assert read_result(found) == read_result(expected)
    assert len(replays) > 10
    assert len(set(replays)) > 1


HABITS = {
    "random": "random numbers on the CPU",
    "numpy": "random numbers on the CPU",
    "torch.rand": "random numbers on the CPU",
    "counter": "counter",
    "branch": "reads a value",
    "item": "reads a value",
    "mask": "reads a value",
    "constant": "copies a tensor",
    "replaced buffer": "replaces a tensor",
    "unsaved buffer": "not saved",
}
EAGER = {
    **{habit: ({"model": model("Net", habit=habit)}, reason) for habit, reason in HABITS.items()},
    **{f"step.{name}": (hook("Hook", reads=name), f"step.{name}") for name in ("round", "client", "number", "lr")},
    "closure": ({"model": model("Closure")}, "copies of the model"),
    "cumulative statistics": ({"model": model("counting_norm")}, "reads a value"),
    "recurrent dropout": ({"model": model("Recurrent", dropout=0.5)}, "cuDNN"),
    "reseeded dropout": ({"model": own("dropout"), "strategy": "fedsam"}, "another result"),
    "dp-sgd": ({"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 0.5, "delta": 1e-3}}, "step."),
}


@pytest.mark.parametrize("name", full_except(EAGER, "random", "counter", "branch", "item", "step.round", "closure"))
def test_what_a_replay_would_get_wrong_trains_eagerly_and_says_why(name):
    sections, reason = EAGER[name]
    source = build(**sections)
    found = run(source, client__kernel="graphs")
    assert read_result(found) == read_result(run_sequentially(source))
    assert found["engine"]["training"].startswith("sequential")
    assert reason in found["engine"]["training"]


@pytest.mark.parametrize("habit", full_except(["random", "counter", "branch", "item"], "random", "item"))
def test_a_model_that_first_misbehaves_in_a_later_round_is_still_right(habit, replays):
    def set_switch(round, metrics):
        for module in [*sys.modules.values()]:
            if getattr(module, "__file__", None) == str(MODELS):
                module.Net.is_late = 2 <= round < 4

    source = build(model=model("Net", habit=habit, late=True), rounds=4)
    found = run(source, client__kernel="graphs", callbacks=set_switch)
    assert len(replays) > 10
    assert read_result(found) == read_result(run_sequentially(source, callbacks=set_switch))
    assert read_result(found) != read_result(run_sequentially(source))
    assert "no graphs" in found["engine"]["training"]


def test_a_wrong_replay_is_found_in_a_later_check(monkeypatch):
    replay, is_broken = slot._CapturedPass.replay, []

    def replay_wrongly(*given):
        result = replay(*given)
        result.gradients[0].add_(len(is_broken))
        return result

    monkeypatch.setattr(slot._CapturedPass, "replay", replay_wrongly)
    source = build(model=model("Net"), rounds=4)
    found = run(source, client__kernel="graphs", callbacks=lambda round, _: is_broken.append(1) if round == 3 else None)
    assert "another result" in found["engine"]["training"]
    assert read_result(found) == read_result(run_sequentially(source))


def test_a_hook_that_overflows_in_a_replay_is_named():
    labels = np.arange(40) % 2 + (np.arange(40) >= 30)
    np.savez(
        "few.npz",
        x=np.eye(40, dtype=np.float32),
        y=labels,
        x_test=np.eye(40)[:3],
        y_test=np.arange(3),
        own=np.arange(40) // 10,
    )
    data = {"dataset": "npz", "path": "few.npz", "partition": {"kind": "natural", "column": "own"}}
    source = build(**hook("Overflowing"), data=data, participation={"kind": "schedule", "cohorts": [[0], [0], [0, 3]]})
    with pytest.raises(NonFiniteError, match=r"round 3, client 3.*Overflowing.adjust_loss"):
        run(source, client__kernel="graphs")


def test_slots_follow_the_free_memory(monkeypatch):
    source = build({"kernel": "graphs"})
    expected = run(source)
    answers = iter([True])
    monkeypatch.setattr(TrainingDevice, "has_free_memory", lambda self, nbytes: bool(nbytes) and next(answers, False))
    found = run(source)
    assert "up to 2 clients" in found["engine"]["training"]
    assert read_result(found) == read_result(expected)


@pytest.mark.parametrize(("room", "training"), [(2, "graphs, trains one client"), (0, "memory")])
def test_running_out_of_memory_lowers_the_slots(room, training, monkeypatch):
    capture, streams = GraphStream.capture, []

    def capture_if_there_is_room(stream, work):
        if stream not in streams:
            streams.append(stream)
        if streams.index(stream) >= room:
            return capture(stream, lambda: torch.empty(1 << 50, device="cuda"))
        return capture(stream, work)

    monkeypatch.setattr(GraphStream, "capture", capture_if_there_is_room)
    source = build(model=own("dropout"))
    found = run(source, client__kernel="graphs")
    assert training in found["engine"]["training"]
    assert read_result(found) == read_result(run_sequentially(source))


def test_a_worker_says_why_it_trains_eagerly():
    source = build({"kernel": "graphs"}, model=model("Net", habit="item"), rounds=1)
    assert "reads a value" in run(source, engine__kind="processes", engine__hosts=1)["engine"]["training"]


def test_a_cpu_trains_one_client_at_a_time():
    assert "graphs need a GPU" in run(build({"kernel": "graphs"}), "cpu")["engine"]["training"]


def test_the_device_replays_operations_and_no_python():
    stream = GraphStream(torch.device("cuda"))
    x = torch.ones(2, device="cuda")
    calls = []

    def work():
        calls.append(1)
        return x.mul_(1 + len(calls)) + torch.rand(2, device="cuda")

    with stream.activate():
        torch.cuda.manual_seed(5)
        noise = torch.rand(2, device="cuda")
        graph, result = stream.capture(work)
        assert x.tolist() == [1, 1]
        for expected in 2, 4:
            stream.generator.manual_seed(5)
            graph.replay()
            assert torch.equal(result, noise + expected)
    assert calls == [1]


@pytest.mark.simulated
def test_the_simulated_device_refuses_a_wait_in_a_capture():
    stream = GraphStream(torch.device("cuda"))
    x = torch.ones((), device="cuda")
    with stream.activate(), pytest.raises(RuntimeError, match="capturing"):
        stream.capture(x.item)
    simulated_cuda.reset()
    assert x.item() == simulated_cuda.counts()["waits"] == 1
