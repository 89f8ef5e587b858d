"""The loop that a researcher would write for a GPU, with fedsim's module and PyTorch's default settings.

It runs FedAvg, or MOON. The other methods add work to FedAvg's, so their ratios understate fedsim's lead.
"""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from time import perf_counter

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.gpu.workloads import CHARACTERS, GPT2_TOKENS, WARM_UP_ROUNDS, Workload
from fedsim.engine.experiment import build_experiment
from fedsim.models.modules.building import build_model
from fedsim.scenario import from_dict

EVALUATION_BATCH = 500


def read_examples(workload: Workload, folder: Path, suffix: str = "") -> tuple[Tensor, Tensor]:
    with np.load(workload.write(folder)) as arrays:
        x, y = (torch.from_numpy(arrays[name + suffix]).cuda() for name in "xy")
    return (x / 64 - 1.5 if workload.data == "images" else x), y


def create_module(workload: Workload, folder: Path) -> nn.Module:
    scenario = from_dict(workload.build_scenario(folder) | {"engine": {}})
    # Only the data tell a sequence model to predict at every position.
    config = (build_experiment(scenario).scenario if workload.data == "characters" else scenario).model
    shape, outputs = {"images": ((3, 32, 32), 10), "characters": ((80,), CHARACTERS), "tokens": ((64,), GPT2_TOKENS)}[
        workload.data
    ]
    module = build_model(config, shape, outputs, tokens=workload.data != "images")
    if not config.uses_module_initialization:
        for weight in module.parameters():
            nn.init.normal_(weight, std=0.02)
    return module.cuda()


def compute_loss(output: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(output.flatten(0, -2), y.flatten())


def _augment(x: Tensor) -> Tensor:
    """Crop and flip each image."""
    count = len(x)
    windows = functional.pad(x, (4, 4, 4, 4)).unfold(2, 32, 1).unfold(3, 32, 1)
    top, left = torch.randint(9, (2, count), device=x.device)
    x = windows[torch.arange(count, device=x.device), :, top, left]
    return torch.where(torch.rand(count, 1, 1, 1, device=x.device) < 0.5, x.flip(3), x)


class Moon:
    """MOON's contrastive term, on the input of the last linear layer."""

    def __init__(self, module: nn.Module) -> None:
        self.previous: dict[int, dict[str, Tensor]] = {}
        self.frozen = [deepcopy(module).eval() for _ in range(2)]
        self.features: list[Tensor] = []
        for one in (module, *self.frozen):
            *_, last = (layer for layer in one.modules() if isinstance(layer, nn.Linear))
            last.register_forward_pre_hook(lambda _, inputs: self.features.append(inputs[0]))

    def load(self, module: nn.Module, client: int) -> None:
        self.frozen[0].load_state_dict(module.state_dict())
        self.frozen[1].load_state_dict(self.previous.get(client) or module.state_dict())

    def compute_term(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            for one in self.frozen:
                one(x)
        own, near, far = self.features
        self.features.clear()
        return functional.softplus(2 * (torch.cosine_similarity(own, far) - torch.cosine_similarity(own, near))).mean()


def train_client(module: nn.Module, workload: Workload, x: Tensor, y: Tensor, moon: Moon | None = None) -> None:
    work = workload.client
    weights = [weight for weight in module.parameters() if weight.requires_grad]
    optimizer = torch.optim.SGD(weights, lr=work["lr"])
    batches = torch.randperm(len(x), device=x.device).split(work["batch_size"])
    for rows in batches[: work.get("local_steps")]:
        inputs = _augment(x[rows]) if "augment" in work else x[rows]
        loss = compute_loss(module(inputs), y[rows])
        if moon is not None:
            loss = loss + moon.compute_term(inputs)
        optimizer.zero_grad()
        loss.backward()
        if "clip_norm" in work:
            nn.utils.clip_grad_norm_(weights, work["clip_norm"])
        optimizer.step()


def time_rounds(workload: Workload, folder: Path) -> list[float]:
    """Return the time at which each round ends."""
    x, y = (tensor.split(workload.examples) for tensor in read_examples(workload, folder))
    module = create_module(workload, folder)
    moon = Moon(module) if workload.strategy["name"] == "moon" else None
    shared = [weight.data for weight in module.parameters() if weight.requires_grad]
    shared += [buffer for buffer in module.buffers() if buffer.is_floating_point()]
    model = [tensor.clone() for tensor in shared]
    generator = np.random.default_rng(0)
    ends = []
    for _ in range(WARM_UP_ROUNDS + min(workload.rounds, 5)):
        total = [torch.zeros_like(tensor) for tensor in shared]
        for client in generator.choice(workload.clients, workload.cohort, replace=False):
            torch._foreach_copy_(shared, model)
            if moon is not None:
                moon.load(module, client)
            train_client(module, workload, x[client], y[client], moon)
            if moon is not None:
                moon.previous[client] = deepcopy(module.state_dict())
            torch._foreach_add_(total, shared)
        model = torch._foreach_div(total, workload.cohort)
        torch.cuda.synchronize()
        ends.append(perf_counter())
    return ends


def time_evaluations(workload: Workload, folder: Path) -> list[float]:
    """Return the time at which each of several evaluations of the loss and the accuracy ends."""
    x, y = read_examples(workload, folder, "_test")
    module = create_module(workload, folder).eval()
    ends = []
    for _ in range(WARM_UP_ROUNDS + workload.rounds):
        totals = torch.zeros(2, device="cuda")
        with torch.no_grad():
            for inputs, labels in zip(x.split(EVALUATION_BATCH), y.split(EVALUATION_BATCH), strict=True):
                output = module(inputs)
                totals += torch.stack([compute_loss(output, labels) * len(labels), (output.argmax(1) == labels).sum()])
        totals.tolist()
        ends.append(perf_counter())
    return ends
