"""The data and the network of the card `untuned` that fedsim does not have built in."""

from __future__ import annotations

import numpy as np
import pandas as pd
from torch import nn

from fedsim.data.fetched.shakespeare import Shakespeare, read_roles


def friedman() -> tuple[np.ndarray, np.ndarray]:
    """Return 10,000 examples of the regression in Friedman, "Multivariate adaptive regression splines", 1991."""
    generator = np.random.default_rng(0)
    x = generator.random((10_000, 10))
    y = 10 * np.sin(np.pi * x[:, 0] * x[:, 1]) + 20 * (x[:, 2] - 0.5) ** 2 + 10 * x[:, 3] + 5 * x[:, 4]
    return x.astype(np.float32), (y + generator.standard_normal(len(y))).astype(np.float32)


def speakers() -> pd.DataFrame:
    """Return 300 passages of twelve words by each of Shakespeare's four largest roles, labeled with the role."""
    roles, _ = read_roles(Shakespeare())
    rows = []
    for number, text in enumerate(sorted(roles, key=len)[-4:]):
        words = text.split()
        passages = [" ".join(words[start : start + 12]) for start in range(0, len(words) - 11, 12)]
        rows += [(passage, f"role {number}") for passage in passages[:300]]
    return pd.DataFrame(rows, columns=["text", "label"])


def batch_norm_cnn() -> nn.Module:
    """Return two convolutions with batch normalization, for 28 x 28 images."""
    return nn.Sequential(
        nn.Conv2d(1, 8, 5, 2),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3, 2),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(400, 10),
    )
