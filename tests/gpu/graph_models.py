"""Models and hooks that a graph can replay, and those that it must not."""

import random
from dataclasses import dataclass
from itertools import count

import numpy as np
import torch
from torch import nn

from fedsim.core import ClientHooks


class Net(nn.Module):
    """Does what `habit` says once `Net.is_late` is set, or always if it is not `late`."""

    is_late = False

    def __init__(self, habit: str = "", late: bool = False):
        super().__init__()
        self.first, self.second, self.out = nn.Linear(64, 8), nn.Linear(8, 8), nn.Linear(8, 10)
        self.habit, self.late = habit, late
        self.register_buffer("scale", torch.ones(()), persistent=habit != "unsaved buffer")
        counter = count()
        self.count_step = lambda: next(counter)

    def forward(self, x):
        x = self.first(x.flatten(1)).tanh()
        if self.training and (Net.is_late or not self.late):
            x = self.misbehave(x)
        return self.out(self.second(x).tanh())

    def misbehave(self, x):
        match self.habit:
            case "random":
                return x * 2 if random.random() < 0.5 else x
            case "numpy":
                return x * np.random.rand()  # noqa: NPY002
            case "torch.rand":
                return x * 2 if torch.rand(1) < 0.5 else x
            case "counter":
                return x * (1 + self.count_step() % 3)
            case "branch":
                return x * 2 if x.mean() > 0 else x * 3
            case "item":
                return x / x.abs().max().item()
            case "mask":
                return x + x[x > 0].mean()
            case "constant":
                return x * torch.full((8,), 2.0).to(x.device, non_blocking=True)
            case "replaced buffer":
                self.scale = self.scale * 0.9
            case "unsaved buffer":
                self.scale.mul_(0.9)
        return x * self.scale.clone()


class Unused(Net):
    def forward(self, x):
        return self.out(self.first(x.flatten(1)).tanh())


class Clamping(Net):
    def forward(self, x):
        self.first.weight.data.clamp_(-0.1, 0.1)
        return super().forward(x)


class Closure(Net):
    """A copy of it still reads the original's weights."""

    def __init__(self):
        super().__init__()
        self.read = lambda: self.first.bias.detach()

    def forward(self, x):
        return super().forward(x) * self.read().sum()


def counting_norm():
    """Without a momentum, batch normalization reads its counter."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8, momentum=None), nn.Linear(8, 10))


class Recurrent(nn.Module):
    def __init__(self, dropout: float = 0.0):
        super().__init__()
        self.gru, self.out = nn.GRU(32, 4, 2, batch_first=True, dropout=dropout), nn.Linear(4, 10)

    def forward(self, x):
        return self.out(self.gru(x.view(-1, 2, 32))[0][:, -1])


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.out = nn.TransformerEncoderLayer(8, 2, 16, 0.2, batch_first=True), nn.Linear(64, 10)

    def forward(self, x):
        return self.out(self.layer(x.view(-1, 8, 8)).flatten(1))


@dataclass(frozen=True, kw_only=True)
class Hook(ClientHooks):
    reads: str = ""

    def adjust_loss(self, step, loss):
        distance = (step.params - step.start).square().sum()
        step.report("distance", distance)
        factor = getattr(step, self.reads) if self.reads else step.label_counts[0]
        return loss + 0.01 * factor * distance


@dataclass(frozen=True, kw_only=True)
class Mirror(ClientHooks):
    def adjust_batch(self, step, x, y):
        return (x.flip(-1) if step.generator().random() < 0.5 else x), y


@dataclass(frozen=True, kw_only=True)
class Overflowing(ClientHooks):
    """Returns infinity for a client without an example of class 0. The gradient stays finite."""

    def adjust_loss(self, step, loss):
        return loss + 1 / step.label_counts[0].float()


def build_image_model(family: str):
    import transformers

    drops = {"hidden_dropout_prob": 0.1, "attention_probs_dropout_prob": 0.1}
    sizes = {
        "ViT": {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32, **drops},
        "ConvNext": {"num_stages": 2, "hidden_sizes": [8, 16], "depths": [1, 1], "drop_path_rate": 0.1},
        "Swin": {"embed_dim": 8, "depths": [2], "num_heads": [2], "window_size": 2, **drops},
    }
    config = getattr(transformers, f"{family}Config")(image_size=16, patch_size=4, **sizes[family])
    return getattr(transformers, f"{family}ForImageClassification")(config)
