"""Apply `task.positive` to a run's data, and say which of two classes is the positive one."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from fedsim.core import ClientData, ScenarioError, TargetSpec
from fedsim.core.outputs import Outputs
from fedsim.core.wording import count_noun, join_names_for_message
from fedsim.data import Partitioned
from fedsim.data.class_names import ClassName, find_class, is_positive_first, list_classes, swap_labels
from fedsim.data.reading.targets import map_targets
from fedsim.task import LearningTask
from fedsim.task.metrics.average_precision import AveragePrecision
from fedsim.task.metrics.f1 import F1
from fedsim.task.metrics.f1_binary import F1Binary
from fedsim.task.metrics.precision import Precision
from fedsim.task.metrics.recall import Recall
from fedsim.task.pytorch_losses import find_pytorch_loss

_USUAL_PAIRS = {
    ("0", "1"),
    ("-1", "1"),
    ("absent", "present"),
    ("f", "t"),
    ("false", "true"),
    ("n", "y"),
    ("neg", "pos"),
    ("negative", "positive"),
    ("no", "yes"),
    ("off", "on"),
}


def has_two_classes(data: ClientData) -> bool:
    """Return whether each example has one of two classes."""
    return data.num_classes == 2 and not TargetSpec.from_data(data).shape


def put_positive_second(data: Partitioned, positive: ClassName | None) -> Partitioned:
    """Exchange the two classes if their reader has not, as for a built-in dataset or after `task.ignore_index`."""
    if positive is None or not has_two_classes(data) or not is_positive_first(positive, list_classes(data)):
        return data
    classes = list_classes(data)[::-1]
    swapped = map_targets(data, swap_labels)
    return replace(
        swapped,
        clean_y=None if data.clean_y is None else swap_labels(data.clean_y),
        values=None if data.values is None else data.values[::-1],
        applied_encoding={**(data.applied_encoding or {}), "classes": classes},
    )


def check_positive(data: ClientData, positive: ClassName | None) -> None:
    """Raise ScenarioError unless `task.positive` is unset, or names class 1 of two."""
    if positive is None:
        return
    if not has_two_classes(data):
        kind = TargetSpec.from_data(data).kind
        found = count_noun(data.num_classes, "label") if kind == "labels" else "not single classes"
        raise ScenarioError(f"task.positive: needs two classes, but the targets are {found}; remove this key")
    classes = list_classes(data)
    position = find_class(positive, classes)
    if position is None:
        choices = join_names_for_message(map(repr, classes))
        raise ScenarioError(f"task.positive: {positive!r} is not a class; the classes are {choices}")
    if position == 0:
        cause = "the model's trained head" if isinstance(data, Partitioned) else "data that are generated on demand"
        raise ScenarioError(
            f"task.positive: {positive!r} is class 0 of {cause}, and cannot become class 1; remove this key, and read "
            "its recall and precision in `run.classes`"
        )


def describe_positive(data: ClientData) -> str:
    """Return the end of the run's line about its task. The labels 0 and 1 need none."""
    if not has_two_classes(data) or (classes := list_classes(data)) == [0, 1]:
        return ""
    return f", positive class {classes[1]}"


def list_one_sided_metrics(task: LearningTask, outputs: Outputs) -> list[str]:
    """Return the metrics that score only the positive one of two classes."""
    kinds: list[type] = [F1Binary, Recall, Precision, AveragePrecision]
    if outputs.meaning == "labels":
        kinds.append(F1)
    return [metric.name for metric in task.metrics or () if type(metric) in kinds]


def find_doubtful_positive(task: LearningTask, outputs: Outputs, data: ClientData) -> Iterator[tuple[str, str]]:
    """Yield a problem if only the order of the classes made one positive, and a score or a weight depends on that."""
    if task.positive is not None or not has_two_classes(data):
        return
    negative, positive = list_classes(data)
    users = list_one_sided_metrics(task, outputs)
    pytorch = find_pytorch_loss(task.loss)
    if getattr(task.loss if pytorch is None else pytorch.module, "pos_weight", None) is not None:
        users.append("pos_weight")
    if not users or _is_usual_pair(negative, positive):
        return
    counts = data.label_counts().sum(axis=0)
    rare = positive if counts[1] < counts[0] else negative
    problem = f"is required for {join_names_for_message(users)}, because {negative!r} or {positive!r} may be positive"
    yield "task.positive", f"{problem}; for the rarer class, write `task.positive: {rare!r}`"


def _is_usual_pair(negative: Any, positive: Any) -> bool:
    # A pretrained head has put these in its own order.
    if positive < negative:
        return True
    # Of the codes 1 and 2, either may mean ill.
    if not isinstance(positive, str):
        return bool(negative <= 0)
    negative = negative.casefold()
    positive = positive.casefold()
    is_negated = re.fullmatch(rf"no[nt]?[ _-]?{re.escape(positive)}", negative) is not None
    return is_negated or (negative, positive) in _USUAL_PAIRS
