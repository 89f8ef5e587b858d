"""A pretrained model trains on a GPU as it does on the CPU."""

import numpy as np
import pytest

import fedsim
from fedsim.clients.kernels.text.splitting import MAX_TOKENS
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import parameters, run
from tests.models.pretrained import save_model, write_table

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # The simulated device has no cuDNN.

TABLE = {"dataset": "table", "path": "train.jsonl", "client": "author"}
CASES = {
    "gpt2": ("causal_lm", TABLE | {"prompt": "review", "response": "answer"}),
    "bert": ("sequence_classification", TABLE | {"text": "review", "label": "stars"}),
    "vit": ("image_classification", {"dataset": "npz", "path": "small.npz", "clients": 2}),
}


@pytest.mark.parametrize("kind", ["gpt2", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("bert", "vit"))])
def test_a_gpu_run_equals_the_cpu_run(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table("train.jsonl", 30, 0)
    np.savez("small.npz", x=np.random.default_rng(0).random((20, 3, 6, 6)), y=np.arange(20) % 2)
    head, data = CASES[kind]
    model = {"name": "huggingface", "path": save_model(kind, "base"), "head": head, "lora": {"targets": "all-linear"}}
    scenario = {"name": "gpu", "rounds": 2, "data": data, "model": model, "engine": {"kind": "serial"}}
    scenario["client"] = {"local_steps": 2, "batch_size": 4, "lr": 0.1}
    cpu = run(scenario, "cpu")
    if simulated_cuda.installed():
        simulated_cuda.reset()
    gpu = run(scenario, "cuda")
    assert not simulated_cuda.installed() or simulated_cuda.counts()["ops"] > 0
    assert np.abs(parameters(cpu) - parameters(gpu)).max() < 1e-4
    assert gpu["final"]["test_loss"] == pytest.approx(cpu["final"]["test_loss"], rel=1e-4)
    assert "adapter/adapter_model.safetensors" in gpu["files"]


def test_a_text_model_in_parts_resumes_to_equal_bits_on_a_gpu(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(MAX_TOKENS, "cuda", 30)
    write_table("train.jsonl", 30, 0)
    head, data = CASES["gpt2"]
    model = {"name": "huggingface", "path": save_model("gpt2", "base"), "head": head, "lora": {"dropout": 0.2}}
    scenario = {"name": "gpu", "data": data, "model": model, "engine": {"kind": "serial", "device": "cuda"}}
    scenario |= {"client": {"local_steps": 1, "batch_size": 4, "lr": 0.1}, "checkpoint": {"every": 1}}
    whole = fedsim.run(scenario, rounds=2, out="whole").summary
    resumed = fedsim.resume(fedsim.run(scenario, rounds=1, out="part").folder, rounds=2).summary
    assert "in parts" in whole["engine"]["training"]
    assert resumed["params_sha256"] == whole["params_sha256"]
