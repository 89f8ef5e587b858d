"""fedsim imports and trains on a PyTorch without `torch.jit` and without the private names that it binds at import."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import fedsim

# PyTorch's own code still needs these names, so they vanish only for the code outside the installed libraries.
PROGRAM = """
import json, sys, types
import torch
import torch.utils._python_dispatch

class Reduced(types.ModuleType):
    def __getattribute__(self, name):
        if name in REMOVED[super().__getattribute__("__name__")]:
            frame = sys._getframe(1)
            while frame.f_globals["__name__"].startswith(("pkgutil", "importlib", "_frozen_importlib")):
                frame = frame.f_back
            if frame.f_globals["__name__"].startswith("fedsim"):
                raise AttributeError(name)
        return super().__getattribute__(name)

    def __getattr__(self, name):
        if name in REMOVED[self.__name__] or "__getattr__" not in vars(self):
            raise AttributeError(name)
        return vars(self)["__getattr__"](name)

REMOVED = {
    "torch": {"jit", "_fused_sgd_", "_log_softmax_backward_data", *(name for name in dir(torch) if "_foreach" in name)},
    "torch.jit": {name for name in dir(torch.jit) if not name.startswith("__")},
    "torch._C": {"DisableTorchFunction", "_are_functorch_transforms_active", "_jit_set_profiling_mode"},
    "torch._C._nn": {"pad"},
    "torch._utils": {"_flatten_dense_tensors"},
    "torch.nn.modules.batchnorm": {"_BatchNorm", "_NormBase"},
    "torch.nn.modules.conv": {"_ConvNd"},
    "torch.utils._python_dispatch": {"TorchDispatchMode"},
}
for name in REMOVED:
    sys.modules[name].__class__ = Reduced

import fedsim
from fedsim.models.modules import torch_private

assert torch_private.TorchScriptError is ValueError and torch_private.foreach_add is not torch._foreach_add
for name, scenario in json.loads(sys.argv[1]).items():
    fedsim.run(scenario, out=f"reduced/{name}")
"""
NET = """
from torch import nn

def Net():
    frozen = nn.Conv2d(1, 2, 3).requires_grad_(False)
    return nn.Sequential(frozen, nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(64, 10))
"""
BASE = {"name": "s", "rounds": 2, "data": {"dataset": "digits", "clients": 3}, "engine": {"kind": "serial"}}
CLIENT = {"local_steps": 2, "batch_size": 8, "lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}
SCENARIOS = {
    "built-in": BASE | {"model": {"name": "mlp", "hidden": [8]}, "client": CLIENT},
    "custom": BASE | {"model": {"name": "./net.py:Net"}, "client": CLIENT},
    "alone": BASE
    | {"model": {"name": "./net.py:Net"}, "client": CLIENT | {"lane": 1}, "strategy": {"name": "fedprox"}},
}


@pytest.mark.slow
def test_a_built_in_and_a_custom_model_train_to_the_same_result(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    done = subprocess.run([sys.executable, "-c", PROGRAM, json.dumps(SCENARIOS)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    for name, scenario in SCENARIOS.items():
        fedsim.run(scenario, out=f"whole/{name}")
        with np.load(f"whole/{name}/params.npz") as whole, np.load(f"reduced/{name}/params.npz") as reduced:
            # Without the private names, another kernel may train, which rounds differently.
            for key in whole:
                np.testing.assert_allclose(reduced[key], whole[key], atol=1e-5, err_msg=f"{name}: {key}")
