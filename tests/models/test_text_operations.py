"""The faster operations of text models give what PyTorch's give."""

import pytest
import torch
from torch.nn import functional

from fedsim.clients.kernels.text import dropout, frozen_products
from fedsim.clients.kernels.text.fast_operations import use_fast_operations
from fedsim.system import heap_growth


@pytest.fixture(autouse=True)
def seeded():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield


@pytest.mark.parametrize("p", [0.1, 0.7])
def test_dropout_drops_its_share_in_every_column_and_keeps_the_mean(p):
    dropped, again = (dropout.drop_out(torch.ones(100_001, 4), p) for _ in range(2))
    assert (dropped == 0).float().mean(0).tolist() == pytest.approx([p] * 4, abs=0.005)
    assert float(dropped.max()) == pytest.approx(1 / (1 - p), rel=1e-4)
    assert float((dropped + again == 0).float().mean()) == pytest.approx(p * p, abs=0.005)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"is_causal": True, "scale": 0.7},
        {"attn_mask": torch.ones(5, 5, dtype=torch.bool).triu()},
        {"attn_mask": torch.ones(5, 5, dtype=torch.bool).triu(1)},  # The last token attends to none.
        {"attn_mask": torch.eye(5)},
    ],
)
def test_attention_is_pytorchs_and_drops_its_share_of_weights(options):
    inputs = torch.randn(3, 200, 2, 5, 4, requires_grad=True)
    found = dropout.attend(*inputs, dropout_p=1e-12, **options)
    expected = functional.scaled_dot_product_attention(*inputs, **options)
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(output.sin().sum(), inputs) for output in (found, expected)))
    some, every = (dropout.attend(*inputs[:2], torch.eye(5), dropout_p=p, **options) for p in (0.25, 0.0))
    assert float(some.count_nonzero() / every.count_nonzero()) == pytest.approx(0.75, abs=0.02)


@pytest.mark.parametrize("copies", [0, 1, 2])
def test_products_are_right_with_any_copies_and_follow_the_weights_that_train(copies, monkeypatch):
    module = torch.nn.Sequential(torch.nn.Linear(400, 400, bias=False).requires_grad_(False), torch.nn.Linear(400, 400))
    monkeypatch.setattr(frozen_products, "MAX_PACKED_BYTES", copies * module[0].weight.nbytes)
    fast = use_fast_operations(torch.device("cpu"), frozen_products.FrozenProducts(module))
    x = torch.randn(3, 7, 400, requires_grad=True)
    sparse = torch.zeros_like(x)
    sparse[:, 0] = sparse[1, 4, 9] = 1
    for gradient in torch.randn_like(x), sparse:
        with fast:
            found = module[0](x)
        torch.testing.assert_close(*(torch.autograd.grad(output, x, gradient) for output in (found, module[0](x))))
        with fast, torch.no_grad():
            module[1].weight.neg_()
            found = module(x)
        torch.testing.assert_close(found, module(x))


def test_memory_is_released_only_once_it_outgrows_a_step(monkeypatch):
    sizes = [100, 104, 110, 108, 112, 120, 90, 113]
    released = []
    monkeypatch.setattr(heap_growth, "_read_resident_bytes", lambda: sizes[0])
    monkeypatch.setattr(heap_growth, "release_freed_memory", lambda: released.append(sizes[0]))
    trimmer = heap_growth.HeapTrimmer()
    while sizes:
        trimmer.end_step()
        del sizes[0]
    assert released == [110, 120]
