"""Train several clients at once by vectorizing one client's gradient computation with `torch.func.vmap`."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor, nn
from torch.func import grad_and_value, vmap

from fedsim.clients.kernels.base import MAX_EXAMPLES_PER_PASS
from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters, make_gradients_writable
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.task import Loss


class VmapTrainingStepper:
    """Takes one local training step for several clients at once with `torch.func.vmap`.

    The module must not change its buffers. The argument `unused` lists, by index, the trainable parameters that the
    loss does not depend on.
    """

    # `unused` is needed because `torch.func` returns zeros for a parameter that gets no gradient.

    name = "vmap"

    def __init__(self, module: nn.Module, loss: Loss, unused: Collection[int] = ()) -> None:
        self._names = [name for name, value in module.named_parameters() if value.requires_grad]
        self._unused, self._loss = unused, loss

        def weighted(parameters: dict[str, Tensor], x: Tensor, y: Tensor, scale: Tensor) -> Tensor:
            return loss.compute_weighted_loss_sum(call_with_parameters(module, parameters, x), y, scale)

        self.compute_gradients = vmap(grad_and_value(weighted))

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Update the clients' parameters by one step, and return each client's batch loss before the step."""
        parameters = dict(zip(self._names, stacked.weights, strict=True))
        # The example weights have one row when all batches have the same size, but vmap needs one row for each client.
        full_batch = (
            batch.x,
            batch.y,
            self._loss.reweight_for_masked_tokens(batch.y, batch.example_weights.expand(len(batch.x), -1)),
        )
        first, *others = zip(*(torch.split(tensor, MAX_EXAMPLES_PER_PASS, dim=1) for tensor in full_batch), strict=True)
        gradients, losses = self.compute_gradients(parameters, *first)
        for part in others:
            part_gradients, part_losses = self.compute_gradients(parameters, *part)
            gradients = {name: gradient + part_gradients[name] for name, gradient in gradients.items()}
            losses = losses + part_losses
        ordered = [gradients[name] for name in self._names]
        stacked.apply_gradients(
            update,
            ordered if update.is_plain_sgd and not stacked.shift else make_gradients_writable(ordered),
            self._unused,
        )
        mean: Tensor = losses
        return mean
