"""Models and datasets in the idioms of public sequence code."""

import numpy as np
import torch
from torch import nn


class Tokens(nn.Module):
    def __init__(self, size=12, batch_first=True):
        super().__init__()
        self.embed = nn.Embedding(size, 16, padding_idx=0)
        self.rnn = nn.LSTM(16, 16, batch_first=batch_first)
        self.head = nn.Linear(16, size)

    def forward(self, x):
        self.rnn.flatten_parameters()
        return self.head(self.rnn(self.embed(x))[0])


class ClassesFirst(Tokens):
    def forward(self, x):
        return super().forward(x).transpose(1, 2)


class FixedLength(ClassesFirst):
    def forward(self, x):
        return super().forward(x.view(len(x), 12))


class Last(Tokens):
    def forward(self, x):
        return super().forward(x)[:, -1]


class Casting(Last):
    def forward(self, x):
        return super().forward(x.long())


class TimeFirst(Tokens):
    def forward(self, x):
        return self.head(self.rnn(self.embed(x).permute(1, 0, 2))[1][0][-1])


class Tied(Tokens):
    def __init__(self, size=12):
        super().__init__(size)
        del self.head

    def forward(self, x, state=None):
        out, state = self.rnn(self.embed(x), state)
        return out @ self.embed.weight.t(), state


class PositionsAlongBatch(Tokens):
    def forward(self, x):
        return self.head(self.embed(x) + torch.arange(len(x))[:, None, None].sin())


class Packing(Tokens):
    def forward(self, x):
        packed = nn.utils.rnn.pack_padded_sequence(self.embed(x), [x.shape[1]] * len(x), batch_first=True)
        return self.head(self.rnn(packed)[1][0][-1])


class NeedsState(Tokens):
    def forward(self, x, hidden):
        return self.head(self.rnn(self.embed(x), hidden)[0])


class KeepsState(Tokens):
    def forward(self, x):
        self.hidden = torch.zeros(1, len(x), 16), torch.zeros(1, len(x), 16)
        out, self.hidden = self.rnn(self.embed(x), self.hidden)
        return self.head(out)


class Mean(Tokens):
    def forward(self, input_ids):
        return self.head(self.embed(input_ids).mean(1))


class MaskedMean(Tokens):
    def forward(self, input_ids, attention_mask):
        return self.head(self.embed(input_ids).sum(1) / attention_mask.sum(1, keepdim=True))


class Series(nn.Module):
    def __init__(self, reshapes=False):
        super().__init__()
        self.reshapes = reshapes
        self.rnn, self.head = nn.LSTM(3, 8, batch_first=True, bidirectional=True), nn.Linear(16, 2)

    def forward(self, x):
        return self.head(self.rnn(x.reshape(len(x), -1, 3) if self.reshapes else x)[0][:, -1])


def convolution():
    return nn.Sequential(nn.Conv1d(8, 4, 3), nn.BatchNorm1d(4), nn.Flatten(), nn.Linear(4, 2))


def cross_entropy_over_time(output, y):
    return nn.functional.cross_entropy(output, y, reduction="none").mean(1)


class Saved(torch.utils.data.Dataset):
    def __init__(self):
        with np.load("data.npz") as arrays:
            self.x, self.y = arrays["x"], arrays["y"]

    def __len__(self):
        return len(self.y)

    def __getitem__(self, index):
        return self.x[index], self.y[index]


class WithLengths(Saved):
    def __getitem__(self, index):
        return (torch.tensor(self.x[index]), torch.tensor(2)), self.y[index]


def uneven_rows():
    return {"x": {"input_ids": [[1 + k % 2] * (1 + k % 13) for k in range(200)]}, "y": [k % 2 for k in range(200)]}


def takes_keys(split_by="none", gap=0.0):
    return np.full((40, len(split_by)), gap), np.arange(40) % 2


def takes_any_keys(**options):
    return takes_keys(**options)
