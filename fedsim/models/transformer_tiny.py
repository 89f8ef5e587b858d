"""The model `transformer-tiny`: a small transformer for text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedsim.models.config import LayerWidth
from fedsim.models.sequence_model import SequenceModel

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclass(frozen=True, kw_only=True)
class TransformerTiny(SequenceModel):
    """A causal pre-norm transformer with learned positions and no dropout, for next-token prediction.

    This is the decoder of Vaswani et al., "Attention is all you need", NeurIPS 2017, section 3, without the encoder.
    The layers follow Radford et al., "Language models are unsupervised multitask learners", 2019. Each layer updates
    the hidden state h in two steps:

        h <- h + attention(norm(h));  h <- h + W_2 gelu(W_1 norm(h))

    The second step is a feed-forward network with the weights W_1 and W_2, and with 4 * `width` hidden units.
    """

    name: Literal["transformer-tiny"] = "transformer-tiny"
    width: LayerWidth = 64
    """The dimension of the token embedding and of the hidden states."""
    layers: LayerWidth = 2
    """The number of transformer blocks. Each has an attention layer and two dense layers."""
    heads: LayerWidth = 4
    """The number of attention heads; must divide `width`."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the number of attention heads does not divide the width."""
        if self.width % self.heads:
            yield "heads", f"must divide width ({self.width}), got {self.heads}"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the network, which maps token ids (batch, length) to logits for every token, or for the last one."""
        import torch
        from torch import nn
        from torch.nn.functional import gelu

        length = self.require_sequence_length(input_shape)
        vocabulary = self.vocabulary or num_outputs
        width = self.width
        heads = self.heads
        depth = self.layers
        outputs = self.outputs

        class Layer(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.norm1 = nn.LayerNorm(width)
                self.norm2 = nn.LayerNorm(width)
                self.attention = nn.Linear(width, 3 * width)
                self.mixed = nn.Linear(width, width)
                self.dense1 = nn.Linear(width, 4 * width)
                self.dense2 = nn.Linear(4 * width, width)

            def forward(self, h: Tensor, mask: Tensor) -> Tensor:
                # h (B, T, W); queries, keys and values (B, heads, T, W / heads)
                parts = self.attention(self.norm1(h)).unflatten(2, (3, heads, width // heads))
                query, key, value = parts.permute(2, 0, 3, 1, 4).unbind(0)
                scores = query @ key.mT / (width // heads) ** 0.5  # (B, heads, T, T)
                attended = scores.masked_fill(mask, float("-inf")).softmax(-1) @ value
                h = h + self.mixed(attended.transpose(1, 2).flatten(2))
                out: Tensor = h + self.dense2(gelu(self.dense1(self.norm2(h))))
                return out

        class TransformerModule(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.embedding = nn.Embedding(vocabulary, width)
                self.position = nn.Embedding(length, width)
                self.layers = nn.ModuleList(Layer() for _ in range(depth))
                self.norm = nn.LayerNorm(width)
                self.output = nn.Linear(width, num_outputs)

            def forward(self, x: Tensor) -> Tensor:
                positions = torch.arange(length, device=x.device)
                h = self.embedding(x) + self.position(positions)
                for layer in self.layers:
                    h = layer(h, positions > positions[:, None])  # A token cannot attend to later tokens.
                logits: Tensor = self.output(self.norm(h[:, -1] if outputs == "last" else h))
                return logits

        return TransformerModule()
