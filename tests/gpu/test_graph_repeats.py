"""Any number of slots gives the sequential kernel's bits, each time, also with the models of another library."""

from pathlib import Path

import numpy as np
import pytest

from tests.clients.fakes import full_except
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import own, run, scenario
from tests.models.pretrained import VOCABULARY, save_model

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # The simulated device has no cuDNN.

MODELS = Path(__file__).with_name("graph_models.py")
HEADS = {"gpt2": "causal_lm", "llama": "causal_lm", "bert": "sequence_classification"}
IMAGE_MODELS = "ViT", "ConvNext", "Swin"


def build_sections(kind):
    if kind == "dropout":
        return {"model": own("dropout"), "data": {"dataset": "digits", "clients": 10}}
    random = np.random.default_rng(0)
    labels = np.arange(100) % 2
    if kind in IMAGE_MODELS:
        np.savez("data.npz", x=random.random((100, 3, 16, 16)), y=labels)
        model = {"name": f"{MODELS}:build_image_model", "family": kind}
    else:
        tokens = random.integers(5, VOCABULARY, (100, 9))
        np.savez("data.npz", x=tokens[:, :-1], y=tokens[:, 1:] if HEADS[kind] == "causal_lm" else labels)
        model = {"name": "huggingface", "path": save_model(kind, "base", dropout=0.1), "head": HEADS[kind]}
        model |= {"lora": {"targets": "all-linear"}} if kind == "gpt2" else {}
    return {"model": model, "data": {"dataset": "npz", "path": "data.npz", "clients": 10}}


@pytest.mark.parametrize("kind", full_except(["dropout", *HEADS, *IMAGE_MODELS], "dropout", "llama"))
def test_the_number_of_slots_changes_no_bit(kind):
    sections = build_sections(kind) | {"participation": {"kind": "full"}, "engine": {"kind": "serial", "nodes": 1}}
    source = scenario({"local_steps": 3, "batch_size": 4}, **sections, rounds=2)
    expected = run(source, client__kernel="torch", client__lane=1)["params_sha256"]
    # Only real streams can race, and a race may be rare.
    repeats = 1 if simulated_cuda.installed() else 20
    for slots in repeats * [1, 4, 10]:
        found = run(source, client__kernel="graphs", client__lane=slots)
        clients = "one client" if slots == 1 else f"up to {slots} clients"
        assert found["engine"]["training"].startswith(f"graphs, trains {clients}")
        assert found["params_sha256"] == expected
