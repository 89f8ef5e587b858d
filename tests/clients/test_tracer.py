"""A table computes what its module computes, and a module that no table expresses is refused."""

import copy
import math
import random

import pytest
import torch
from torch import nn
from torch.nn import functional

from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models.cnn import Cnn
from fedsim.models.lenet import LeNet
from fedsim.models.mlp import Mlp
from fedsim.models.mlp_dropout import MlpDropout
from fedsim.models.modules.input_output_hooks import add_input_output_hooks
from fedsim.models.resnet18_gn import ResNet18
from fedsim.models.resnet20 import ResNet20
from fedsim.models.vgg11 import Vgg11
from tests.clients.fakes import ragged
from tests.clients.test_own_modules import Written

SHAPE = (3, 12, 14)
OUTSIDE = nn.Conv2d(4, 4, 1)


def run_layer(layer, x, *others):
    match op := layer.operation:
        case ops.Dense():
            y = functional.linear(x, op.weight, op.bias)
        case ops.Convolution():
            padded = functional.pad(x, (op.padding[1], op.padding[1] + 1, op.padding[0], op.padding[0] + 1))
            y = functional.conv2d(padded, op.weight, op.bias, op.stride, 0, op.dilation, op.groups)
        case ops.Activation():
            y = getattr(functional, op.name)(x, **op.options)
        case ops.Pool(kind="max"):
            y = functional.max_pool2d(x, op.size, op.stride, op.padding, ceil_mode=True)
        case ops.Pool():
            y = functional.avg_pool2d(x, op.size, op.stride, op.padding, True, op.counts_padding)
        case ops.Dropout():
            y = (functional.dropout2d if op.channels else functional.dropout)(x, op.p)
        case ops.BatchNorm():
            y = functional.batch_norm(x, *op.running, op.weight, op.bias, op.uses_batch, op.momentum, op.eps)
        case ops.GroupNorm():
            y = functional.group_norm(x, op.groups, op.weight, op.bias, op.eps)
        case ops.Add():
            y = x + others[0]
        case ops.ScaleChannels():
            assert others[0][0].numel() == x.shape[1]
            y = x * others[0]
        case ops.Concatenate():
            y = torch.cat([x, *others], 1)
        case ops.Softmax():
            y = x.softmax(1)
        case ops.Subsample():
            y = x[:, :, :: op.stride[0], :: op.stride[1]]
        case ops.PadChannels():
            y = functional.pad(x, (0, 0, 0, 0, op.before, op.after))
        case ops.Reshape():
            y = x.reshape(-1, *layer.shape)
        case ops.LogSoftmax():
            y = x.log_softmax(1)
    return y[:, :, : layer.shape[1], : layer.shape[2]] if isinstance(op, ops.Convolution | ops.Pool) else y


