"""The clients' data, which each of them draws from its own seed."""

import numpy as np

CLIENTS, FEATURES = 3, 4


def load_data(client: int):
    """Return a client's features (50, FEATURES) and targets (50, 1)."""
    generator = np.random.default_rng(client)
    features = generator.standard_normal((50, FEATURES), np.float32)
    slopes = 1 + 0.5 * generator.standard_normal((FEATURES, 1), np.float32)
    return features, features @ slopes


def compute_loss(weight, client: int) -> float:
    """Return the mean squared error on a client's data."""
    features, targets = load_data(client)
    return float(np.mean((features @ weight.T - targets) ** 2))
