"""Train several clients at once by vectorizing one client's gradient computation with `torch.func.vmap`."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import grad_and_value

from fedsim.clients.kernels.base import MAX_EXAMPLES_PER_PASS
from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters, make_gradients_writable
from fedsim.models.modules import torch_private
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.quiet_vmap import quiet_vmap
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.models.modules.torch_private import compute_gradients
from fedsim.task import Loss


class VmapTrainingStepper:
    """Takes one local training step for several clients at once with `torch.func.vmap`.

    The module must not change its buffers. `unused` lists, by index, the trainable parameters that the loss does not
    depend on. In a step on a CPU with fewer than `min_clients` clients, autograd differentiates each in turn, which
    overwrites the module's parameters.
    """

    # `unused` is needed because `torch.func` returns zeros for a parameter that gets no gradient.

    name = "vmap"

    def __init__(self, module: nn.Module, loss: Loss, unused: Collection[int] = (), min_clients: int = 1) -> None:
        self._names = [name for name, value in module.named_parameters() if value.requires_grad]
        self._module = module
        self._weights = list_trainable_parameters(module)
        self._unused = unused
        self._loss = loss
        self._min_clients = min_clients

        def weighted(parameters: dict[str, Tensor], x: Tensor, y: Tensor, scale: Tensor) -> Tensor:
            # The batch is an inference tensor, which a model could not change in place.
            return loss.compute_weighted_loss_sum(call_with_parameters(module, parameters, x.clone()), y, scale)

        self.compute_gradients = quiet_vmap(grad_and_value(weighted))

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Update the clients' parameters by one step, and return each client's batch loss before the step."""
        if len(batch.x) < self._min_clients:
            return self._step_in_turn(stacked, batch, update)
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

    def _step_in_turn(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        sizes = np.broadcast_to(np.count_nonzero(batch.example_weights.numpy(), axis=1), batch.x.shape[:1])
        results = []
        for row, size in enumerate(sizes.tolist()):
            torch_private.foreach_copy_([*self._weights], [weights[row] for weights in stacked.weights])
            with torch.inference_mode(mode=False):
                output = self._module(batch.x[row, :size].clone())
                loss = self._loss.compute_batch_mean(output, batch.y[row, :size].clone())
                pairs = zip(self._weights, compute_gradients(loss, self._weights), strict=True)
            results.append([loss, *(torch.zeros_like(w) if g is None else g.to_dense() for w, g in pairs)])
        losses, *gradients = map(torch.stack, zip(*results, strict=True))
        stacked.apply_gradients(update, gradients, self._unused)
        return losses
