"""Scenarios for the LoRA tests, and functions that read their results."""

import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.models.lora import Lora
from fedsim.models.lora.layers import add_adapters, merge_adapters
from tests.lora.modules import OneLayer

MODULES = Path(__file__).with_name("modules.py")
METHODS = ("fedit", "ffa", "rolora", "fedex", "fedsa")
LAYOUTS = ("conv1d", pytest.param("linear", marks=pytest.mark.full))
A, B = "layer.lora_A.default.weight", "layer.lora_B.default.weight"


def full_only(*cases):
    """Mark cases that only the full test run includes."""
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.full) for case in cases]


def all_methods(*methods):
    """Return all LoRA methods as test cases. Those not in `methods` run only in the full test run."""
    return [*methods, *full_only(*(method for method in METHODS if method not in methods))]


def run(scenario, **overrides):
    done = fedsim.run(scenario, out=Path(tempfile.mkdtemp(dir=".")) / "run", **overrides)
    assert done.status == "completed"
    return done


def digits(method, norm=False, buffers="average", **sections):
    """Return a scenario with two adapted layers and a head."""
    lora = {"rank": 2, "alpha": 4, "targets": ["first", "second"], "train": ["head"], "method": method}
    return {
        "name": "lora",
        "rounds": 4,
        "data": {"dataset": "digits", "clients": 5, "partition": {"kind": "dirichlet", "alpha": 1.0}},
        "model": {"name": f"{MODULES}:Classifier", "norm": norm, "buffers": buffers, "lora": lora},
        "client": {"local_steps": 2, "batch_size": 8, "lr": 0.2, "lane": 1},
        "participation": {"kind": "bernoulli", "probabilities": 0.6},
        "evaluate": {"every": 4},
        "engine": {"kind": "serial", "nodes": 2},
    } | sections


def one_layer(method, base, layout, x, y, *, rank=1, alpha=1, **sections):
    """Return a regression scenario for one matrix. Client i has the examples x[i] (k, n) and y[i] (k, m)."""
    x, y = np.asarray(x, np.float32), np.asarray(y, np.float32)
    clients = np.arange(len(x)).repeat(x.shape[1])
    name = Path(tempfile.mkdtemp(dir=".")).absolute() / "data.npz"
    np.savez(name, x=np.concatenate(x), y=np.concatenate(y), client=clients, x_test=x[0], y_test=y[0])
    lora = {"rank": rank, "alpha": alpha, "targets": ["layer"], "method": method}
    return {
        "name": "lora",
        "rounds": 1,
        "data": {"dataset": "npz", "path": str(name), "partition": {"kind": "natural"}},
        "model": {
            "name": f"{MODULES}:OneLayer",
            "base": np.asarray(base, float).tolist(),
            "layout": layout,
            "lora": lora,
        },
        "task": {"loss": "mse"},
        "engine": {"kind": "serial", "nodes": min(2, len(x))},
    } | sections


def tensors(done):
    with np.load(done.folder / "params.npz") as arrays:
        return dict(arrays)


def table(done):
    return pd.read_csv(done.folder / "rounds.csv").set_index("round")


def weight(scenario, state):
    """Return the matrix W (m, n) that a `one_layer` model computes with, and check that merging keeps it."""
    model = scenario["model"]
    module = OneLayer(model["base"], model["layout"])
    add_adapters(module, Lora(**model["lora"] | {"targets": ("layer",)}))
    module.load_state_dict({name: torch.tensor(value) for name, value in state.items()})
    identity = torch.eye(len(model["base"][0]))
    with torch.no_grad():
        found = module(identity).T
        merge_adapters(module)
        assert set(module.state_dict()) <= {"layer.weight", "layer.bias"}
        torch.testing.assert_close(module(identity).T, found)
    return found.numpy()
