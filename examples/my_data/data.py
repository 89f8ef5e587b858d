"""A toy dataset in three forms: arrays, a torch Dataset, and one dataset per client."""

import numpy as np
import torch
from torch.utils.data import Dataset

CLASSES = 3


def blobs(noise: float):
    """Return three Gaussian clusters of 2D points, with their labels."""
    draw = np.random.default_rng(7)
    y = draw.integers(0, CLASSES, 900)
    angle = 2 * np.pi * y / CLASSES
    x = np.stack([np.cos(angle), np.sin(angle)], axis=1) + noise * draw.normal(size=(900, 2))
    return x.astype(np.float32), y


def load(noise: float = 0.4):
    """Return arrays (x, y). fedsim holds out a test set and partitions the rest over the clients."""
    return blobs(noise)


class Points(Dataset):
    """A map-style torch Dataset; its items are pairs (x, y)."""

    def __init__(self, noise: float = 0.4):
        self.x, self.y = blobs(noise)

    def __len__(self):
        return len(self.y)

    def __getitem__(self, index):
        return torch.from_numpy(self.x[index]), int(self.y[index])


def by_client(noise: float = 0.4, width: int = 45):
    """Return one dataset per client, each with its own test set."""
    x, y = blobs(noise)
    parts = [slice(first, first + width) for first in range(0, len(y), width)]
    return [{"x": x[p][9:], "y": y[p][9:], "x_test": x[p][:9], "y_test": y[p][:9]} for p in parts]
