"""The library's layers for sequences against PyTorch in float64, and the ways in which users write them."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedsim.clients.kernels.native.examples import Batch
from fedsim.clients.kernels.native.network import Sgd
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.plugins.errors import PluginError
from tests.native.networks import compute_gradient, flatten, open_network
from tests.native.sequence_networks import draw_sequence_network
from tests.native.test_layers import assert_tensors_agree

TOKENS = torch.arange(20).reshape(4, 5) % 7
LABELS = torch.tensor([0, 2, 1, 2])


def cross_entropy(output, y):
    return functional.cross_entropy(output.flatten(0, -2), y.flatten())


def run_exactly(module, x, y, loss=cross_entropy):
    """Return the output, the loss and the gradient in float64."""
    exact = deepcopy(module).double()
    torch.manual_seed(0)
    output = exact(x.double() if x.is_floating_point() else x)
    value = loss(output, y)
    return output.detach(), value.item(), flatten(torch.autograd.grad(value, list_trainable_parameters(exact)))


def assert_agrees(module, x, y, loss=cross_entropy):
    _, expected_loss, expected = run_exactly(module, x, y, loss)
    network, batch = open_network(module, x, y)
    value, gradient = compute_gradient(network, batch)
    assert value == pytest.approx(expected_loss, rel=2e-5)
    assert_tensors_agree(network, gradient, expected)

    # Nothing that an earlier client has left in memory matters, nor how large that memory has grown.
    network.forward(network.draw_masks(Batch.from_tensors(torch.cat([x, x, x]))))
    for block in network.memory.blocks:
        block.fill(np.nan)
    assert compute_gradient(network, batch)[1].tobytes() == gradient.tobytes()
    assert_tensors_agree(network, compute_gradient(network, batch, loss)[1], expected)

    network, batch = open_network(module.eval(), x)
    output = network.predict(batch)
    np.testing.assert_allclose(output, run_exactly(module, x, y, loss)[0], rtol=1e-4, atol=1e-4)
    np.testing.assert_array_equal(output, network.forward(*batch.split(1))[0])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(30), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(30, 200))])
def test_a_random_network_has_pytorchs_gradients_and_outputs(seed):
    assert_agrees(*draw_sequence_network(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_each_example_has_its_own_clipped_gradient(seed):
    module, x, y = draw_sequence_network(seed, mixes_examples=False)
    rows = np.stack([run_exactly(module.eval(), x[k : k + 1], y[k : k + 1])[2] for k in range(len(x))])
    norms = np.linalg.norm(rows, axis=1)
    bound = 0.9 * float(np.median(norms))
    network, batch = open_network(module, x, y)
    total = np.zeros(rows.shape[1], np.float32)
    network.add_clipped_gradients(batch, total, bound, lambda z, y: sum(map(cross_entropy, z.split(1), y.split(1))))
    assert_tensors_agree(network, total, np.minimum(1, bound / norms) @ rows)


class Net(nn.Module):
    def __init__(self, body, kind=nn.LSTM, **options):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.rnn, self.out = nn.Embedding(9, 6), kind(6, 6, **options), nn.Linear(6, 3)
        self.body = body

    def forward(self, x):
        return self.body(self, x)


def each_step(net, x):
    return net.out(net.rnn(net.embed(x))[0])


def flattened_parameters(net, x):
    net.rnn.flatten_parameters()
    states, (_, _) = net.rnn(net.embed(x.type(torch.long)), None)
    _ = states[:, 0]
    return net.out(torch.relu_(states[:, -1, :]))


def zero_state(net, x):
    h = torch.zeros(2, x.size(0), 6, dtype=net.out.weight.dtype).requires_grad_().to(x.device)
    return net.out(net.rnn(net.embed(x), (h.detach(), torch.zeros_like(h)))[1][0][-1])


def time_first(net, x):
    steps = net.embed(x.t())
    length, batch, width = steps.shape
    states, _ = net.rnn(steps, hx=steps.new_zeros((1, batch, width)))
    return net.out(states)[length - 2]


def final_state(net, x):
    return net.rnn(net.embed(x).permute(1, 0, 2))[1]


@pytest.mark.parametrize(
    ("body", "options"),
    [
        (flattened_parameters, {"batch_first": True}),
        (zero_state, {"batch_first": True, "num_layers": 2}),
        (time_first, {"kind": nn.GRU}),
        (lambda net, x: each_step(net, x)[:, :].permute(0, 2, 1)[..., -1], {"batch_first": True}),
        (lambda net, x: each_step(net, x.t()).mean(0), {}),
        (lambda net, x: net.out(final_state(net, x).squeeze(0)), {"kind": nn.GRU}),
        (lambda net, x: net.out(final_state(net, x).view(-1, 6)), {"kind": nn.GRU}),
        (lambda net, x: net.out(final_state(net, x).mean(0)), {"kind": nn.GRU, "bidirectional": True}),
    ],
)
def test_idioms(body, options):
    assert_agrees(Net(body, **options), TOKENS, LABELS)


def test_the_classes_may_come_before_the_steps():
    net = Net(lambda net, x: torch.transpose(each_step(net, x), 1, 2), batch_first=True)
    assert_agrees(net, TOKENS, TOKENS % 3, functional.cross_entropy)


@pytest.mark.parametrize(
    ("body", "named"),
    [
        (each_step, "batch_first"),
        (lambda net, x: each_step(net, x.t()), "not the batch"),
        (lambda net, x: each_step(net, x.t())[:, -1], "getitem"),
        (lambda net, x: each_step(net, x.t()).reshape(x.size(0), -1), "reshape"),
        (lambda net, x: final_state(net, x)[1][-1], "cell state"),
        (lambda net, x: net.rnn(net.embed(x.t()), final_state(net, x))[0][-1], "other than zeros"),
        (lambda net, x: functional.linear(net.embed(x), net.embed.weight), "used twice"),
        (lambda net, x: net.embed(x) @ net.embed.weight.t(), "tied"),
    ],
)
def test_what_stays_with_pytorch_is_named(body, named):
    with pytest.raises(UnsupportedError, match=named):
        open_network(Net(body), TOKENS)


def test_packing_is_named():
    class Packing(Net):
        def forward(self, x):
            steps = nn.utils.rnn.pack_padded_sequence(self.embed(x), (x >= 0).sum(1), batch_first=True)
            return self.out(self.rnn(steps)[1][0][-1])

    with pytest.raises(UnsupportedError, match="pack_padded_sequence"):
        open_network(Packing(None), TOKENS)


@pytest.mark.parametrize("term", [None, "decay", "velocity", "shift", "start"])
def test_a_step_moves_the_unused_rows_of_an_embedding_as_the_optimizer_says(term):
    results = []
    for level in ("descend", "take_step", "train"):
        y = (TOKENS % 3).where(TOKENS > 1, -100)
        network, batch = open_network(Net(each_step, batch_first=True), TOKENS, y)
        weights = network.arrays["weights"]
        terms = {term: 0.1 if term == "decay" else np.ones_like(weights)} if term else {}
        network.use_optimizer(Sgd(momentum=0.9, pull=0.2, **terms))
        if level == "descend":
            network.descend(compute_gradient(network, batch)[1], 0.1)
        elif level == "take_step":
            network.take_step(batch, 0.1)
        else:
            network.train(batch.examples, 0, [4], [0.1])
        results.append(weights.tobytes())
    assert len(set(results)) == 1


@pytest.mark.parametrize("steps", [1, 3])
def test_training_from_a_given_start_leaves_the_update(steps):
    network, batch = open_network(Net(each_step, batch_first=True), TOKENS, TOKENS % 3)
    weights = network.arrays["weights"]
    start, update = weights.copy(), np.full_like(weights, np.nan)
    network.train(batch.examples, 0, [4] * steps, [0.1] * steps)
    network.load(update, network.arrays["statistics"])
    network.train(batch.examples, 0, [4] * steps, [0.1] * steps, start)
    assert update.tobytes() == (weights - start).tobytes()


def test_a_split_batch_counts_all_its_labels_and_may_have_none():
    net, x = Net(each_step, nn.GRU, batch_first=True), TOKENS.repeat(70, 1)
    y = x % 3
    y[:200, 1:] = -100
    assert_agrees(net, x, y)
    loss, gradient = compute_gradient(*open_network(net, x, torch.full_like(x, -100)))
    assert (loss, gradient.any()) == (0, False)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_a_vanishing_gradient_never_becomes_subnormal_and_nan_spreads(kind):
    net = Net(lambda net, x: each_step(net, x)[:, -1], kind, batch_first=True)
    net.embed = nn.Embedding(300, 6)
    network, batch = open_network(net, torch.arange(300)[None], LABELS[:1])
    sizes = np.abs(compute_gradient(network, batch)[1])
    assert np.finfo(np.float32).tiny < sizes[sizes > 0].min() < 1e-20
    network.arrays["weights"][0] = np.nan
    assert np.isnan(compute_gradient(network, batch)[0])


def test_a_token_or_a_label_outside_its_range_is_an_error():
    network, _ = open_network(Net(each_step, batch_first=True), TOKENS, TOKENS % 3)
    for shift, named in {-1: "negative", 3: "token 9", 2**40: f"token {2**40 + 6}", 0.5: "no integer"}.items():
        with pytest.raises(PluginError, match=f"0 to 8.*{named}"):
            network.predict(Batch.from_tensors(TOKENS + shift))
    for labels in (TOKENS % 4, TOKENS % 3 - 1, TOKENS[:, :4] % 3, LABELS):
        with pytest.raises(IndexError):
            compute_gradient(network, Batch.from_tensors(TOKENS, labels))
