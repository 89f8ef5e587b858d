"""Models of 8x8 digits with the layers whose GPU kernels differ most from the CPU's. They load as a user's would."""

from __future__ import annotations

import torch
from torch import Tensor, nn


class Lstm(nn.Module):
    """Reads an image row by row. On a GPU, `flattens` makes each pass move the LSTM's weights to new memory."""

    def __init__(self, flattens: bool = True) -> None:
        super().__init__()
        self.flattens = flattens
        self.first = nn.Linear(8, 8)
        self.lstm = nn.LSTM(8, 16, batch_first=True)
        self.last = nn.Linear(16, 10)

    def forward(self, x: Tensor) -> Tensor:
        if self.flattens:
            self.lstm.flatten_parameters()
        states, _ = self.lstm(self.first(x.view(-1, 8, 8)))
        logits: Tensor = self.last(states[:, -1])
        return logits


class Attention(nn.Module):
    """A transformer layer over an image's rows, with a mask."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(8, 16)
        self.layer = nn.TransformerEncoderLayer(16, 2, 16, dropout=0.0, batch_first=True)
        self.last = nn.Linear(16, 10)

    def forward(self, x: Tensor) -> Tensor:
        later_rows = torch.ones(8, 8, dtype=torch.bool, device=x.device).triu(1)
        logits: Tensor = self.last(self.layer(self.first(x.view(-1, 8, 8)), later_rows).mean(1))
        return logits


def dropout() -> nn.Module:
    """Build a perceptron with dropout."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh(), nn.Dropout(0.25), nn.Linear(16, 10))


def batch_norm() -> nn.Module:
    """Build a convolution with batch normalization."""
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), nn.Linear(144, 10))


def is_dropout_right(device: str) -> bool:
    """Return whether dropout drops the right share of values, scales the others, and has the matching gradient."""
    ones = torch.ones(1 << 16, device=device, requires_grad=True)
    output = nn.functional.dropout(ones, 0.25)
    (gradient,) = torch.autograd.grad(output.sum(), ones)
    kept = (output != 0).float()
    # The margin is twelve standard deviations.
    has_right_share = abs(float(kept.mean()) - 0.75) < 0.02
    return has_right_share and all(torch.allclose(values, kept / 0.75) for values in (output, gradient))
