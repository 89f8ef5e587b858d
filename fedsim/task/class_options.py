"""Class weights w and label smoothing e, which all forms of the cross-entropy share.

As in PyTorch, a label y among C classes costs -(1 - e) w[y] log p[y] - e / C sum(w[c] log p[c]), and the mean divides
the sum over all labels by the sum of their w[y].
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Le

from fedsim.core.model_input_fields import IGNORE_INDEX

if TYPE_CHECKING:
    from torch import Tensor

_TINY = 1e-20


@dataclass(frozen=True, kw_only=True)
class ClassOptions:
    """The options of a cross-entropy."""

    class_weights: tuple[Annotated[float, Ge(0)], ...] | Literal["balanced"] | None = None
    """A weight for each class, as PyTorch's `weight`. A mean loss is then divided by the sum of its labels' weights.
    `balanced` gives a class the weight n / (C * its count), from the n labels of the clients that train."""
    label_smoothing: Annotated[float, Ge(0), Le(1)] = 0.0
    """The share of each label that is spread evenly over all classes, as in PyTorch."""
    reads_log_probabilities: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether the model applies the log-softmax itself, as for `nn.NLLLoss`."""
    _divides_by_count: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether a mean leaves the class weights out of its divisor, as that of a loss with `reduction: none` does."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for weights that leave a mean undefined."""
        if self.class_weights is None or isinstance(self.class_weights, str):
            return
        if not any(self.class_weights):
            yield "class_weights", "needs at least one weight above 0"
        elif self.label_smoothing and not all(self.class_weights):
            cause = "with label_smoothing, a batch of classes with the weight 0 has an infinite mean loss"
            yield "class_weights", f"{cause}; leave such a class out with task.ignore_index"

    @cached_property
    def _class_weight_array(self) -> npt.NDArray[np.float32] | None:
        if isinstance(self.class_weights, str):
            raise ValueError("class_weights: balanced needs a run's training data; give a list of weights")
        return None if self.class_weights is None else np.array(self.class_weights, np.float32)


def read_class_options(loss: object) -> dict[str, Any]:
    """Return the options of a cross-entropy that differ from their defaults, and none for any other loss."""
    if not isinstance(loss, ClassOptions):
        return {}
    # Only a name that is spelled out skips a subclass's own option of that name.
    options = {
        "class_weights": loss.class_weights,
        "label_smoothing": loss.label_smoothing,
        "reads_log_probabilities": loss.reads_log_probabilities,
        "_divides_by_count": loss._divides_by_count,
    }
    return {name: value for name, value in options.items() if value not in (None, 0)}


def get_class_weights(options: ClassOptions, scores: Tensor) -> Tensor:
    """Return the weights of the classes on the last axis of the scores."""
    count = scores.shape[-1]
    weights = np.ones(count, np.float32) if options._class_weight_array is None else options._class_weight_array
    if len(weights) != count:
        raise ValueError(f"it has {len(weights)} class weights, but the model has {count} classes; give one for each")
    return _to_tensor(weights, scores).to(scores.dtype)


def weigh_labels(options: ClassOptions, y: Tensor) -> Tensor:
    """Return each label's weight in the divisor of a mean, which is 0 if it is ignored."""
    is_known = y != IGNORE_INDEX
    if options._class_weight_array is None or options._divides_by_count:
        return is_known.float()
    return _to_tensor(options._class_weight_array, y)[y.clamp(min=0)] * is_known


def compute_label_losses(options: ClassOptions, scores: Tensor, y: Tensor) -> Tensor:
    """Return PyTorch's unreduced losses of the labels `y`. The scores have the classes on a further, last axis."""
    weights = get_class_weights(options, scores)
    logs = scores if options.reads_log_probabilities else scores.log_softmax(-1)
    labels = y.clamp(min=0)
    losses = -weights[labels] * logs.gather(-1, labels[..., None])[..., 0]
    if smoothing := options.label_smoothing:
        losses = (1 - smoothing) * losses - smoothing / len(weights) * (logs @ weights)
    return losses.where(y != IGNORE_INDEX, 0.0)


def average_labels(options: ClassOptions, losses: Tensor, y: Tensor) -> Tensor:
    """Return the weighted mean of each row's unreduced losses, or 0 if its labels have no weight."""
    total = weigh_labels(options, y).reshape(len(y), -1).sum(1)
    return losses.reshape(len(y), -1).sum(1) / total.clamp(min=_TINY)


def compute_softmax_fisher_scores(logits: Tensor) -> Tensor:
    """Return sqrt(p) log p for each class's probability p. Autograd treats sqrt(p) as a constant."""
    logs = logits.log_softmax(-1)
    return (0.5 * logs.detach()).exp() * logs


def _to_tensor(values: npt.NDArray[np.float32], like: Tensor) -> Tensor:
    import torch

    # A cached tensor could stem from inference mode, or from another device.
    return torch.from_numpy(values).to(like.device)
