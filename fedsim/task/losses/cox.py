"""The loss `cox`: the negative log partial likelihood of a proportional hazards model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import TargetSpec
from fedsim.task.loss import Loss, OutputKind

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Cox(Loss):
    """Cox's negative log partial likelihood, for targets (event, time) and one output, the risk r.

    It is the mean over the events i of log(sum of exp(r_j) over all j with time_j >= time_i) - r_i, which is Breslow's
    rule for ties. In training, i and j run over one client's batch, and a batch without events has the loss 0. For
    `test_loss`, they run over the whole test set.
    """

    kind: Literal["cox"] = "cox"
    model_output_kind: ClassVar[OutputKind] = "risk"
    default_metric_names: ClassVar[tuple[str, ...]] = ("c_index",)
    couples_examples: ClassVar[bool] = True

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return each event's term, and 0 for a censored example."""
        import torch

        if output.numel() != len(y):
            raise ValueError("the model must return one risk for each example")
        risk = output.reshape(-1).double()
        keys = -y[:, 1]
        latest_first, order = keys.sort(stable=True)
        last_at_risk = torch.searchsorted(latest_first, keys, right=True) - 1
        log_sums = risk[order].logcumsumexp(0)[last_at_risk]
        return (y[:, 0] * (log_sums - risk)).to(output.dtype)

    def compute_batch_mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean over the events."""
        return self.compute_per_example(output, y).sum() / y[:, 0].sum().clamp(min=1)

    def compute_example_weights(self, y: Tensor) -> Tensor:
        """Return 1 for an event, and 0 for a censored example."""
        return y[:, 0]

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return 1, for the risk."""
        return 1

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message unless the targets are pairs."""
        if targets.shape != (2,):
            return f"cox needs the two columns (event, time) as targets, but a target has shape {targets.shape}"
        return None
