"""FedNTD: distill what the global model knows about the classes other than the true one.

Lee et al., "Preservation of the global knowledge by not-true distillation in federated learning", NeurIPS 2022, arXiv
2106.03097. With o the logits and o_x those of the received model, both without the true class, and T = `temperature`:

    loss + beta T^2 KL(softmax(o_x / T) || softmax(o / T))

With two classes, only one is not true, so the term is 0. fedsim then warns.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge, Gt

from fedsim.core.objective import LogitObjective
from fedsim.core.training_step import Tensor, TrainingStep
from fedsim.strategies.shorthands.base import add_to_fedavg


@dataclass(frozen=True, kw_only=True)
class FedNTD(LogitObjective):
    """FedNTD: distill the global model's view of the not-true classes (Lee et al. 2022)."""

    paper_name: ClassVar[str] = "FedNTD"
    privacy_kinds = ("dp_sgd", "local", "central")

    name: Literal["fedntd"] = "fedntd"
    beta: Annotated[float, Ge(0)] = 1.0
    """The weight of the distillation; 0 turns it off."""
    temperature: Annotated[float, Gt(0)] = 1.0
    """The temperature of both softmaxes."""

    @property
    def has_no_hooks(self) -> bool:
        return self.beta == 0

    def adjust_loss(self, step: TrainingStep, loss: Tensor) -> Tensor:
        import torch

        classes = torch.arange(step.output.shape[1] - 1, device=step.y.device)
        not_true = classes + (classes >= step.y[:, None])
        student = (step.to_logits(step.output).gather(1, not_true) / self.temperature).log_softmax(1)
        received = step.to_logits(step.forward_at(step.start).output)
        teacher = (received.gather(1, not_true) / self.temperature).log_softmax(1)
        divergence = (teacher.exp() * (teacher - student)).sum(1).mean()
        return loss + self.beta * self.temperature**2 * divergence


FedNTDFedAvg = add_to_fedavg(FedNTD)
