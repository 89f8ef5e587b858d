"""FedAvg and the dearest methods in ordinary PyTorch, with fedsim's default options.

To end with the same weights, the loops are handed fedsim's random draws, which costs them no time.
"""

# ruff: noqa: D101
from __future__ import annotations

import copy
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, jacrev, vmap
from torch.nn.functional import cosine_similarity, cross_entropy, kl_div, mse_loss, softplus
from torch.nn.utils import parameters_to_vector, vector_to_parameters

State = dict[str, Tensor]


class Draw(NamedTuple):
    """The rows of a step's batch, and what else the method draws for it."""

    rows: Any
    extra: Any = None


class Net(nn.Module):
    """An MLP with these `hidden` layers, or LeNet-5."""

    def __init__(self, inputs: int, hidden: tuple[int, ...] | None) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        widths = (400, 120, 84) if hidden is None else (inputs, *hidden)
        if hidden is None:
            layers += [nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)]
            layers += [nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()]
        for before, after in pairwise(widths):
            layers += [nn.Linear(before, after), nn.ReLU()]
        self.body = nn.Sequential(*layers)
        self.head = nn.Linear(widths[-1], 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(x))


class FedAvg:
    def __init__(self, path: Path, hidden: tuple[int, ...] | None, start: np.ndarray, lr: float) -> None:
        with np.load(path) as arrays:
            self.x, self.y, owners = (torch.from_numpy(arrays[name]) for name in ("x", "y", "client"))
        self.rows = [torch.nonzero(owners == client)[:, 0] for client in owners.unique()]
        self.lr = lr
        self.model = Net(self.x[0].numel(), hidden)
        vector_to_parameters(torch.tensor(start), self.model.parameters())
        self.server = copy.deepcopy(self.model).requires_grad_(False)
        self.memory: dict[int, State] = {}
        self.prepare()

    def prepare(self) -> None:
        pass

    def read_weights(self, client: int) -> np.ndarray:
        return parameters_to_vector(self.server.parameters()).numpy()

    def copy_state(self) -> State:
        return {name: value.clone() for name, value in self.model.state_dict().items()}

    def run_round(self, draws: dict[int, list[Draw]]) -> None:
        state = self.server.state_dict()
        mean = {name: torch.zeros_like(value) for name, value in state.items()}
        for client, steps in draws.items():
            self.model.load_state_dict(state)
            self.train(client, steps)
            for name, value in self.model.state_dict().items():
                mean[name].add_(value, alpha=1 / len(draws))
        self.server.load_state_dict(mean)

    def train(self, client: int, steps: list[Draw]) -> None:
        optimizer = torch.optim.SGD(self.model.parameters(), lr=self.lr)
        for rows, extra in steps:
            optimizer.zero_grad()
            self.backward(self.x[rows], self.y[rows], extra)
            optimizer.step()

    def backward(self, x: Tensor, y: Tensor, extra: Any) -> None:
        self.compute_loss(x, y).backward()

    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        return cross_entropy(self.model(x), y)


class FedLC(FedAvg):
    def train(self, client: int, steps: list[Draw]) -> None:
        self.margins = self.y[self.rows[client]].bincount(minlength=10).float().clamp(min=1e-8) ** -0.25
        super().train(client, steps)

    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        return cross_entropy(self.model(x) - self.margins, y)


class FedRS(FedAvg):
    def train(self, client: int, steps: list[Draw]) -> None:
        self.scales = torch.where(self.y[self.rows[client]].bincount(minlength=10) > 0, 1.0, 0.5)
        super().train(client, steps)

    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        return cross_entropy(self.model(x) * self.scales, y)


class FedNTD(FedAvg):
    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        output = self.model(x)
        classes = torch.arange(9)
        not_true = classes + (classes >= y[:, None])
        with torch.no_grad():
            teacher = self.server(x).gather(1, not_true).softmax(1)
        student = output.gather(1, not_true).log_softmax(1)
        return cross_entropy(output, y) + kl_div(student, teacher, reduction="batchmean")


