"""Backdoor: teach the model to answer `target` whenever an input carries a trigger.

Bagdasaryan et al., "How to backdoor federated learning", AISTATS 2020. The trigger sets the bottom right size x size
pixels, or the last `size` features, to `value`, before normalization. Each attacker uses all of `scale`, whereas the
code of the paper divides it among the attackers that are present.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.attacks.base import Attack, Attacker
from fedsim.core import ClientData, ClientSetup, ServerContext, TargetSpec, rng
from fedsim.core.contracts import Vector
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.row_blocks import Block
from fedsim.core.server_context import predict_logits
from fedsim.core.training_step import Tensor, TrainingStep

EVALUATED_AT_ONCE = 2048


@dataclass(frozen=True, kw_only=True)
class Backdoor(Attack):
    """Train on triggered examples with the target's label (Bagdasaryan et al. 2020)."""

    reported_metrics: ClassVar[tuple[str, ...]] = ("attack_success_rate",)
    privacy_kinds = ("dp_sgd", "local")

    kind: Literal["backdoor"] = "backdoor"
    target: Annotated[int, Ge(0)] = 0
    """The class that triggered inputs should get."""
    poison: Annotated[float, Ge(0), Le(1)] = 0.5
    """The share of an attacker's examples that carry the trigger. They are the same in every round."""
    size: Annotated[int, Ge(1)] = 3
    """The side of the trigger in pixels, or its number of features."""
    value: float = 1.0
    """The value of the trigger's entries before normalization. Pixels range from 0 to 1."""
    scale: Annotated[float, Ge(0)] = 1.0
    """The factor on the update."""

    def find_problems_with(self, data: ClientData) -> Iterator[tuple[str, str]]:
        """Require one label per example, and an input that holds the trigger."""
        targets = TargetSpec.from_data(data)
        sides = data.input_shape[-2:]
        if targets.is_regression or targets.shape or getattr(data, "input_fields", None) is not None:
            yield "kind", "a backdoor needs one array as input and one class label per example; choose another attack"
        elif self.target >= data.num_classes:
            yield "target", f"must be a class, from 0 to {data.num_classes - 1}, got {self.target}"
        elif self.size > min(sides):
            yield "size", f"must be at most {min(sides)} for inputs of shape {data.input_shape}, got {self.size}"

    def _build_trigger(self, data: ClientData) -> tuple[tuple[object, ...], Block]:
        """Return the index of the trigger in a batch, and its normalized values."""
        index = (..., *[slice(-self.size, None)] * min(2, len(data.input_shape)))
        values: Block = np.full(data.input_shape, self.value, np.float32)
        mean = getattr(data, "mean", None)
        std = getattr(data, "std", None)
        if mean is not None and std is not None:
            values = (values - mean) / std
        return index, values[index]  # type: ignore[index]

    def poison_batch(self, step: TrainingStep, x: Tensor, y: Tensor, setup: ClientSetup) -> tuple[Tensor, Tensor]:
        """Trigger and relabel the batch's poisoned examples."""
        ranks = rng.create_generator(setup.seed, "attack poison", step.client).permutation(step.num_examples)
        chosen = np.flatnonzero(ranks[step.positions] < round(self.poison * step.num_examples)).tolist()
        index, values = self._build_trigger(setup.data)
        triggered = x[chosen]
        triggered[index] = x.new_tensor(values)
        x = x.clone()
        y = y.clone()
        x[chosen] = triggered
        y[chosen] = self.target
        return x, y

    def forge(self, row: Vector, attacker: Attacker) -> Vector:
        """Scale the row."""
        return self.scale * row

    def evaluate(self, server: ServerContext, data: ClientData) -> Mapping[str, float]:
        """Return the share of the triggered test examples of other classes that get the target class."""
        test = data.test
        hits = 0
        labels = np.zeros(0, np.int64) if test is None else np.asarray(test.y)
        others = np.flatnonzero((labels != self.target) & (labels != IGNORE_INDEX))
        if test is None or not len(others):
            return {}
        index, values = self._build_trigger(data)
        for first in range(0, len(others), EVALUATED_AT_ONCE):
            x = np.array(test.x[others[first : first + EVALUATED_AT_ONCE]])
            x[index] = values  # type: ignore[index]
            outputs = predict_logits(server, x)
            # A binary model may have a single logit.
            classes = outputs.argmax(dim=1) if outputs.shape[1] > 1 else (outputs[:, 0] > 0).long()
            hits += int((classes == self.target).sum())
        return {"attack_success_rate": hits / len(others)}
