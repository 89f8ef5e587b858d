"""FedIns: a frozen vision transformer with a pool of scales, shifts and heads, from which each image selects its own.

Feng et al., "Towards instance-adaptive inference for federated learning", ICCV 2023, arXiv 2308.06051, as the authors'
code states it (chunmeifeng/FedIns, commit 0918734). A *site* is the output of the patch embedding, of a LayerNorm or of
a linear layer. Entry p of the pool has a key k_p, a head, and a scale and a shift for each site. An image's query q is
the class token of the unchanged backbone, and S holds the entries with the highest cos(q, k_p):

    at each site:   z <- mean_S(scale) z + mean_S(shift)
    logits          mean_S(head) applied to the class token
    loss            0.9 cross-entropy + 0.1 (1 - sum_S cos(q, k_p))

Every image of a batch has its own S, so a batch gives exactly the mean of its images' losses. The authors take one step
per image, which is `client.batch_size: 1`.
"""

from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, normalize

from fedsim.core import ClientHooks


class FedIns(nn.Module):
    """The pool around a frozen `backbone`, which maps images to their class tokens of the length `backbone.width`."""

    def __init__(self, backbone: nn.Module, num_classes: int, pools: int = 25, chosen: int = 3):
        super().__init__()
        if not 1 <= chosen <= pools:
            raise ValueError(f"chosen must be between 1 and pools ({pools}), got {chosen}")
        self.backbone = backbone.requires_grad_(False)
        self.chosen = chosen
        self.widths = [len(layer.weight) for layer in list_sites(backbone)]
        self.scales = nn.Parameter(1 + 0.02 * torch.randn(pools, sum(self.widths)))
        self.shifts = nn.Parameter(0.02 * torch.randn(pools, sum(self.widths)))
        self.keys = nn.Parameter(0.02 * torch.randn(pools, backbone.width))
        heads = torch.randn(pools, num_classes, backbone.width)
        self.head_weights = nn.Parameter(heads * (2 / (num_classes * backbone.width)) ** 0.5)
        self.head_biases = nn.Parameter(torch.zeros(pools, num_classes))
        self.similarity = nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits (batch, classes)."""
        with torch.no_grad():
            query = self.backbone(x)
        cosines = normalize(query, dim=1) @ normalize(self.keys, dim=1).T
        nearest, indices = cosines.topk(self.chosen, dim=1)
        # `KeyLoss` reads the input of this layer.
        self.similarity(nearest.sum(dim=1, keepdim=True))
        is_chosen = (indices[:, :, None] == torch.arange(len(self.keys), device=x.device)).any(dim=1)
        shares = is_chosen.to(cosines.dtype) / self.chosen
        scales = (shares @ self.scales).split(self.widths, dim=1)
        shifts = (shares @ self.shifts).split(self.widths, dim=1)
        with ExitStack() as hooks:
            for layer, scale, shift in zip(list_sites(self.backbone), scales, shifts, strict=True):
                hooks.enter_context(layer.register_forward_hook(partial(scale_and_shift, scale, shift)))
            token = self.backbone(x)
        return torch.einsum("bp,pcw,bw->bc", shares, self.head_weights, token) + shares @ self.head_biases


@dataclass(frozen=True, kw_only=True)
class KeyLoss(ClientHooks):
    """Pull the chosen keys toward the image's query. Nothing else gives them a gradient."""

    feature_layer = "similarity"
    weight: float = 0.1

    def adjust_loss(self, step, loss):
        """Return the loss of FedIns, given the cross-entropy."""
        return (1 - self.weight) * loss + self.weight * (1 - step.features.mean())


def list_sites(backbone: nn.Module) -> list[nn.Module]:
    """Return the layers whose outputs are scaled and shifted."""
    return [layer for layer in backbone.modules() if isinstance(layer, nn.Conv2d | nn.LayerNorm | nn.Linear)]


def scale_and_shift(scale: Tensor, shift: Tensor, layer: nn.Module, inputs: tuple, z: Tensor) -> Tensor:
    """Apply each image's scale and shift (batch, width) to all its tokens."""
    if isinstance(layer, nn.Conv2d):
        return scale[:, :, None, None] * z + shift[:, :, None, None]
    return scale[:, None] * z + shift[:, None]


class Pretrained(nn.Module):
    """A DINOv2 model from the Hugging Face Hub or a folder, for RGB images with values from 0 to 1."""

    def __init__(self, path: str, pixels: int):
        from transformers import Dinov2Model

        super().__init__()
        self.model = Dinov2Model.from_pretrained(path)
        self.width = self.model.config.hidden_size
        self.pixels = pixels

    def forward(self, x: Tensor) -> Tensor:
        """Return the class tokens."""
        mean, std = x.new_tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[:, :, None, None]
        return self.model((interpolate(x, self.pixels, mode="bilinear") - mean) / std).pooler_output


class Block(nn.Module):
    """Attention and a two-layer MLP, each after a LayerNorm and with a residual connection."""

    def __init__(self, width: int, heads: int):
        super().__init__()
        self.heads = heads
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, z: Tensor) -> Tensor:
        """Transform the tokens (batch, tokens, width)."""
        q, k, v = (part.unflatten(2, (self.heads, -1)).transpose(1, 2) for part in self.attend(z).chunk(3, dim=2))
        attention = (q @ k.transpose(2, 3) / q.shape[3] ** 0.5).softmax(dim=3)
        z = z + self.out((attention @ v).transpose(1, 2).flatten(2))
        return z + self.mlp(z)


class RandomTransformer(nn.Module):
    """A vision transformer with random weights, which needs no download."""

    def __init__(self, input_shape: tuple[int, int, int], width=16, depth=2, heads=2, patch=4):
        super().__init__()
        channels, rows, columns = input_shape
        self.width = width
        self.embed = nn.Conv2d(channels, width, patch, patch)
        self.places = nn.Parameter(0.2 * torch.randn(1 + (rows // patch) * (columns // patch), width))
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(depth)))
        self.norm = nn.LayerNorm(width)

    def forward(self, x: Tensor) -> Tensor:
        """Return the class tokens."""
        patches = self.embed(x).flatten(2).transpose(1, 2)
        tokens = torch.cat([torch.zeros_like(patches[:, :1]), patches], dim=1) + self.places
        return self.norm(self.blocks(tokens))[:, 0]


def pretrained(num_classes: int, path: str = "facebook/dinov2-small", pixels: int = 112, pools=25, chosen=3) -> FedIns:
    """Return FedIns on DINOv2."""
    return FedIns(Pretrained(path, pixels), num_classes, pools, chosen)


def tiny(input_shape: tuple[int, int, int], num_classes: int, pools: int = 25, chosen: int = 3) -> FedIns:
    """Return FedIns on a tiny random backbone."""
    return FedIns(RandomTransformer(input_shape), num_classes, pools, chosen)
