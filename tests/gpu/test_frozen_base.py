"""The modules of a host share one copy of a frozen base on the GPU."""

import torch
from torch import nn

from fedsim.models.modules.shared_frozen_weights import share_frozen_parameters


def test_two_modules_share_the_base_on_the_device():
    first, second = (nn.Embedding.from_pretrained(torch.arange(2.0**21).view(-1, 2)) for _ in range(2))
    for module in (first, second):
        share_frozen_parameters(module, torch.device("cuda"))
        module.to("cuda")
    assert first.weight.is_cuda
    assert first.weight.data_ptr() == second.weight.data_ptr()
    assert second(torch.tensor([3], device="cuda")).cpu().tolist() == [[6, 7]]
