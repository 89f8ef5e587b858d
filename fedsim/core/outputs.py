"""What a model's outputs stand for, and the conversions between their scale and the others."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.core.training_step import Tensor

Meaning = Literal["class", "labels", "distribution", "numbers", "risk"]
Scale = Literal["logits", "probabilities", "log_probabilities", "log", "linear"]

_EPSILON = 1e-7
"""A probability is kept this far from 0 and 1 where a logit would be infinite."""
_TINY = 1e-37


@dataclass(frozen=True)
class Outputs:
    """What a model's outputs stand for. It is decided once, and stored with the run.

    The conversions expect any classes on the last axis.

    Attributes
    ----------
    meaning : `class` for the scores of classes of which one is right, also at each token or pixel; `distribution` if
        the target gives each class a probability; `labels` for one output per binary label, also if there is only one;
        `numbers`; or `risk`, which only ranks the examples.
    scale : how the loss reads the outputs. `log` is the logarithm of a number, and `linear` means as they are.

    Examples
    --------
    >>> import torch
    >>> Outputs("labels", "probabilities").to_logits(torch.tensor([0.5]))
    tensor([0.])
    >>> Outputs("numbers", "log").to_prediction(torch.tensor([0.0]))
    tensor([1.])
    """

    meaning: Meaning
    scale: Scale

    @property
    def has_classes(self) -> bool:
        """Whether the probabilities of a row add up to 1."""
        return self.meaning in ("class", "distribution")

    def to_logits(self, output: Tensor) -> Tensor:
        """Return logits, for the built-in metrics and local objectives. A row of classes may be off by a constant."""
        if self.scale == "probabilities":
            return output.clamp(min=_TINY).log() if self.has_classes else output.logit(_EPSILON)
        if self.scale == "log_probabilities" and not self.has_classes:
            return output - (-output.expm1()).clamp(min=_TINY).log()
        return output

    def from_logits(self, logits: Tensor) -> Tensor:
        """Return logits on the scale of the outputs, so that the loss can read them."""
        if self.scale == "probabilities":
            # The logarithm of a probability that has underflowed would make the gradient NaN.
            return self._to_probabilities(logits).clamp(min=_TINY)
        if self.scale == "log_probabilities":
            return logits.log_softmax(-1) if self.has_classes else -(-logits).logaddexp(logits.new_zeros(()))
        return logits

    def to_prediction(self, output: Tensor) -> Tensor:
        """Return probabilities, or numbers in the target's unit."""
        if self.scale == "logits":
            return self._to_probabilities(output)
        return output.exp() if self.scale in ("log", "log_probabilities") else output

    def _to_probabilities(self, logits: Tensor) -> Tensor:
        return logits.softmax(-1) if self.has_classes else logits.sigmoid()
