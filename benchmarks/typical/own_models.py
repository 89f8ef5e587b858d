"""Models as users write them, which no fast kernel takes. The images have the shape (3, 32, 32) and ten classes."""

import torch
from torch import nn
from torch.nn import functional

from benchmarks.typical.models import CHARACTERS


def feed_forward(width, hidden, dropout=0.0):
    return nn.Sequential(nn.Linear(width, hidden), nn.GELU(), nn.Dropout(dropout), nn.Linear(hidden, width))


class EncoderViT(nn.Module):
    """A vision transformer made of PyTorch's encoder layers, with their default dropout."""

    def __init__(self, width=192, depth=4):
        super().__init__()
        self.patches = nn.Conv2d(3, width, 4, 4)
        self.positions = nn.Parameter(0.02 * torch.randn(64, width))
        layer = nn.TransformerEncoderLayer(width, 3, 2 * width, activation="gelu", batch_first=True, norm_first=True)
        self.encoder = nn.TransformerEncoder(layer, depth, enable_nested_tensor=False)
        self.head = nn.Linear(width, 10)

    def forward(self, x):
        return self.head(self.encoder(self.patches(x).flatten(2).mT + self.positions).mean(1))


class Block(nn.Module):
    """A transformer block whose attention is written out."""

    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList([nn.LayerNorm(width), nn.LayerNorm(width)])
        self.project, self.merge = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = feed_forward(width, 4 * width, 0.1)

    def forward(self, x):
        q, k, v = self.project(self.norms[0](x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        weights = (q @ k.mT / q.shape[-1] ** 0.5).softmax(-1)
        x = x + self.merge((weights @ v).transpose(1, 2).flatten(2))
        return x + self.mlp(self.norms[1](x))


class PlainViT(nn.Module):
    """A vision transformer whose attention is written out."""

    def __init__(self, width=192, depth=4):
        super().__init__()
        self.patches = nn.Conv2d(3, width, 4, 4)
        self.positions = nn.Parameter(0.02 * torch.randn(64, width))
        self.blocks = nn.Sequential(*(Block(width, 3) for _ in range(depth)))
        self.head = nn.Linear(width, 10)

    def forward(self, x):
        return self.head(self.blocks(self.patches(x).flatten(2).mT + self.positions).mean(1))


class Mixer(nn.Module):
    """MLP-Mixer."""

    def __init__(self, width=128, depth=4):
        super().__init__()
        self.patches = nn.Conv2d(3, width, 4, 4)
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(2 * depth))
        self.tokens = nn.ModuleList(feed_forward(64, 128) for _ in range(depth))
        self.channels = nn.ModuleList(feed_forward(width, 4 * width) for _ in range(depth))
        self.head = nn.Linear(width, 10)

    def forward(self, x):
        x = self.patches(x).flatten(2).mT
        for k, (tokens, channels) in enumerate(zip(self.tokens, self.channels, strict=True)):
            x = x + tokens(self.norms[2 * k](x).mT).mT
            x = x + channels(self.norms[2 * k + 1](x))
        return self.head(x.mean(1))


class ConvNeXt(nn.Module):
    """ConvNeXt, with one stage."""

    def __init__(self, width=128, depth=4):
        super().__init__()
        self.patches = nn.Conv2d(3, width, 4, 4)
        self.filters = nn.ModuleList(nn.Conv2d(width, width, 7, padding=3, groups=width) for _ in range(depth))
        self.mlps = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), feed_forward(width, 4 * width)) for _ in range(depth)
        )
        self.head = nn.Linear(width, 10)

    def forward(self, x):
        x = self.patches(x)
        for filters, mlp in zip(self.filters, self.mlps, strict=True):
            x = x + mlp(filters(x).permute(0, 2, 3, 1)).permute(0, 3, 1, 2)
        return self.head(x.mean((2, 3)))


class CausalBlock(nn.Module):
    """A transformer block with PyTorch's fused attention."""

    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList([nn.LayerNorm(width), nn.LayerNorm(width)])
        self.project, self.merge = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = feed_forward(width, 4 * width)
        self.dropout = nn.Dropout(0.1)

    def forward(self, x):
        q, k, v = self.project(self.norms[0](x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(q, k, v, dropout_p=0.1 * self.training, is_causal=True)
        x = x + self.dropout(self.merge(mixed.transpose(1, 2).flatten(2)))
        return x + self.dropout(self.mlp(self.norms[1](x)))


class CharGpt(nn.Module):
    """A causal transformer that predicts the character after 40 others, with tied embeddings."""

    def __init__(self, width=128, depth=4):
        super().__init__()
        self.embedding = nn.Embedding(CHARACTERS, width)
        nn.init.normal_(self.embedding.weight, std=0.02)
        self.positions = nn.Parameter(0.02 * torch.randn(40, width))
        self.blocks = nn.Sequential(*(CausalBlock(width, 4) for _ in range(depth)), nn.LayerNorm(width))

    def forward(self, x):
        return self.blocks(self.embedding(x) + self.positions)[:, -1] @ self.embedding.weight.T


class InvertedResidual(nn.Module):
    """One block of `EfficientNet`."""

    def __init__(self, width, skip_rate=0.1):
        super().__init__()
        wide = 4 * width
        self.skip_rate = skip_rate
        self.expand = nn.Sequential(
            *(nn.Conv2d(width, wide, 1, bias=False), nn.BatchNorm2d(wide), nn.SiLU()),
            *(nn.Conv2d(wide, wide, 3, padding=1, groups=wide, bias=False), nn.BatchNorm2d(wide), nn.SiLU()),
        )
        self.gate = nn.Sequential(nn.Conv2d(wide, width // 4, 1), nn.SiLU(), nn.Conv2d(width // 4, wide, 1))
        self.project = nn.Sequential(nn.Conv2d(wide, width, 1, bias=False), nn.BatchNorm2d(width))

    def forward(self, x):
        wide = self.expand(x)
        change = self.project(wide * self.gate(wide.mean((2, 3), keepdim=True)).sigmoid())
        if self.training:
            change = change * (torch.rand(len(x), 1, 1, 1) >= self.skip_rate) / (1 - self.skip_rate)
        return x + change


class EfficientNet(nn.Sequential):
    """Inverted residual blocks with squeeze-and-excitation and stochastic depth."""

    def __init__(self):
        super().__init__(
            *(nn.Conv2d(3, 24, 3, 2, 1), InvertedResidual(24), InvertedResidual(24)),
            *(nn.Conv2d(24, 48, 3, 2, 1), InvertedResidual(48), InvertedResidual(48)),
            *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.2), nn.Linear(48, 10)),
        )
