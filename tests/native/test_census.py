"""The layers and idioms of the 20 recurrent models in common federated libraries, rebuilt at a small size."""

import pytest
import torch
from torch import nn

from fedsim.clients.kernels.tracing.table import UnsupportedError
from tests.native.networks import Function, open_network
from tests.native.test_sequence_layers import LABELS, TOKENS, Net, assert_agrees, each_step

pytestmark = pytest.mark.slow

SERIES = torch.linspace(-9, 9, 120).sin().reshape(4, 5, 6)
FIRST = {"batch_first": True}
STACKED = FIRST | {"num_layers": 2}


def last(net, x):
    return net.out(net.rnn(net.embed(x))[0][:, -1])


def flattened(net, x):
    net.rnn.flatten_parameters()
    return last(net, x)


def from_zeros(net, x):
    h = torch.zeros(1, x.size(0), 6, dtype=x.dtype).requires_grad_().detach()
    states, _ = net.rnn(x.reshape(x.size(0), x.size(1), x.size(2)), (h, h) if isinstance(net.rnn, nn.LSTM) else h)
    return net.out(states[:, -1, :])


def packed(net, x):
    steps = nn.utils.rnn.pack_padded_sequence(net.embed(x), (x >= 0).sum(1), batch_first=True)
    return net.out(net.rnn(steps)[1][0][-1])


def chain(net, x):
    return net.out(net.embed(x))


def build(body, options, **parts):
    net = Net(body, **options)
    for name, part in parts.items():
        setattr(net, name, part())
    return net


def padded():
    return nn.Embedding(9, 6, padding_idx=0)


def frozen():
    return nn.Embedding.from_pretrained(torch.randn(9, 6))


def head(width):
    return lambda: nn.Sequential(nn.Dropout(0.2), nn.Linear(width, 4), nn.ReLU(), nn.Linear(4, 3))


def sequential():
    return nn.Sequential(nn.LSTM(6, 6, dropout=0.1, **STACKED), Function(lambda pair: pair[0][:, -1]), nn.Linear(6, 3))


BOTH_WAYS = FIRST | {"bidirectional": True}
NATIVE = {
    "FedML, FedAvg": lambda: build(last, STACKED, embed=padded),
    "FedML, Shakespeare": lambda: build(lambda n, x: each_step(n, x).transpose(1, 2), STACKED, embed=padded),
    "FedLab, Shakespeare": lambda: build(last, STACKED, embed=padded),
    "FedLab, sentiment": lambda: build(last, STACKED | BOTH_WAYS | {"dropout": 0.2}, embed=padded, out=head(12)),
    "Flower, FedMeta": lambda: build(flattened, STACKED | {"dropout": 0.5}),
    "FederatedScope": lambda: build(lambda n, x: each_step(n, x).permute(0, 2, 1)[:, :, -1], STACKED),
    "FedEM": lambda: build(lambda n, x: each_step(n, x).permute(0, 2, 1), STACKED),
    "FedDyn": lambda: build(lambda n, x: n.out(n.rnn(n.embed(x).permute(1, 0, 2))[0][-1]), {"num_layers": 2}),
    "FL in PyTorch, Shakespeare": lambda: build(chain, {}, rnn=nn.Identity, out=sequential),
    "FL in PyTorch, Sent140": lambda: build(chain, {}, embed=frozen, rnn=nn.Identity, out=sequential),
    "forecasting, LSTM": lambda: build(from_zeros, FIRST, embed=nn.Identity),
    "forecasting, GRU": lambda: build(from_zeros, FIRST | {"kind": nn.GRU}, embed=nn.Identity),
    "FedAIoT, WISDM": lambda: build(lambda n, x: n.out(n.rnn(x)[0].flatten(1)), FIRST, embed=nn.Identity, out=head(30)),
    "FedAIoT, CASAS": lambda: build(lambda n, x: last(n, x.long()), BOTH_WAYS, embed=padded, out=head(12)),
    "FedAIoT, UT-HAR": lambda: build(
        lambda n, x: n.out(n.rnn(x.view(-1, 5, 6).permute(1, 0, 2))[1][-1]), {"kind": nn.GRU}, embed=nn.Identity
    ),
}
LEFT_TO_PYTORCH = {
    "FedML, Stack Overflow": (each_step, {}, "batch_first"),
    "FedScale": (lambda n, x: nn.functional.linear(n.rnn(n.embed(x.t()))[0][-1], n.embed.weight), {}, "used twice"),
    "PFLlib, LSTM": (packed, STACKED, "pack_padded_sequence"),
    "PFLlib, BiLSTM": (lambda n, x: torch.stack([row[-1] for row in each_step(n, x)]), FIRST, "loops"),
    "pfl-research": (lambda n, x: n.rnn(n.embed(x))[0] @ n.embed.weight.t(), FIRST, "tied"),
}


@pytest.mark.parametrize("name", NATIVE)
def test_the_library_has_the_gradients_of(name):
    net = NATIVE[name]()
    x = TOKENS if isinstance(net.embed, nn.Embedding) else SERIES
    assert_agrees(net, x, LABELS if net(x).ndim == 2 else TOKENS % 3, nn.functional.cross_entropy)


@pytest.mark.parametrize("name", LEFT_TO_PYTORCH)
def test_the_others_get_a_reason(name):
    body, options, reason = LEFT_TO_PYTORCH[name]
    with pytest.raises(UnsupportedError, match=reason):
        open_network(Net(body, **options), TOKENS)
