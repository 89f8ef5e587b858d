"""The modules of a host share one copy of a frozen base on the GPU, and its features are cached."""

import pytest
import torch
from torch import nn

import fedsim
from fedsim.models.modules.shared_frozen_weights import share_frozen_parameters
from tests.clients.test_feature_cache import CACHED, FixesNorm, scenario  # noqa: F401


def test_two_modules_share_the_base_on_the_device():
    first, second = (nn.Embedding.from_pretrained(torch.arange(2.0**21).view(-1, 2)) for _ in range(2))
    for module in (first, second):
        share_frozen_parameters(module, torch.device("cuda"))
        module.to("cuda")
    assert first.weight.is_cuda
    assert first.weight.data_ptr() == second.weight.data_ptr()
    assert second(torch.tensor([3], device="cuda")).cpu().tolist() == [[6, 7]]


def test_cached_features_give_the_results_of_the_cpu(scenario, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("fedsim.clients.kernels.cached_features.MIN_FLOPS_TO_LEAVE_LANES", {"cpu": 0, "cuda": 0})
    cpu, gpu = (
        fedsim.run(scenario, model=FixesNorm, engine__device=name, out=tmp_path / name) for name in ("cpu", "cuda")
    )
    assert CACHED in gpu.summary["engine"]["training"]
    assert gpu.final["test_loss"] == pytest.approx(cpu.final["test_loss"], abs=1e-4)
