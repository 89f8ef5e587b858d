"""Models, losses and hooks as users write them."""

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from fedsim.core import ClientHooks
from fedsim.core.client_hooks import TrainingAdjustments

SHAPE = 3, 8, 12


class Chain(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Conv2d(3, 6, 3, padding=1), nn.Conv2d(6, 7, 3, padding="same")
        self.hidden, self.head = nn.Linear(42, 11), nn.Linear(11, 4)

    def forward(self, x):
        x = functional.max_pool2d(functional.relu(self.first(x)), 2)
        x = functional.avg_pool2d(functional.dropout2d(self.second(x), 0.2, self.training).tanh(), 2)
        x = functional.dropout(self.hidden(x.view(x.size(0), -1)).tanh(), 0.1, self.training)
        return functional.log_softmax(self.head(x), dim=1)


class Normalized(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 6, 3, bias=False), nn.BatchNorm2d(6), nn.ReLU())
        self.block = nn.Sequential(nn.Conv2d(6, 6, 3, padding=1), nn.GroupNorm(2, 6))
        self.norm, self.head = nn.BatchNorm1d(6, eps=0.1), nn.Linear(6, 4)

    def forward(self, x):
        x = self.stem(x)
        return self.head(self.norm((x + self.block(x)).relu().mean((2, 3))))


class Means(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem, self.head = nn.Conv2d(3, 9, 3), nn.Linear(9, 4)
        self.scale = nn.Parameter(torch.ones(9))

    def forward(self, x):
        x = self.stem(x).relu()
        x = x.mean(3).tanh().mean(2) + x.mean(2).tanh().mean(2) + x.flatten(2).mean(-1, keepdim=True).flatten(1)
        return self.head(functional.layer_norm(x, (9,), self.scale, eps=0.1))


def deep():
    blocks = (nn.Sequential(nn.Conv2d(c, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()) for c in [3] + [16] * 30)
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 4))


def with_gelu():
    return nn.Sequential(nn.Conv2d(3, 4, (8, 12)), nn.GELU(), nn.Flatten())


def with_dilation():
    return nn.Sequential(nn.Conv2d(3, 6, (2, 2), dilation=(7, 11)), nn.Flatten(), nn.Linear(6, 4))


def smoothed(output, y):
    return functional.cross_entropy(output, y, reduction="none", label_smoothing=0.2)


def negative_log_likelihood(output, y):
    return functional.nll_loss(output, y, reduction="none")


class TwoViews(ClientHooks):
    def adjust_loss(self, step, loss):
        other = step.forward(step.x.flip(3))
        return loss + (other.features - step.features).square().mean() + 0.1 * step.params.square().sum()


class FeaturePenalty(ClientHooks):
    feature_layer = "hidden"

    def adjust_loss(self, step, loss):
        (slope,) = torch.autograd.grad(loss, step.features, create_graph=True)
        return loss + 100 * slope.square().sum()


class ImageFeaturePenalty(FeaturePenalty):
    feature_layer = "second"


class InputPenalty(ClientHooks):
    def adjust_loss(self, step, loss):
        x = step.x.clone().requires_grad_()
        (slope,) = torch.autograd.grad(step.compute_loss(step.forward(x).output, step.y), x, create_graph=True)
        return loss + 100 * slope.square().sum()


class OnlyFeatures(ClientHooks):
    def adjust_loss(self, step, loss):
        return (step.features - 1).square().mean()


class OnlyParameters(ClientHooks):
    def adjust_loss(self, step, loss):
        return step.params.sum() / 10


class OnlyHead(ClientHooks):
    def adjust_loss(self, step, loss):
        return torch.autograd.grad(step.output.sum(), step.features, create_graph=True)[0].square().mean()


class Saliency(ClientHooks):
    def adjust_batch(self, step, x, y):
        return x * self.measure(step.forward(x)), y

    def adjust_gradient(self, step, gradient):
        return gradient * self.measure(step.forward(step.x[..., :8]))

    def measure(self, prediction):
        return torch.autograd.grad(prediction.output.square().sum(), prediction.features)[0].norm().sigmoid()


class QuietPenalty(ClientHooks):
    """Would get a wrong slope without any error, if the output did not depend on the features."""

    def adjust_loss(self, step, loss):
        total = loss + step.features.mean() * (1 + torch.rand(()))
        if step.number == 1:
            return total
        (slope,) = torch.autograd.grad(total, step.features, create_graph=True)
        return total + 10 * slope.square().sum()


class Reversal(ClientHooks):
    def adjust_loss(self, step, loss):
        step.features.register_hook(torch.neg)
        return loss


class ChangesInPlace(ClientHooks):
    def adjust_loss(self, step, loss):
        before = step.forward_at(step.start).features
        step.x.mul_(2)
        after = step.forward_at(step.start).features
        return loss + ((after - before) * step.features).mean() + 0.1 * step.params.square().sum()


class Noisy(ClientHooks):
    def adjust_batch(self, step, x, y):
        return x + torch.randn_like(x), 3 - y


class Smaller(ClientHooks):
    def adjust_batch(self, step, x, y):
        return x[:3], y[:3]


class MedianGradient(ClientHooks):
    def adjust_gradient(self, step, gradient):
        return gradient + step.per_example_gradients().median(0).values


class Extrapolate(ClientHooks):
    def before_training(self, lane):
        return TrainingAdjustments(on_step=lambda step: step.gradient(step.params * np.float32(1.1)))
