"""FedLC: calibrate the logits by how often a client has each class.

Zhang et al., "Federated learning with label distribution skew via logits calibration", ICML 2022, arXiv 2209.00189.
With o the logits and n_c the number of the client's training examples of class c, the loss is that of

    o_c - tau max(n_c, 1e-8)^(-1/4)

The classes are counted for each client, as in FL-bench and fluke. PFLlib counts them over all clients.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.core.objective import LogitObjective
from fedsim.core.training_step import Tensor, TrainingStep
from fedsim.strategies.shorthands.base import add_to_fedavg


@dataclass(frozen=True, kw_only=True)
class FedLC(LogitObjective):
    """FedLC: lower the logits of a client's rare classes during training (Zhang et al. 2022)."""

    paper_name: ClassVar[str] = "FedLC"
    privacy_kinds = ("local", "central")

    name: Literal["fedlc"] = "fedlc"
    tau: Annotated[float, Ge(0)] = 1.0
    """The strength of the calibration; 0 turns it off."""

    @property
    def has_no_hooks(self) -> bool:
        return self.tau == 0

    def adjust_loss(self, step: TrainingStep, loss: Tensor) -> Tensor:
        margins = self.tau * step.label_counts.float().clamp(min=1e-8) ** -0.25
        return step.replace_output(loss, step.from_logits(step.to_logits(step.output) - margins))


FedLCFedAvg = add_to_fedavg(FedLC)