class FedDecorr(FedAvg):
    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        features = self.model.body(x)
        size, width = features.shape
        z = (features - features.mean(0)) / (features.var(0) + 1e-8).sqrt()
        off_diagonal = (z.T @ z).flatten()[:-1].view(width - 1, width + 1)[:, 1:]
        return cross_entropy(self.model.head(features), y) + 0.1 * off_diagonal.square().mean() / size


class Moon(FedAvg):
    def prepare(self) -> None:
        self.previous = copy.deepcopy(self.server)

    def train(self, client: int, steps: list[Draw]) -> None:
        self.previous.load_state_dict(self.memory.get(client) or self.server.state_dict())
        super().train(client, steps)
        self.memory[client] = self.copy_state()

    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        z = self.model.body(x)
        with torch.no_grad():
            received, previous = self.server.body(x), self.previous.body(x)
        contrast = softplus((cosine_similarity(z, previous) - cosine_similarity(z, received)) / 0.5).mean()
        return cross_entropy(self.model.head(z), y) + contrast


class FedSAM(FedAvg):
    def backward(self, x: Tensor, y: Tensor, extra: Any) -> None:
        weights = list(self.model.parameters())
        self.compute_loss(x, y).backward()
        with torch.no_grad():
            norm = torch.stack([weight.grad.norm() for weight in weights]).norm()
            moves = [weight.grad * (0.05 / (norm + 1e-12)) for weight in weights]
            for weight, move in zip(weights, moves, strict=True):
                weight.add_(move)
        self.model.zero_grad()
        self.compute_loss(x, y).backward()
        with torch.no_grad():
            for weight, move in zip(weights, moves, strict=True):
                weight.sub_(move)


class PerFedAvg(FedAvg):
    def backward(self, x: Tensor, y: Tensor, extra: Any) -> None:
        weights = list(self.model.parameters())
        before = [weight.detach().clone() for weight in weights]
        self.compute_loss(x, y).backward()
        with torch.no_grad():
            for weight in weights:
                weight.sub_(weight.grad, alpha=0.01)
        self.model.zero_grad()
        self.compute_loss(self.x[extra], self.y[extra]).backward()
        with torch.no_grad():
            for weight, values in zip(weights, before, strict=True):
                weight.copy_(values)


class PFedMe(FedAvg):
    def prepare(self) -> None:
        self.personal = copy.deepcopy(self.model)

    def train(self, client: int, steps: list[Draw]) -> None:
        self.personal.load_state_dict(self.model.state_dict())
        pairs = list(zip(self.personal.parameters(), self.model.parameters(), strict=True))
        for rows, _ in steps:
            x, y = self.x[rows], self.y[rows]
            for _ in range(5):
                self.personal.zero_grad()
                cross_entropy(self.personal(x), y).backward()
                with torch.no_grad():
                    for v, w in pairs:
                        v.sub_(v.grad.add_(v - w, alpha=15), alpha=self.lr / (1 + 15 * self.lr))
            with torch.no_grad():
                for v, w in pairs:
                    w.sub_(w - v, alpha=15 * self.lr)
        self.memory[client] = {name: value.clone() for name, value in self.personal.state_dict().items()}


class DpSgd(FedAvg):
    def backward(self, x: Tensor, y: Tensor, extra: Any) -> None:
        def compute_loss(weights: State, example: Tensor, label: Tensor) -> Tensor:
            return cross_entropy(functional_call(self.model, weights, example[None]), label[None])

        gradients = vmap(grad(compute_loss), (None, 0, 0))(self.model.state_dict(), x, y).values()
        norms = torch.stack([rows.flatten(1).norm(dim=1) for rows in gradients]).norm(dim=0)
        factors = (1 / norms).clamp(max=1)
        noises = torch.from_numpy(extra).split([rows[0].numel() for rows in gradients])
        for weight, rows, noise in zip(self.model.parameters(), gradients, noises, strict=True):
            weight.grad = (factors @ rows.flatten(1) + 0.1 * noise).view_as(weight) / 16


