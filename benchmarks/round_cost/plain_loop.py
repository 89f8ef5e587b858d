"""The large workload in plain PyTorch: one thread, with float32 sums and stored updates that change in place."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn


class PlainLoop:
    """FedAvg, FedAU, FedVARP or FedStale, without validation or metrics."""

    def __init__(
        self, strategy: str, arrays: Sequence[Any], clients: int, cohort: int, lr: float, stores_updates: bool
    ) -> None:
        self.clients = clients
        self.cohort = cohort
        self.strategy = strategy
        self.module = nn.Sequential(
            nn.Linear(784, 3000), nn.ReLU(), nn.Linear(3000, 3000), nn.ReLU(), nn.Linear(3000, 10)
        )
        self.optimizer = torch.optim.SGD(self.module.parameters(), lr=lr)
        self.local = [tensor.detach() for tensor in self.module.parameters()]
        self.model = [tensor.clone() for tensor in self.local]
        self.size = sum(tensor.numel() for tensor in self.model)
        self.x, self.y = (torch.from_numpy(array).split(len(arrays[0]) // clients) for array in arrays)
        self.total = self._create_zeros()
        self.mean = self._create_zeros()
        self.stored = [self._create_zeros() for _ in range(self.clients if stores_updates else 0)]
        self.random = np.random.default_rng(0)
        self.round = 0
        self.visits = np.zeros(self.clients)

    def _create_zeros(self) -> list[Tensor]:
        return [torch.zeros_like(tensor) for tensor in self.model]

    def count_parameters(self) -> int:
        return self.size

    def time_round(self) -> float:
        """Run a round, and return its seconds."""
        began = time.perf_counter()
        self.round += 1
        beta = 0.5 if self.strategy == "fedstale" else 1.0
        torch._foreach_zero_(self.total)
        cohort = self.random.choice(self.clients, self.cohort, replace=False)
        if self.strategy == "fedstale":
            torch._foreach_add_(self.total, self.mean, alpha=beta)
        for client in cohort:
            self.visits[client] += 1
            weight = self.round / self.visits[client] / self.clients if self.strategy == "fedau" else 1 / self.cohort
            delta = self._train(client)
            torch._foreach_add_(self.total, delta, alpha=weight)
            if self.strategy == "fedstale":
                torch._foreach_add_(self.mean, delta, alpha=1 / self.clients)
                torch._foreach_sub_(self.mean, self.stored[client], alpha=1 / self.clients)
            if self.stored:
                torch._foreach_sub_(self.total, self.stored[client], alpha=beta * weight)
                torch._foreach_copy_(self.stored[client], delta)
        torch._foreach_add_(self.model, self.total)
        if self.strategy == "fedvarp":
            torch._foreach_add_(self.model, self.mean)
            torch._foreach_add_(self.mean, self.total, alpha=self.cohort / self.clients)
        return time.perf_counter() - began

    def _train(self, client: int) -> list[Tensor]:
        torch._foreach_copy_(self.local, self.model)
        self.optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(self.module(self.x[client]), self.y[client]))
        self.optimizer.step()
        torch._foreach_sub_(self.local, self.model)
        return self.local
