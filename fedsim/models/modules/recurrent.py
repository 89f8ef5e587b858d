"""The modules of the models `lstm`, `gru` and `embedding-gru`.

The native kernel takes each function of this file as one layer, if it is called with positional arguments.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn


class RecurrentModule(nn.Module):
    """An optional embedding, recurrent layers, and a linear layer on all steps or on the last real one.

    `sensor_axis` is the axis of a series' sensors, or None if it has one sensor and no such axis.
    """

    def __init__(
        self,
        embedding: nn.Embedding | None,
        recurrent: nn.LSTM | nn.GRU,
        output: nn.Linear,
        *,
        sensor_axis: int | None,
        all_steps: bool,
        padding: int | None,
    ) -> None:
        super().__init__()
        self.embedding = embedding
        self.recurrent = recurrent
        self.output = output
        self.sensor_axis = sensor_axis
        self.all_steps = all_steps
        self.padding = padding

    def forward(self, x: Tensor) -> Tensor:
        steps = x
        if self.embedding is not None:
            steps = self.embedding(x)
        elif self.sensor_axis is None:
            steps = x.unsqueeze(2)
        elif self.sensor_axis == 1:
            steps = x.transpose(1, 2)
        states, _ = self.recurrent(steps)
        if not self.all_steps:
            states = states[:, -1] if self.padding is None else read_last_token(states, x, self.padding)
        logits: Tensor = self.output(states)
        return logits


class GruModule(nn.Module):
    """An embedding, a GRU made of two linear layers, and a linear layer on all steps or on the last one."""

    def __init__(self, vocabulary: int, width: int, hidden: int, num_outputs: int, *, all_steps: bool) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.inputs = nn.Linear(width, 3 * hidden)
        self.state = nn.Linear(hidden, 3 * hidden)
        self.output = nn.Linear(hidden, num_outputs)
        self.all_steps = all_steps

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.output(run_gru(self.embedding(x), self.inputs, self.state, self.all_steps))
        return logits


def run_gru(x: Tensor, inputs: nn.Module, state: nn.Module, all_steps: bool) -> Tensor:
    """Return a GRU's states (batch, time, hidden), or only the last ones.

    The recurrence is written out, because fused RNN kernels support neither torch.func nor deterministic mode on a GPU.
    """
    projected = inputs(x)  # (B, T, 3H): all steps in one product
    hidden = projected.shape[2] // 3
    # `len(x)` would fix the batch size in `torch.export`.
    h = torch.zeros((x.shape[0], hidden), dtype=projected.dtype, device=projected.device)
    steps = []
    for from_input in projected.unbind(1):
        from_state = state(h)  # (B, 3H)
        gates = (from_input[:, : 2 * hidden] + from_state[:, : 2 * hidden]).sigmoid()
        reset = gates[:, :hidden]
        keep = gates[:, hidden:]
        new = (from_input[:, 2 * hidden :] + reset * from_state[:, 2 * hidden :]).tanh()
        h = new + keep * (h - new)  # (1 - z) n + z h
        steps.append(h)
    return torch.stack(steps, 1) if all_steps else h


def read_last_token(states: Tensor, tokens: Tensor, padding: int) -> Tensor:
    """Return each row's state at its last token that is no padding, or at position 0 if it has none."""
    positions = torch.arange(tokens.shape[1], device=tokens.device)
    last = (positions * (tokens != padding)).amax(1, keepdim=True)
    # Unlike indexing, a mask has a deterministic backward pass on a GPU.
    return (states * (positions == last).unsqueeze(2)).sum(1)
