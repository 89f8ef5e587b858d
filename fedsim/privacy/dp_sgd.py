"""DP-SGD on every client: protect one example from an untrusted server.

Abadi et al., "Deep learning with differential privacy", CCS 2016, Algorithm 1. In each step, each of client i's n_i
examples joins the batch with probability q_i = min(1, batch_size / n_i), and the gradient is

    (sum of the examples' gradients, each clipped to C, + sigma C z) / (q_i n_i)

A step is a subsampled Gaussian mechanism with rate q_i and multiplier sigma.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np

from fedsim.core.group_lengths import count_planned_steps
from fedsim.privacy.config import ClientSidePrivacy
from fedsim.privacy.ledger import Mechanisms

if TYPE_CHECKING:
    from fedsim.core import LocalTrainingConfig
    from fedsim.core.contracts import Ids
    from fedsim.core.training_step import Tensor, TrainingStep


@dataclass(frozen=True, kw_only=True)
class DpSgd(ClientSidePrivacy):
    """DP-SGD: clients clip each example's gradient and add noise in every local step. This protects one example."""

    needs = ("gradients",)
    replaces_gradient = True
    unit = "one example"
    neighbors = "one example's gradients are set to zero"

    kind: Literal["dp_sgd"] = "dp_sgd"

    def adjust_batch(self, step: TrainingStep, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Draw the secret batch."""
        draws = step.generator("batch").random(step.num_examples)
        return step.select_examples(np.flatnonzero(draws < step.batch_size / step.num_examples))

    def adjust_gradient(self, step: TrainingStep, gradient: Tensor) -> Tensor:
        """Return the noisy mean of the clipped gradients."""
        sigma = self.get_noise(step.client)
        total = step.sum_clipped_gradients(self.clip)
        if sigma:
            total.add_(step.draw_normal(len(total), "noise"), alpha=sigma * self.clip)
        return total.div_(min(step.batch_size, step.num_examples))

    def describe_training(self, num_examples: Ids, work: LocalTrainingConfig) -> tuple[Mechanisms, Ids]:
        """Return one mechanism for each local step."""
        rates = np.minimum(1.0, work.examples_per_step / np.maximum(num_examples, 1))
        return Mechanisms(rates, np.ones(len(rates))).coarsen(), count_planned_steps(work, num_examples)