class FedProto(FedAvg):
    def prepare(self) -> None:
        self.prototypes = torch.zeros(10, self.model.head.in_features)
        self.is_known = torch.zeros(10, dtype=torch.bool)

    def read_weights(self, client: int) -> np.ndarray:
        return parameters_to_vector(self.memory[client].values()).numpy()

    def run_round(self, draws: dict[int, list[Draw]]) -> None:
        total, senders = torch.zeros_like(self.prototypes), torch.zeros(10)
        for client, steps in draws.items():
            self.model.load_state_dict(self.memory.get(client) or self.server.state_dict())
            self.sums, self.counts = torch.zeros_like(total), torch.zeros(10)
            self.train(client, steps)
            self.memory[client] = self.copy_state()
            total += self.sums / self.counts.clamp(min=1)[:, None]
            senders += self.counts > 0
        self.prototypes = torch.where(senders[:, None] > 0, total / senders[:, None], self.prototypes)
        self.is_known |= senders > 0

    def compute_loss(self, x: Tensor, y: Tensor) -> Tensor:
        z = self.model.body(x)
        self.sums.index_add_(0, y, z.detach())
        self.counts += y.bincount(minlength=10)
        targets = torch.where(self.is_known[y, None], self.prototypes[y], z.detach())
        return cross_entropy(self.model.head(z), y) + mse_loss(z, targets)


class Focus(FedAvg):
    def prepare(self) -> None:
        self.zeros = {name: torch.zeros_like(weight) for name, weight in self.server.named_parameters()}
        self.total = copy.deepcopy(self.zeros)

    def run_round(self, draws: dict[int, list[Draw]]) -> None:
        for client, steps in draws.items():
            self.model.load_state_dict(self.server.state_dict())
            last = self.memory.get(client, self.zeros)
            for rows, _ in steps:
                self.model.zero_grad()
                self.compute_loss(self.x[rows], self.y[rows]).backward()
                with torch.no_grad():
                    for name, weight in self.model.named_parameters():
                        weight.sub_(weight.grad - last[name], alpha=self.lr)
            self.memory[client] = {name: weight.grad for name, weight in self.model.named_parameters()}
            for name, total in self.total.items():
                total += self.memory[client][name] - last[name]
        for name, weight in self.server.named_parameters():
            weight.sub_(self.total[name], alpha=self.lr)


class Fisher(FedAvg):
    def run_round(self, draws: dict[int, list[Draw]]) -> None:
        state = self.server.state_dict()
        totals, moves, means = ({name: torch.zeros_like(value) for name, value in state.items()} for _ in range(3))
        for client, steps in draws.items():
            self.model.load_state_dict(state)
            self.train(client, steps)
            trained = self.model.state_dict()
            for name, mean in means.items():
                mean.add_(trained[name] - state[name], alpha=1 / len(draws))
            for x in self.x[self.rows[client]].split(4):
                for name, rows in vmap(jacrev(self.compute_scores), (None, 0))(trained, x).items():
                    fisher = rows.square().sum((0, 1))
                    totals[name] += fisher
                    moves[name] += fisher * (trained[name] - state[name])
        for name, weight in state.items():
            weight += torch.where(totals[name] > 0, moves[name] / totals[name], means[name])

    def compute_scores(self, weights: State, example: Tensor) -> Tensor:
        logs = functional_call(self.model, weights, example[None])[0].log_softmax(0)
        return logs.detach().exp().sqrt() * logs


LOOPS = {
    "strategy:fedavg": FedAvg,
    "objective:fedlc": FedLC,
    "objective:fedntd": FedNTD,
    "objective:moon": Moon,
    "hook:fedsam": FedSAM,
    "manual:moon": Moon,
    "manual:sam": FedSAM,
    "objective:fedrs": FedRS,
    "objective:feddecorr": FedDecorr,
    "personal:fedproto": FedProto,
    "personal:per_fedavg": PerFedAvg,
    "personal:pfedme": PFedMe,
    "privacy:dp_sgd": DpSgd,
    "strategy:focus": Focus,
    "strategy:fisher": Fisher,
}
