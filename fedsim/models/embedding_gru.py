"""The model `embedding-gru`: a recurrent network for text."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedsim.models.config import LayerWidth
from fedsim.models.sequence_model import SequenceModel

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclass(frozen=True, kw_only=True)
class EmbeddingGru(SequenceModel):
    """A token embedding, one GRU layer and a linear output layer, for next-token prediction.

    Cho et al., "Learning phrase representations using RNN encoder-decoder", EMNLP 2014, eq. 5 to 8. As in PyTorch, the
    reset gate is applied after the matrix product. The hidden state h starts at 0. For each embedded token x, the
    gates are r, z = sigmoid(W x + U h), the candidate is n = tanh(W_n x + r (U_n h)), and h <- (1 - z) n + z h.
    """

    name: Literal["embedding-gru"] = "embedding-gru"
    embedding: LayerWidth = 16
    """The dimension of the token embedding."""
    hidden: LayerWidth = 64
    """The number of units in the recurrent layer."""

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the network, which maps token ids (batch, length) to logits for every token, or for the last one."""
        import torch
        from torch import nn

        self.require_sequence_length(input_shape)
        vocabulary, width, hidden, outputs = self.vocabulary or num_outputs, self.embedding, self.hidden, self.outputs

        class GruModule(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.embedding = nn.Embedding(vocabulary, width)
                self.inputs = nn.Linear(width, 3 * hidden)
                self.state = nn.Linear(hidden, 3 * hidden)
                self.output = nn.Linear(hidden, num_outputs)

            def forward(self, x: Tensor) -> Tensor:
                # The recurrence is written out, because fused RNN kernels support neither torch.func nor deterministic
                # mode on a GPU.
                projected = self.inputs(self.embedding(x))  # (B, T, 3H): all steps in one product
                h = torch.zeros((len(x), hidden), dtype=projected.dtype, device=projected.device)
                steps = []
                for from_input in projected.unbind(1):
                    from_state = self.state(h)  # (B, 3H)
                    gates = (from_input[:, : 2 * hidden] + from_state[:, : 2 * hidden]).sigmoid()
                    reset, keep = gates[:, :hidden], gates[:, hidden:]
                    new = (from_input[:, 2 * hidden :] + reset * from_state[:, 2 * hidden :]).tanh()
                    h = new + keep * (h - new)  # (1 - z) n + z h
                    steps.append(h)
                logits: Tensor = self.output(h if outputs == "last" else torch.stack(steps, 1))
                return logits

        return GruModule()
