"""Train one scenario at many pairs of rates at once, for the replays of searches.

A run of these small scenarios spends most of its time outside arithmetic. Here the models of all pairs form one long
vector, to which fedsim's rule is applied, with the run's data, initial model, cohorts and batches. The scores differ
from those of `fedsim run` by rounding, which unstable rates amplify. `tests/study/test_lattices.py` compares the two.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.batches import draw_batches
from fedsim.core import Cohort
from fedsim.data.reading.validation_set import replace_test_set_with_validation_set
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import Scenario
from fedsim.study.tuning.planning import DEFAULT_VALIDATION


class Stack:
    """`count` MLPs in one vector, tensor by tensor. Activations have the shape (count, width, batch)."""

    def __init__(self, widths: Sequence[int], count: int) -> None:
        self.count = count
        self.shapes = [(rows, columns) for inputs, rows in pairwise(widths) for columns in (inputs, 1)]
        self.sizes = [rows * columns for rows, columns in self.shapes]

    def repeat(self, model: Tensor) -> Tensor:
        return torch.cat([part.repeat(self.count) for part in model.split(self.sizes)])

    def spread(self, rates: Sequence[float]) -> Tensor:
        return torch.cat([torch.tensor(rates).repeat_interleave(size) for size in self.sizes])

    def split(self, vector: Tensor) -> list[Tensor]:
        parts = vector.split([self.count * size for size in self.sizes])
        return [part.view(self.count, *shape) for part, shape in zip(parts, self.shapes, strict=True)]

    def forward(self, tensors: Sequence[Tensor], x: Tensor) -> list[Tensor]:
        outputs = [(tensors[0] @ x.T).add_(tensors[1])]
        for k in range(2, len(tensors), 2):
            outputs.append(torch.baddbmm(tensors[k + 1], tensors[k], outputs[-1].relu_()))
        return outputs

    def write_gradient(self, tensors: Sequence[Tensor], x: Tensor, y: Tensor, out: Sequence[Tensor]) -> None:
        *hidden, logits = self.forward(tensors, x)
        error = logits.softmax(1).sub_(torch.eye(logits.shape[1])[:, y]).div_(len(y))
        for k in range(len(tensors) - 2, 0, -2):
            below = hidden.pop()
            torch.bmm(error, below.mT, out=out[k])
            torch.sum(error, 2, keepdim=True, out=out[k + 1])
            error = (tensors[k].mT @ error).mul_(below.sign())
        torch.mm(error.flatten(0, 1), x, out=out[0].flatten(0, 1))
        torch.sum(error, 2, keepdim=True, out=out[1])

    def score(self, vector: Tensor, examples: Any) -> Any:
        """Return a row of accuracies and a row of cross-entropies. A model that has diverged gets NaN."""
        logits = self.forward(self.split(vector), torch.tensor(examples.x).flatten(1))[-1]
        accuracy = (logits.numpy().argmax(1) == examples.y).mean(1)
        losses = torch.nn.functional.cross_entropy(
            logits, torch.tensor(examples.y).expand(self.count, -1), reduction="none"
        )
        return np.where(logits.isfinite().flatten(1).all(1), [accuracy, losses.mean(1).numpy()], np.nan)


def train_lattice(scenario: Scenario, rates: Sequence[tuple[float, float]]) -> Any:
    """Return the accuracies of `train_trials`, without server momentum."""
    return train_trials(scenario, [(*pair, 0.0) for pair in rates])[0]


def train_trials(scenario: Scenario, points: Sequence[tuple[float, float, float]]) -> Any:
    """Train a trial at each client rate, server rate and server momentum.

    Return their accuracies and their losses. Each trial has a row of four: on the validation set before training, in
    the last round and averaged over the evaluations of the second half, and then on the test set.
    """
    curves = train_curves(scenario, points)
    late = curves[..., 1 + scenario.rounds // 2 // scenario.evaluate.every : -1]
    return np.stack([curves[..., 0], late[..., -1], late.mean(axis=-1), curves[..., -1]], axis=-1)


@torch.inference_mode()
@np.errstate(all="ignore")
def train_curves(scenario: Scenario, points: Sequence[tuple[float, float, float]]) -> Any:
    """Train as `train_trials` does. A row has every evaluation on the validation set, and then the test score."""
    whole = scenario.load_data()
    data = replace_test_set_with_validation_set(whole, DEFAULT_VALIDATION, scenario.seed)
    experiment = build_experiment(scenario, data)
    rule, work, name = experiment.rule, scenario.client, scenario.strategy.name
    widths = [int(np.prod(data.input_shape)), *getattr(scenario.model, "hidden", ()), data.num_classes]
    stack = Stack(widths, len(points))
    client_lr, server_lr, momentum = map(stack.spread, zip(*points, strict=True))
    has_momentum = bool(momentum.any())
    model = initial = stack.repeat(torch.tensor(experiment.trainer.create_initial_model()))
    zero, local, gradient, control, heavy_ball = (torch.zeros_like(model) for _ in range(5))
    tensors, gradients = stack.split(local), stack.split(gradient)
    state = rule.start(model.numpy(), experiment.population)
    optimizer: Any = rule.server_optimizer
    moments = optimizer and optimizer.init(model)
    # A client stores its update, or SCAFFOLD's control variate, or FedAWE's model.
    stored: dict[int, Tensor] = defaultdict(lambda: initial if name == "fedawe" else zero)
    curve = [stack.score(model, data.test)]
    for round in range(1, scenario.rounds + 1):
        cohort = Cohort(round, experiment.process.cohort(round))
        ids = cohort.clients
        decay = work.get_lr(round) / work.lr
        unit = decay if rule.stores_updates and scenario.rescales_stored_updates else 1.0
        requests: Any = rule.ask(state, cohort)
        sums = {key: zero.clone() for key in requests}
        over_memories = {
            key: requests.pop(key) for key, request in [*requests.items()] if request.over == "all memories"
        }
        for key, request in over_memories.items():
            for client in np.setdiff1d(np.flatnonzero(request.stale), ids).tolist():
                sums[key].add_(stored[client], alpha=request.stale[client])
        sent_control = control
        if len(ids):
            batches = draw_batches(work, scenario.seed, round, ids, data.num_examples[ids])
            rows = data.rows(ids, batches.positions.reshape(len(ids), -1))
            x = torch.tensor(rows.x).view(*batches.positions.shape, -1)
            y = torch.tensor(rows.y).view(batches.positions.shape)
        for k, client in enumerate(ids.tolist()):
            start = stored[client] if name == "fedawe" else model
            local.copy_(start)
            velocity = zero
            sizes = batches.batch_sizes.get_client_batch_sizes(k)
            for step, size in enumerate(sizes):
                stack.write_gradient(tensors, x[k, step, :size], y[k, step, :size], gradients)
                if name == "scaffold":
                    gradient += sent_control - stored[client]
                velocity = gradient.add(velocity, alpha=work.momentum) if work.momentum else gradient
                local.addcmul_(client_lr, velocity, value=-decay)
            delta = (local - start).div_(unit)
            for key, request in requests.items():
                sums[key].add_(start - model if key == "offset" else delta, alpha=request.fresh[k])
                if request.stale is not None:
                    sums[key].add_(stored[client], alpha=request.stale[k])
            if name == "scaffold":
                change = -sent_control - delta / (len(sizes) * decay * client_lr)
                stored[client] = stored[client] + change
                control = control + change / data.num_clients
            elif rule.stores_updates:
                stored[client] = delta
        if name == "fedawe":
            sums["offset"] /= server_lr  # The server's rate scales only the echo.
        state, update = rule.step(state, cohort, {key: total.numpy() for key, total in sums.items()})
        if update is not None:
            if optimizer:
                moments, update = optimizer.apply(moments, update)
            direction = torch.from_numpy(update).float()
            if has_momentum:
                # The server's momentum sums updates at their own rates, so `unit` applies first.
                model = model.addcmul(server_lr, heavy_ball.mul_(momentum).add_(direction, alpha=unit))
            else:
                model = model.addcmul(server_lr, direction, value=unit)
        if name == "fedawe":
            stored |= dict.fromkeys(ids.tolist(), model)
        if round % scenario.evaluate.every == 0:
            curve.append(stack.score(model, data.test))
    return np.stack([*curve, stack.score(model, whole.test)], axis=-1)
