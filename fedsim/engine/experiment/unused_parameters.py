"""Find the trainable parameters that the loss does not reach, such as an auxiliary head that it never reads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.training import Trainer
from fedsim.core import ClientData
from fedsim.core.client_hooks import overrides
from fedsim.core.wording import join_names_for_message
from fedsim.engine.experiment.components import Experiment
from fedsim.models.modules.trial_run import trial_run
from fedsim.plugins.extension_point import is_users
from fedsim.task import Loss
from fedsim.task.whole_output import takes_whole_output

_TRIAL_BATCHES = 16
_TRIAL_BATCHES_IF_PRETRAINED = 3
_TRIAL_EXAMPLES = 32


def find_unused_parameter_warnings(experiment: Experiment) -> Iterator[tuple[str, str]]:
    """Yield a (scenario key, warning) that names them. A method that freezes parameters does not count."""
    scenario = experiment.scenario
    loss = None if experiment.task is None else experiment.task.loss
    if loss is None or not scenario.model.is_custom_module or not scenario.client.uses_built_in_training:
        return
    # A user's method may reach any parameter.
    if any(is_users(hook) and overrides(hook, "adjust_loss", "adjust_gradient") for hook in experiment.client_hooks):
        return
    is_pretrained = scenario.model.training_kernel_name == "sequential"
    count = _TRIAL_BATCHES_IF_PRETRAINED if is_pretrained else _TRIAL_BATCHES
    batches = _read_trial_batches(experiment.data, count, 2 if is_pretrained else _TRIAL_EXAMPLES)
    names: list[str] = []
    # Training reports a model that fails, and some run only on a GPU.
    with suppress(Exception):
        names = _find_unused_parameters(experiment.trainer, loss, batches)
    if not names:
        return
    advice = "freeze or remove them"
    if not takes_whole_output(loss) and not is_pretrained:
        advice += ". To train a further output, give a custom loss the attribute `takes_whole_output = True`"
    listed = join_names_for_message(names)
    yield (
        "model",
        f"these trainable parameters got no gradient from the loss on {count} trial batches: {listed}; {advice}",
    )


def _read_trial_batches(data: ClientData, count: int, size: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield batches from all over the data, because an example may decide which layers run. The first is small."""
    generator = np.random.default_rng(0)
    clients = generator.permutation(np.flatnonzero(data.num_examples))
    for number, client in enumerate(np.resize(clients, count)):
        positions = generator.integers(data.num_examples[client], size=(1, size if number else 2))
        rows = data.rows(np.array([client]), positions)
        yield torch.tensor(rows.x[0]), torch.tensor(rows.y[0])


def _find_unused_parameters(trainer: Trainer, loss: Loss, batches: Iterator[tuple[Tensor, Tensor]]) -> list[str]:
    module = trainer.module
    unused = {id(weight): name for name, weight in module.named_parameters() if weight.requires_grad}
    with trial_run(module, torch.device("cpu")), torch.enable_grad():
        for x, y in batches:
            if trainer.kernel_choice.uses_backward:
                # Reentrant checkpointing hides its parameters from the graph.
                loss.compute_batch_mean(module(x), y).backward()  # type: ignore[no-untyped-call]
                reached = {id(weight) for weight in module.parameters() if weight.grad is not None}
                module.zero_grad()
            else:
                reached = _find_leaves(loss.compute_batch_mean(module(x), y))
            unused = {key: name for key, name in unused.items() if key not in reached}
            if not unused:
                break
    return list(unused.values())


def _find_leaves(loss: Tensor) -> set[int]:
    """Return the IDs of the tensors at the ends of autograd's graph. A backward pass would cost more."""
    seen: set[Any] = set()
    pending: list[Any] = [loss.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return {id(node.variable) for node in seen if hasattr(node, "variable")}
