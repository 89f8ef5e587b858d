"""Per-FedAvg: train a global model from which one gradient step gives a good personal model.

Fallah et al., "Personalized federated learning with theoretical guarantees: a model-agnostic meta-learning approach",
NeurIPS 2020, arXiv 2002.07948, in its first-order form. With g the gradient on the step's batch, and g' that on a
second batch of the same size, drawn independently:

    every local step   w <- w - lr g'(w - inner_lr g(w))

A client is evaluated after one plain SGD step of `inner_lr` on a batch of its training examples.
`evaluate.personal_epochs` replaces that step. Clients keep no state, and a step takes twice the simulated time.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.core.client_hooks import (
    ClientHooks,
)
from fedsim.core.local_training import LocalTrainingConfig
from fedsim.core.personalization import PersonalMethod
from fedsim.core.training_step import Tensor, TrainingStep


@dataclass(frozen=True)
class LookAhead(ClientHooks):
    """Use the gradient after one inner step, on a second batch."""

    privacy_kinds = ("local", "central")
    gradients_per_step: ClassVar[int] = 2

    inner_lr: float

    def adjust_gradient(self, step: TrainingStep, gradient: Tensor) -> Tensor:
        size = min(step.batch_size, step.num_examples)
        second = step.read_examples(step.generator().choice(step.num_examples, size, replace=False))
        return step.gradient(step.params - self.inner_lr * gradient, second)


@dataclass(frozen=True, kw_only=True)
class PerFedAvg(PersonalMethod):
    """Per-FedAvg: first-order meta-learning of a model that adapts in one step (Fallah et al. 2020)."""

    paper_name: ClassVar[str] = "Per-FedAvg"
    privacy_kinds = ("local", "central")

    method: Literal["per_fedavg"] = "per_fedavg"
    inner_lr: Annotated[float, Ge(0)] = 0.01
    """The paper's alpha: the learning rate of the step that adapts the model to a client."""

    @property
    def changes_training(self) -> bool:
        return True

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        return (LookAhead(self.inner_lr),)

    def get_fine_tuning(self, work: LocalTrainingConfig) -> LocalTrainingConfig:
        kept = ("batch_size", "accumulate", "augment", "precision", "gradient_checkpointing", "lane", "lane_bytes")
        return LocalTrainingConfig(local_steps=1, lr=self.inner_lr, **{key: getattr(work, key) for key in kept})
