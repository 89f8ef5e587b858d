"""What a real GPU does and the simulated device does not: sticky errors, TF32, caches and emulated bfloat16."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import fedsim
from fedsim.cli import main
from fedsim.clients import gpu
from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.kernels import data_loading
from fedsim.core import ClientError
from tests.gpu.scenarios import run, scenario

NET = """
import os
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Linear(64, 16), nn.Linear(16, 10)

    def forward(self, x):
        out = self.b(self.a(x.flatten(1)))
{}
        return out
"""
STICKY = """
        if x.is_cuda and (os.environ.get("BROKEN") == str(os.getpid()) or not out.isfinite().all()):
            os.environ["BROKEN"] = str(os.getpid())
            raise RuntimeError("CUDA error: device-side assert triggered")
"""


def custom(code, **sections):
    Path("net.py").write_text(NET.format(code))
    client = {"lane": 1, "local_steps": 5}
    return scenario(client, data={"dataset": "digits", "clients": 4}, model={"name": "./net.py:Net"}, **sections)


@pytest.mark.full  # It starts a worker process.
@pytest.mark.parametrize("in_process", [True, False])
def test_a_device_side_assert_fails_only_its_own_run_of_a_sweep(in_process, monkeypatch, request):
    monkeypatch.setenv("BROKEN", "")
    if in_process:
        request.getfixturevalue("quick_studies")
    Path("s.yaml").write_text(json.dumps(custom(STICKY, sweep={"client.lr": [1e30, 0.1, 0.05]})))
    assert main(["sweep", "s.yaml", "--device", "cuda", "--out", "out"]) != 0
    statuses = [json.loads(path.read_text())["status"] for path in Path("out").glob("*/summary.json")]
    assert sorted(statuses) == ["completed", "completed", "failed"]


def test_a_device_side_assert_is_not_dropped_as_one_clients_error(monkeypatch):
    monkeypatch.setenv("BROKEN", "")
    with pytest.raises(ClientError) as caught:
        fedsim.run(custom(STICKY, on_client_error="drop"), engine__device="cuda", client__lr=1e30)
    assert isinstance(caught.value, gpu.CudaContextError)


@pytest.mark.skipif(not hasattr(torch.backends, "fp32_precision"), reason="needs PyTorch 2.9")
@pytest.mark.parametrize("place", ["cuda.matmul", "cudnn.conv", "cudnn"])
def test_fp32_precision_is_overridden_during_a_run_and_restored(place):
    owner = eval(f"torch.backends.{place}")
    chosen = "ieee" if place == "cudnn.conv" else "tf32"
    check = """
        settings = torch.backends.cuda.matmul, torch.backends.cudnn.conv
        assert not x.is_cuda or {one.fp32_precision for one in settings} == {"ieee"}
    """
    before, owner.fp32_precision = owner.fp32_precision, chosen
    try:
        run(custom(check), engine__tf32=False)
        assert owner.fp32_precision == chosen
    finally:
        owner.fp32_precision = before


def test_tf32_does_not_make_the_checks_choose_a_slower_kernel():
    # Like TF32, this gives other errors in a batched product than in a plain one.
    noise = """
        if x.is_cuda and torch.backends.cuda.matmul.allow_tf32 and torch._C._functorch.is_batchedtensor(x):
            out = out * 1.1
    """
    source = custom(noise)
    del source["client"]["lane"]
    exact, fast = (run(source, engine__tf32=choice)["engine"]["training"] for choice in (False, True))
    assert "vmap" in exact
    assert fast == exact


def test_the_dataset_is_not_copied_through_pinned_memory(monkeypatch):
    shapes, upload = [], data_loading.upload_to_gpu
    monkeypatch.setattr(data_loading, "upload_to_gpu", lambda x, device: shapes.append(x.shape) or upload(x, device))
    data = fedsim.scenario.from_dict(scenario()).load_data()
    run(scenario())
    assert shapes
    assert data.x.shape not in shapes


def test_pytorchs_cache_counts_as_free_memory(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (10, 100))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: 80)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda device: 20)
    assert [TrainingDevice("cuda").has_free_memory(nbytes) for nbytes in (20, 21)] == [True, False]


@pytest.mark.parametrize("is_native", [True, False])
def test_emulated_bfloat16_warns_once(is_native, monkeypatch, caplog):
    monkeypatch.setattr(
        torch.cuda, "is_bf16_supported", lambda including_emulation=True: is_native or including_emulation
    )
    gpu.warn_if_bfloat16_is_emulated.cache_clear()
    run(scenario({"precision": "bfloat16"}))
    assert len([record for record in caplog.records if record.name == gpu.log.name]) == (not is_native)


def test_a_mac_is_told_that_mps_is_not_supported(monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_built", lambda: True)
    assert "MPS" in gpu.explain_missing_cuda()


WITHOUT_COMPILER = """
import os
import pytest, torch

def multiply():
    return torch.bmm(torch.ones(2, 3, 1, device="cuda"), torch.ones(2, 1, 3, device="cuda"))

pytest.raises(RuntimeError, multiply).match("C compiler")
from tests.gpu.scenarios import NUMBERS, run, scenario

assert "dense" in run(scenario(data=NUMBERS, task={"loss": "mse"}))["engine"]["training"]
pytest.raises(RuntimeError, multiply).match("C compiler")
"""


@pytest.mark.simulated
@pytest.mark.skipif(not hasattr(torch.backends, "python_native"), reason="this PyTorch compiles no kernels by itself")
def test_mlp_with_one_output_needs_no_compiler_or_home_even_if_pytorch_was_imported_first(data_files):
    assert torch.bmm(torch.ones(2, 3, 1, device="cuda"), torch.ones(2, 1, 3, device="cuda")).all()
    environment = {name: value for name, value in os.environ.items() if name != "TORCH_DISABLE_NATIVE_JIT"}
    environment["PYTHONPATH"] += f"{os.pathsep}{Path(__file__).parents[2]}"
    environment |= {"PATH": "", "HOME": "/dev/null", "XDG_CACHE_HOME": "/dev/null"}
    done = subprocess.run([sys.executable, "-c", WITHOUT_COMPILER], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
