"""What a worker on a GPU sets at its start."""

import subprocess
import sys

import pytest

CODE = """
import sys, torch
from fedsim.clients.reproducible_numerics import configure_gpu, restoring_gpu_settings

with restoring_gpu_settings():
    configure_gpu(deterministic=True)
    assert torch.get_deterministic_debug_mode() == 2
    assert "torch._dynamo" not in sys.modules
    from torch._inductor import config
    assert getattr(config, "deterministic", True)
assert not torch.are_deterministic_algorithms_enabled()
assert not getattr(config, "deterministic", False)
"""


@pytest.mark.slow
@pytest.mark.full
def test_deterministic_algorithms_reach_the_compiler_without_importing_it():
    subprocess.run([sys.executable, "-c", CODE], check=True)
