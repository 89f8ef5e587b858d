"""Number the data's classes as a pretrained model's trained head numbers its outputs."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core import ClientData, TargetSpec
from fedsim.core.wording import join_names_for_message
from fedsim.data import Partitioned
from fedsim.task import Loss, choose_default_loss

log = logging.getLogger(__name__)

_ADVICE = "to match them, rename the classes (in a table, with `data.rename_labels`)"


def match_labels_to_head(data: Partitioned, names: Sequence[str], loss: Loss | None) -> Partitioned:
    """Return the data with its classes numbered as in the head's `id2label`, and warn if they do not fit it.

    The head is kept if it names every class, or has as many outputs as the task needs. Otherwise it is replaced.
    """
    targets = TargetSpec.from_data(data)
    loss = loss or choose_default_loss(targets)
    has_classes = bool(data.num_classes) and not data.target_shape and loss.model_output_kind != "numbers"
    needed = loss.count_output_units(targets)
    if data.num_classes and loss.model_output_kind == "numbers":
        needed = int(np.prod(data.target_shape))
    listed = f"the trained head has {len(names):,} outputs (id2label: {join_names_for_message(names)})"
    if not has_classes or needed != data.num_classes:
        if needed != len(names):
            log.warning("model.path: %s, but the task needs %s, so a new, random head replaces it", listed, needed)
        return data
    classes = list_class_names(data)
    outputs = [_find_output(name, names) for name in classes]
    # Cat and cat cannot share an output.
    outputs = [None if outputs.count(output) > 1 else output for output in outputs]
    unknown = [name for name, output in zip(classes, outputs, strict=True) if output is None]
    if unknown and len(classes) != len(names):
        text = f"{listed}, but the data has other classes ({join_names_for_message(unknown)})"
        log.warning("model.path: %s, so a new, random head replaces it; %s", text, _ADVICE)
        return data
    free = (output for output in range(len(names)) if output not in outputs)
    numbers = [next(free) if output is None else output for output in outputs]
    are_indices = bool(unknown) and classes == [str(number) for number in numbers]
    if are_indices and list(names) == [f"LABEL_{number}" for number in numbers]:
        return data
    if unknown:
        pairs = (f"{name} as {names[number]}" for name, number in zip(classes, numbers, strict=True) if name in unknown)
        text = f"the trained head is kept, but its id2label lacks classes; it learns {join_names_for_message(pairs)}"
        log.warning("model.path: %s; %s", text, _ADVICE)
    values = list(names)
    for name, number in zip(classes, numbers, strict=True):
        if name in unknown and not are_indices:
            values[number] = name
    return _renumber_classes(data, numbers, values)


def list_class_names(data: ClientData) -> list[str]:
    """Return the class of each output of a classifier, or nothing if the examples have no single labels."""
    if TargetSpec.from_data(data).shape:
        return []
    values = getattr(data, "values", None)
    return [str(value) for value in (range(data.num_classes) if values is None else values)]


def _find_output(name: str, names: Sequence[str]) -> int | None:
    """Return the one output that has this name, in any case if none has it exactly."""
    exact = [output for output, other in enumerate(names) if other == name]
    matches = exact or [output for output, other in enumerate(names) if other.casefold() == name.casefold()]
    return matches[0] if len(matches) == 1 else None


def _renumber_classes(data: Partitioned, numbers: Sequence[int], names: Sequence[str]) -> Partitioned:
    def renumber(labels: Any) -> Any:
        result = np.array(numbers, np.int64)[labels]
        result.setflags(write=False)
        return result

    test = None if data.test is None else replace(data.test, y=renumber(data.test.y))
    return replace(data, y=renumber(data.y), test=test, num_classes=len(names), values=np.array(names))