def assert_table_equals(module):
    state, generator = copy.deepcopy(module.state_dict()), torch.get_rng_state()
    table = trace_table(module, SHAPE)
    assert all(map(torch.equal, module.state_dict().values(), state.values()))
    assert torch.equal(generator, torch.get_rng_state())
    values = [torch.randn((5, *SHAPE), generator=torch.Generator().manual_seed(0))]
    torch.manual_seed(0)
    for layer in table.layers:
        values.append(run_layer(layer, *(values[k] for k in layer.inputs)))
        assert values[-1].shape[1:] == layer.shape
    torch.manual_seed(0)
    torch.testing.assert_close(values[-1], module(values[0]), rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("training", [True, False])
@pytest.mark.parametrize(
    "config",
    [Mlp(), MlpDropout(), Cnn(), LeNet(), ResNet20()]
    + [pytest.param(large, marks=pytest.mark.full) for large in (Vgg11(), ResNet18())],
    ids=lambda config: config.name,
)
def test_built_in_models(config, training):
    torch.manual_seed(0)
    assert_table_equals(config.build_module(SHAPE, 4).train(training))


class Net(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.first, self.same = nn.Conv2d(3, 4, 3, padding=1), nn.Conv2d(4, 4, (2, 3), padding="same")
        self.relu, self.body, self.seen = nn.ReLU(inplace=True), body, []
        self.register_buffer("count", torch.zeros(()))

    def forward(self, x, features=False):
        return x if features else self.body(self, self.first(x))


def add_in_place(net, x):
    alias = x
    x += x.tanh()
    return alias + x


def change_a_view(net, x):
    flat = x.flatten(1)
    return x.relu_().flatten(1) + flat


def without_gradient(net, x):
    with torch.no_grad():
        y = x.tanh()
    return x + y


class Clip(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x

    @staticmethod
    def backward(ctx, gradient):
        return gradient.clamp(-1e3, 1e3)


@pytest.mark.filterwarnings("ignore:Using padding='same'")
@pytest.mark.parametrize(
    "body",
    [
        add_in_place,
        lambda net, x: net.same(net.relu(x)) + x,
        lambda net, x: torch.add(x.clone().relu_(), x),
        lambda net, x: functional.avg_pool2d(x, x.size()[2:]).squeeze(-1).squeeze(2),
        lambda net, x: functional.avg_pool2d(x, x.size(3) // 4, 2, 1, count_include_pad=False),
        lambda net, x: functional.adaptive_max_pool2d(x, (3, 2)).view(x.shape[0], -1).log_softmax(-1),
        lambda net, x: torch.mean(functional.dropout2d(x, 0.3), [-1, -2], keepdim=True).reshape((-1, 4)),
        lambda net, x: functional.pad(x[..., ::2, ::3], [0, 0, 0, 0, 1, 2], "constant", 0),
        lambda net, x: functional.conv2d(functional.group_norm(x, 2), net.same.weight, stride=(2, 1)),
        lambda net, x: functional.leaky_relu(functional.dropout(x, training=False), 0.3),
        lambda net, x: torch.cat([x, functional.relu6(x), x], 1),
        lambda net, x: torch.concat((x.mean((2, 3)), torch.cat([x], dim=-3).flatten(1)), dim=-1).softmax(1),
        lambda net, x: x * x.mean((2, 3), True).sigmoid(),
        lambda net, x: x * x.mean((2, 3)).view(*x.shape[:2], 1, 1).expand_as(x),
        lambda net, x: x.mean((2, 3), True).squeeze(),
        lambda net, x: x.relu() if x.dim() == 4 and x.shape[1:] == (4, 12, 14) and x.dtype == torch.float32 else x,
        lambda net, x: x + x.tanh() if x.shape == x.tanh_().shape and len(x.size()) == x.ndim else x,
        lambda net, x: x.view(-1, x.shape[1:].numel()).view(x.size(0), int(x.size(1) / 2), -1),
        lambda net, x: torch.reshape(x, (x.size(0), net.same.weight.size(0), math.prod(x.size()[2:]))),
        lambda net, x: nn.Sequential(nn.ReLU(), nn.Dropout(), nn.AvgPool2d(x.size(2) // 2))(x).flatten(x.ndim - 2),
        lambda net, x: torch.mul(x.mean((2, 3))[:, :, None, None], x),
    ],
)
def test_functional_spellings(body):
    assert_table_equals(Net(body))


@pytest.mark.parametrize(
    ("body", "named"),
    [
        (lambda net, x: Clip.apply(x), "Clip"),
        (without_gradient, "no_grad"),
        (change_a_view, "view"),
        (lambda net, x: x + x.detach(), "detach"),
        (lambda net, x: x + x.data, "data"),
        (lambda net, x: setattr(x, "data", x.relu()) or x, "data"),
        (lambda net, x: (x.register_hook(torch.neg), x)[1], "forward"),
        (lambda net, x: x / x.size(0), "batch size"),
        (lambda net, x: x * (x.shape[0] - 2), "batch size"),
        (lambda net, x: x.view(3, -1), "view"),
        (lambda net, x: x[:3], "getitem"),
        (lambda net, x: x.squeeze(0), "squeeze"),
        (lambda net, x: x if x.size(0) > 1 else x.relu(), "batch size"),
        (lambda net, x: x.view(int(x.size(0)), -1), "batch size"),
        (lambda net, x: [x for _ in range(x.shape[0])][-1], "batch size"),
        (lambda net, x: x if x.sum() > 0 else x.relu(), "values"),
        (lambda net, x: torch.stack([*x]), "loops"),
        (lambda net, x: nn.Conv2d(4, 4, 1)(x), "own making"),
        (lambda net, x: OUTSIDE(x), "not a submodule"),
        (lambda net, x: x + x.mean((2, 3), True).expand_as(x), "add"),
        (lambda net, x: x.softmax(0), "softmax"),
        (lambda net, x: x + x.mean((2, 3), True), "add"),
        (lambda net, x: torch.add(x, x, alpha=2), "add"),
        (lambda net, x: x * x, "mul"),
        (lambda net, x: x * x.mean(1, True), "mul"),
        (lambda net, x: torch.cat([x, x], 2), "cat"),
        (lambda net, x: torch.cat([x, x]), "cat"),
        (lambda net, x: x * random.random(), "random"),
        (lambda net, x: x.relu() if isinstance(x, torch.Tensor) else x, "branch"),
        (lambda net, x: setattr(net, "kept", x) or x, "kept"),
        (lambda net, x: net.seen.append(x) or x, "seen"),
        (lambda net, x: (net.count.add_(1), x)[1], "add_"),
        (lambda net, x: (functional.dropout(x), x)[1], "dropout"),
    ],
)
def test_what_a_table_cannot_express_is_named(body, named):
    net = Net(body)
    with pytest.raises(ops.UnsupportedError, match=named) as caught:
        trace_table(net, SHAPE)
    # The other faults show only after the whole pass. The kernel's refusal then names the line of `forward`.
    assert f" at {__file__}:" in str(caught.value) or named in ("Clip", "no_grad", "random", "branch", "kept", "seen")
    assert (net.seen, net.count, hasattr(net, "kept")) == ([], 0, False)


@pytest.mark.parametrize(
    "change",
    [
        lambda layer: layer.register_forward_hook(lambda *_: None),
        lambda layer: layer.register_full_backward_pre_hook(lambda *_: None),
        lambda layer: layer.weight.register_hook(lambda _: None),
        lambda layer: layer.bias.register_post_accumulate_grad_hook(lambda _: None),
        lambda layer: setattr(layer, "forward", layer.forward),
        lambda layer: setattr(layer, "padding_mode", "reflect"),
        nn.utils.parametrizations.weight_norm,
    ],
)
def test_a_changed_layer_is_named(change):
    net = Net(lambda net, x: x)
    change(net.first)
    with pytest.raises(ops.UnsupportedError, match="first"):
        trace_table(net, SHAPE)


@pytest.mark.parametrize(
    "body",
    [
        lambda net, x: functional.conv2d(torch.cat([x, x], 1), net.same.weight, groups=2),
        lambda net, x: functional.relu6(x),
        lambda net, x: x.sigmoid(),
        lambda net, x: x.flatten(1).softmax(1),
        lambda net, x: x * x.mean((2, 3), True),
        lambda net, x: x.squeeze(),
        lambda net, x: nn.ReLU()(x),
        lambda net, x: x if x.ndim == 4 else x[None],
        lambda net, x: {"logits": x, "other": x.tanh()},
    ],
)
def test_further_layers_and_outputs_are_traced(body):
    add_input_output_hooks(net := Net(body), None)
    assert trace_table(net, SHAPE).layers


def test_a_global_hook_is_refused():
    with nn.modules.module.register_module_forward_hook(lambda *_: None), pytest.raises(ops.UnsupportedError):
        trace_table(nn.Linear(2, 2), (2,))


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def choose_kernel(family, middle, kernel="torch", hook=None):
    def make(_, classes):
        first = (nn.Conv2d(1, 2, 3), nn.Flatten()) if family == "tuned_sequential" else (nn.Flatten(), nn.Linear(16, 8))
        module = nn.Sequential(*first, Apply(middle), nn.Tanh(), nn.Linear(8, classes))
        if hook:
            module[-1].weight.register_hook(hook)
        return module

    return Trainer(Written(make=make), LocalTrainingConfig(kernel=kernel), ragged((1, 4, 4)), 0).kernel_choice.kernel


@pytest.mark.parametrize("family", ["dense", "tuned_sequential"])
@pytest.mark.slow
def test_no_kernel_drops_a_backward_pass_that_is_idle_on_the_trial_batch(family):
    assert choose_kernel(family, lambda x: x) == family
    assert choose_kernel(family, Clip.apply, "auto").endswith("sequential")
    assert choose_kernel(family, lambda x: x, "auto", lambda g: g.clamp(-1e3, 1e3)).endswith("sequential")


@pytest.mark.parametrize(("middle", "kernel"), [(lambda x: x.contiguous() * 1.0, "dense"), (lambda x: x * 2, "vmap")])
def test_the_dense_kernel_skips_only_operations_that_change_nothing(middle, kernel):
    assert choose_kernel("dense", middle) == kernel


def test_submodules_that_run_once_know_their_values():
    twice = nn.Tanh()
    module = nn.Sequential(twice, nn.Sequential(nn.Linear(2, 2), nn.ReLU(inplace=True)), twice)
    assert trace_table(module, (2,)).submodules == {"1.0": (1, 2), "1.1": (2, 3), "1": (1, 3), "": (0, 4)}
