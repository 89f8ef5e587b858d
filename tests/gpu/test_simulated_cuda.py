"""The simulated device behaves like CUDA in the ways that the other tests of this folder rely on."""

import numpy as np
import pytest
import torch

from tests.gpu import simulated_cuda


@pytest.mark.parametrize(
    "attempt",
    [
        pytest.param(lambda x: x + torch.ones(3), id="mixed devices"),
        pytest.param(lambda x: x.numpy(), id="numpy()"),
        pytest.param(np.asarray, id="asarray"),
        pytest.param(lambda x: x.normal_(generator=torch.Generator()), id="CPU generator"),
        pytest.param(lambda x: torch.ones(3)[x.long()], id="GPU index into a CPU tensor"),
        pytest.param(lambda x: x.to("cuda:99"), id="missing GPU"),
    ],
)
def test_the_device_rejects_what_cuda_rejects(attempt):
    x = torch.ones(3, device="cuda")
    with pytest.raises((RuntimeError, TypeError)):
        attempt(x)


@pytest.mark.simulated
def test_the_device_counts_transfers_operations_and_synchronizations():
    simulated_cuda.reset()
    assert (torch.ones(4).to("cuda") * 2).sum().item() == 8
    counts = simulated_cuda.counts()
    assert (counts["up"], counts["up_bytes"], counts["ops"], counts["waits"]) == (1, 16, 3, 2)


@pytest.mark.simulated
def test_the_device_runs_out_of_memory():
    with simulated_cuda.memory(1000), pytest.raises(torch.OutOfMemoryError):
        torch.ones(1000, device="cuda")
