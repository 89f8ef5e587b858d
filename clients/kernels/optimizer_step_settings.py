"""The settings of one local training step: gradient clipping, the proximal term, weight decay and the optimizer.

For one client in one local step, let g be the gradient of the batch's mean loss, and w0 the round's initial weights:

    without clip_norm   g <- g + weight_decay w + proximal_mu (w - w0)
    with clip_norm      g <- g + proximal_mu (w - w0);  g <- g min(1, clip_norm / (|g| + 1e-6));
                        g <- g + weight_decay w
    and then            w, slots <- optimizer(w, slots, g, rate)

|g| is the norm over all of the client's parameters. This is the order of a PyTorch loop: `clip_grad_norm_` sees the
gradient of the whole objective, including FedProx's penalty, and the optimizer then adds weight decay. AdamW's weight
decay never enters g. `StackedClientParameters.apply_gradients` takes the step.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from functools import cached_property

from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.optimizers import Optimizer, create_optimizer
from fedsim.optimizers.sgd import Sgd


@dataclass(frozen=True)
class OptimizerStepSettings:
    """The optimizer settings of one local training step, such as its learning rate.

    Attributes
    ----------
    step_number : the number of the step within its round, starting at 1.
    rate : the step's learning rate.
    is_heavy_ball : whether the step is SGD with ordinary or no momentum, one rate for all clients and no clipping.
    is_plain_sgd : whether the step is exactly weights -= rate * gradient.
    is_same_each_step : whether all steps of a round have the same settings.
    is_same_each_round : whether all rounds have the same settings.
    rate_factor : the strategy's multiplier for the round's learning rates.
    frozen : the indices of the tensors that do not train.
    private : the indices of the tensors that stay on the client, to which no proximal term applies.
    decay : a drift correction's weight decay. The correction adds decay * weights to each gradient.
    """

    work: LocalTrainingConfig
    optimizer: Optimizer
    round: int = field(compare=False)
    step_number: int
    rate: float
    is_heavy_ball: bool
    is_plain_sgd: bool
    is_same_each_step: bool
    is_same_each_round: bool
    rate_factor: float = 1.0
    frozen: frozenset[int] = frozenset()
    private: frozenset[int] = frozenset()
    decay: float = 0.0

    @classmethod
    def from_config(cls, work: LocalTrainingConfig) -> OptimizerStepSettings:
        """Return the optimizer settings for the first local step of round 1, given the scenario's `client` section."""
        optimizer = create_optimizer(work)
        sgd = isinstance(optimizer, Sgd) and not optimizer.nesterov
        heavy_ball = sgd and work.clip_norm is None
        plain = heavy_ball and not (optimizer.num_state_vectors or work.weight_decay or work.proximal_mu)
        alike = not (optimizer.uses_step_count or work.has_per_step_lr)
        return cls(work, optimizer, 1, 1, work.get_lr(1), heavy_ball, plain, alike, work.has_constant_lr)

    def for_round(self, round: int, adjustments: TrainingAdjustments = NO_ADJUSTMENTS) -> OptimizerStepSettings:
        """Return the optimizer settings for the first local step of a round.

        They include the strategy's changes, such as a proximal term or a factor on the learning rate.
        """
        private = adjustments.private if adjustments.proximal_mu or self.work.proximal_mu else frozenset()
        special = (
            adjustments.adaptive_lr is not None or adjustments.mask is not None or bool(adjustments.frozen or private)
        )
        if (
            self.is_same_each_round
            and adjustments.proximal_mu == 0.0
            and adjustments.lr_factor == 1.0
            and not special
            and not adjustments.decay
        ):
            return self
        rate = self.work.get_lr(round) * adjustments.lr_factor
        settings = replace(
            self, round=round, step_number=1, rate=rate, rate_factor=adjustments.lr_factor, decay=adjustments.decay
        )
        if special:
            # The fast paths bypass `apply_gradients`, which adapts the learning rate and freezes parameters.
            settings = replace(
                settings, is_plain_sgd=False, is_heavy_ball=False, frozen=adjustments.frozen, private=private
            )
        if not adjustments.proximal_mu:
            return settings
        # The strategy's proximal coefficient adds to the scenario's.
        return replace(
            settings,
            is_plain_sgd=False,
            work=replace(self.work, proximal_mu=self.work.proximal_mu + adjustments.proximal_mu),
        )

    @cached_property
    def varying_values(self) -> Hashable:
        """All that can differ between two steps of one kernel."""
        return self.step_number, self.rate, self.decay, self.frozen, self.private, self.work.proximal_mu

    def for_local_step(self, number: int) -> OptimizerStepSettings:
        """Return these optimizer settings with the learning rate of the round's local step `number`."""
        if self.is_same_each_step:
            return self
        return replace(self, step_number=number, rate=self.work.get_lr(self.round, number) * self.rate_factor)
