import pytest
import torch

from fedsim.clients import gpu


@pytest.mark.parametrize(
    ("installed", "advised"),
    [("2.9.1+cu130", "2.9.1"), ("2.15.0", "2.14.0"), ("2.16.0+cu132", "2.14.0"), ("2.13.0a0+git1", "2.14.0")],
)
def test_the_advice_for_an_old_gpu_names_a_build_that_exists(monkeypatch, installed, advised):
    monkeypatch.setattr(torch, "__version__", installed)
    monkeypatch.setattr(gpu, "get_gpu_name", lambda: "Tesla V100")
    error = gpu.explain_gpu_error(RuntimeError("CUDA error: no kernel image is available for execution on the device"))
    assert f"torch=={advised}+cu126" in str(error)
