"""Six rules in plain NumPy, on clients with delta_i = lr (c_i - x). Nothing here imports fedsim.

A cohort is a row of zeros and ones, so a matrix holds many cohorts.
"""

import numpy as np


class Server:
    """A run's state: the model, the stored updates and their ages, and FedAU's intervals."""

    def __init__(self, centers, lr):
        count = len(centers)
        self.centers = centers
        self.lr = lr
        self.x = np.zeros(centers.shape[1])
        self.stored = np.zeros_like(centers)
        self.age = np.full(count, np.inf)
        self.open_interval = np.zeros(count)
        self.closed_rounds = np.zeros(count)
        self.closed_intervals = np.zeros(count)

    @property
    def deltas(self):
        return self.lr * (self.centers - self.x)

    @property
    def weights(self):
        return np.maximum(self.closed_rounds, 1) / np.maximum(self.closed_intervals, 1)

    def compute_updates(self, cohorts, name, beta=0.5, max_age=10, probabilities=None):
        count = len(self.centers)
        deltas = self.deltas
        h = self.stored
        if name == "fedavg":
            return normalize(cohorts) @ deltas
        if name == "fedvarp":
            return h.mean(0) + normalize(cohorts) @ (deltas - h)
        if name == "mifa":
            return h.mean(0) + cohorts @ (deltas - h) / count
        if name == "fedau":
            return (cohorts * self.weights) @ deltas / count
        if name == "fedstale":
            return beta * h.mean(0) + (cohorts / probabilities) @ (deltas - beta * h) / count
        assert name == "fedstale_recent"
        recent = self.age <= max_age
        h = h * recent[:, None]
        counted = np.maximum(cohorts, recent).sum(1, keepdims=True)
        updates = normalize(cohorts * self.weights) @ (deltas - beta * h) + beta * h.sum(0) / np.maximum(counted, 1)
        return updates * cohorts.any(1, keepdims=True)

    def step(self, cohort, rule):
        """Apply a round's update, and return it."""
        (update,) = self.compute_updates(cohort[None], **rule)
        came = cohort > 0
        self.stored[came] = self.deltas[came]
        self.x = self.x + update
        self.age = np.where(came, 1, self.age + 1)
        self.open_interval += 1
        closes = came | (self.open_interval == 50)
        self.closed_rounds += closes * self.open_interval
        self.closed_intervals += closes
        self.open_interval[closes] = 0
        return update


def normalize(weights):
    return weights / np.maximum(weights.sum(1, keepdims=True), 1e-300)


def compute_variance(updates):
    return updates.var(axis=0).sum()
