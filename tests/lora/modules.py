"""Small modules and training methods for the LoRA tests."""

import torch
from torch import nn
from transformers.pytorch_utils import Conv1D

from fedsim import LocalTrainingResult


class OneLayer(nn.Module):
    """One matrix W0 (m, n) without a bias, stored as `nn.Linear` or as GPT-2's transposed `Conv1D`."""

    def __init__(self, base: list[list[float]], layout: str = "linear"):
        super().__init__()
        weight = torch.tensor(base)
        m, n = weight.shape
        self.layer = nn.Linear(n, m, bias=False) if layout == "linear" else Conv1D(m, n)
        self.layer.weight.data = weight if layout == "linear" else weight.T.contiguous()

    def forward(self, x):
        return self.layer(x)


class Classifier(nn.Module):
    def __init__(self, norm: bool = False):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(64, 12), Conv1D(12, 12), nn.Linear(12, 10)
        self.norm = nn.BatchNorm1d(12) if norm else nn.Identity()

    def forward(self, x):
        hidden = self.norm(self.first(x.flatten(1))).relu()
        return self.head(hidden + self.second(hidden))


class SetFactors:
    """Instead of training, client i takes the factors b[i] and a[i]. Its inputs hold its id."""

    def __init__(self, b: list, a: list):
        self.b, self.a = b, a

    def train(self, module, batches, start, round, rng, state):
        client = int(next(iter(batches))[0][0, 0])
        with torch.no_grad():
            for factor, values in ((module.layer.lora_B, self.b), (module.layer.lora_A, self.a)):
                if factor["default"].weight.requires_grad:
                    factor["default"].weight.copy_(torch.tensor(values[client]))
        return LocalTrainingResult(module)
