"""FedRS: a restricted softmax, which shields the classes that a client lacks.

Li and Zhan, "FedRS: federated learning with restricted softmax for label distribution non-IID data", KDD 2021. With o
the logits and n_c the number of the client's training examples of class c, the loss is that of

    alpha o_c  if n_c = 0,     o_c  otherwise

The model must return logits, because a softmax loses their offset. fedsim refuses a loss that takes probabilities or
their logarithms, and refuses a model that ends in `log_softmax` under `cross_entropy`.

The authors' code scales by alpha + (1 - alpha) n_c / max n instead, and fluke treats up to two examples as none.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge, Le

from fedsim.core.objective import LogitObjective
from fedsim.core.training_step import Tensor, TrainingStep
from fedsim.strategies.shorthands.base import add_to_fedavg


@dataclass(frozen=True, kw_only=True)
class FedRS(LogitObjective):
    """FedRS: scale down the logits of the classes that a client lacks (Li and Zhan 2021)."""

    paper_name: ClassVar[str] = "FedRS"
    privacy_kinds = ("local", "central")
    _scales_logits: ClassVar[bool] = True

    name: Literal["fedrs"] = "fedrs"
    alpha: Annotated[float, Ge(0), Le(1)] = 0.5
    """The factor on the logits of missing classes; 1 turns the method off."""

    @property
    def has_no_hooks(self) -> bool:
        return self.alpha == 1

    def adjust_loss(self, step: TrainingStep, loss: Tensor) -> Tensor:
        return step.replace_output(loss, step.output.where(step.label_counts > 0, self.alpha * step.output))


FedRSFedAvg = add_to_fedavg(FedRS)
