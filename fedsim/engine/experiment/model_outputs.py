"""Try a run's model and loss on a few examples, to decide what the outputs stand for."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core import ClientData, TargetSpec
from fedsim.core.outputs import Outputs
from fedsim.models import Model
from fedsim.models.config import CustomModel
from fedsim.models.huggingface import HuggingFace
from fedsim.models.modules import random_generators
from fedsim.task import LearningTask, Loss
from fedsim.task.last_layer import LastLayer, find_last_layer, has_both_signs
from fedsim.task.losses.dice import DiceLoss
from fedsim.task.output_choice import Trial, decide_outputs
from fedsim.task.outputs import attach, find_declared_scale, read_declared_outputs
from fedsim.task.whole_output import takes_whole_output

_SAMPLED_TARGETS = 32
_CPU = torch.device("cpu")


@dataclass
class OutputTrial:
    """`run_model` and `build_module` are those of `TaskChoice`, and `read_batch` returns its trial batch."""

    model: Model
    data: ClientData
    read_batch: Callable[[], tuple[Tensor, Tensor]]
    run_model: Callable[[Loss], Tensor | None]
    build_module: Callable[[Loss], nn.Module]
    last_layers: dict[int, LastLayer | None]
    """What earlier trials have found, by the model's number of outputs."""

    def __post_init__(self) -> None:
        self._targets = TargetSpec.from_data(self.data)

    @property
    def has_own_model(self) -> bool:
        """Whether the model may end in anything but a linear layer."""
        return isinstance(self.model, CustomModel) and not isinstance(self.model, HuggingFace)

    def choose_width(self, loss: Loss) -> Loss:
        """Return a user's loss for two classes, marked for one output if the model or the loss has no use for two."""
        targets = self._targets
        is_binary = targets.kind == "labels" and targets.num_classes == 2
        if not is_binary or find_declared_scale(loss) is not None or loss.model_output_kind not in ("any", "yes or no"):
            return loss
        single = attach(loss, _outputs=Outputs("labels", "logits"))
        if not takes_whole_output(loss) and not _reads_column(loss, width=2) and _reads_column(loss, width=1):
            output = self.run_model(single)
        elif self.has_own_model:
            output = self.run_model(loss)
        else:
            return loss
        is_single = isinstance(self.model, HuggingFace) or (output is not None and output.numel() == len(output))
        return single if is_single else loss

    def decide(self, loss: Loss, task: LearningTask) -> Outputs:
        """Return what the outputs stand for. The model is built only if the loss leaves that open."""
        declared = read_declared_outputs(loss, self._targets)
        if find_declared_scale(loss) is not None and not isinstance(loss, DiceLoss):
            return declared
        stated = task.output_scale
        output = self.run_model(loss)
        y = self.read_batch()[1]
        if output is None and isinstance(self.model, HuggingFace) and self.model.head != "causal_lm":
            output = torch.zeros(len(y), loss.count_output_units(self._targets))
        if output is None:
            return replace(declared, scale=stated or declared.scale)
        trial = Trial(output, y, lambda: self.find_last_layer(loss), lambda: self.sampled_targets)
        lists_errors = any(metric.supported_output_kinds == ("numbers",) for metric in task.metrics or ())
        with random_generators.restoring_generators(_CPU):
            return decide_outputs(loss, self._targets, stated, trial, default="linear" if lists_errors else None)

    def find_last_layer(self, loss: Loss) -> LastLayer | None:
        """Return how the model ends, or None if that is unknown."""
        if not self.has_own_model:
            return "linear"
        if (output := self.run_model(loss)) is None:
            return None
        if has_both_signs(output):
            return "linear"
        units = loss.count_output_units(self._targets)
        if units not in self.last_layers:
            # Some models run only without gradients in evaluation mode.
            with suppress(Exception), torch.enable_grad(), random_generators.restoring_generators(_CPU):
                output = self.build_module(loss).eval()(self.read_batch()[0].clone())
            self.last_layers[units] = find_last_layer(output)
        return self.last_layers[units]

    @cached_property
    def sampled_targets(self) -> Tensor:
        """Some targets from all over the largest client's data."""
        client = self.data.num_examples.argmax()
        positions = np.linspace(0, self.data.num_examples[client] - 1, _SAMPLED_TARGETS).astype(np.int64)
        return torch.tensor(self.data.rows(np.array([client]), positions[None]).y[0])


def _reads_column(loss: Loss, width: int) -> bool:
    """Return whether a loss of two classes takes so many outputs, and depends on the last of them."""
    y = torch.tensor([0, 1, 1])
    output = torch.full((len(y), width), 0.5)
    changed = output.clone()
    changed[:, -1] = torch.tensor([0.1, 0.3, 0.8])
    with suppress(Exception), random_generators.restoring_generators(_CPU):
        return not torch.equal(loss.compute_per_example(output, y), loss.compute_per_example(changed, y))
    return False
