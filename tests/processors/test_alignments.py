"""On this process's branch of MKL, a product does not depend on where its operands lie in memory."""

import pytest
import torch

from fedsim.clients import mkl

PRODUCTS = {
    "forward": lambda x, weight: x @ weight.T,
    "batched": lambda x, weight: torch.bmm(x[None], weight[None].mT),
    "vector": lambda x, weight: weight @ x[0],
    "gradient": lambda x, weight: weight.T @ weight,
}
SIZES = [(1, 64, 10), (7, 67, 33), (2, 13, 1), (1, 200, 1), (3, 1, 5), (32, 784, 200)]


def shift(tensor, offset):
    return torch.empty(tensor.numel() + offset)[offset:].view(tensor.shape).copy_(tensor)


@pytest.mark.parametrize("name", PRODUCTS)
def test_a_product_has_the_same_bits_at_any_alignment(name):
    if not str(mkl.fix_branch()).startswith("AVX"):
        pytest.skip("other code may depend on the alignment, which is why the kernels copy their operands")
    generator = torch.Generator().manual_seed(0)
    for examples, features, outputs in SIZES:
        x, weight = (torch.randn(rows, features, generator=generator) for rows in (examples, outputs))
        expected = PRODUCTS[name](x, weight)
        for first, second in [(1, 0), (0, 1), (4, 4), (8, 8), (3, 5)]:
            assert torch.equal(PRODUCTS[name](shift(x, first), shift(weight, second)), expected)
