"""The model `transformer-tiny`: a small transformer for text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedsim.models.config import LayerWidth
from fedsim.models.sequence_model import SequenceModel

if TYPE_CHECKING:
    from torch import nn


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
        from fedsim.models.modules.transformer import TransformerModule

        return TransformerModule(
            vocabulary=self.vocabulary or num_outputs,
            length=self.require_sequence_length(input_shape),
            width=self.width,
            heads=self.heads,
            depth=self.layers,
            num_outputs=num_outputs,
            all_steps=self.outputs != "last",
        )
