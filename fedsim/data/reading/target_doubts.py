"""Notice targets whose values suggest another task than the one that fedsim guesses."""

from __future__ import annotations

import numpy as np

from fedsim.core import TargetSpec
from fedsim.data.lazy_masks import LazyMasks
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.targets import Array, list_target_arrays

_MAX_CLASSES_WITH_GAPS = 20
_MAX_SOFT_LEVELS = 4


def explain_doubtful_targets(data: Partitioned, *, check_gaps: bool = True) -> str | None:
    """Return why the guessed loss may be wrong and what to set, or None.

    `check_gaps` says whether to doubt labels that look like measurements.
    """
    targets = TargetSpec.from_data(data)
    if targets.kind == "labels":
        has_numbers = data.values is not None and data.values.dtype.kind in "iuf"
        return _doubt_labels(np.asarray(data.values), check_gaps=check_gaps) if has_numbers else None
    if targets.kind == "binary labels" or (targets.kind == "tokens" and targets.has_integer_inputs):
        return None
    values = _list_values(data)
    if targets.shape == (2,) and len(values) > 3 and values[0] >= 0 and np.isin(data.y[:, 0], (0, 1)).all():
        return f"the targets look like (event, time), with times up to {values[-1]:g}; if so, set `task.loss: cox`"
    if targets.is_regression:
        return None if targets.has_masked_targets else _doubt_numbers(values, are_masks=bool(targets.pixel_axes))
    if doubt := _doubt_class_numbers(values, targets):
        return doubt
    if targets.kind == "tokens" and targets.num_classes > 2:
        advice = "for regression, set `task.loss: mse`; if a value means unknown, set task.ignore_index"
        return f"the whole numbers up to {values[-1]} are read as a sequence of classes; {advice}"
    return None


def explain_doubtful_classes(data: Partitioned) -> str | None:
    """Return why the classes may be wrong under any loss that takes the targets for classes, or None."""
    targets = TargetSpec.from_data(data)
    if targets.kind == "labels":
        return explain_doubtful_targets(data, check_gaps=False)
    if targets.is_regression or targets.has_integer_inputs:
        return None
    return _doubt_class_numbers(_list_values(data), targets)


def explain_doubtful_ignore_index(data: Partitioned, ignored: int | None) -> str | None:
    """Return a warning if `ignored` leaves only one class, or matches no pixel of renumbered mask files."""
    if ignored is not None and data.has_masked_targets and len(_list_values(data)) == 1:
        advice = "if it marks the foreground or a class, remove this key, and store binary masks as 0 and 1"
        return f"without {ignored}, only one class is left, so a constant model scores perfectly; {advice}"
    masks: object = data.y
    if ignored is None or data.has_masked_targets or not isinstance(masks, LazyMasks):
        return None
    if np.array_equal(masks.codes, masks.values):
        return None
    reading = f"the masks' values are read as the classes 0 to {data.num_classes - 1}"
    return f"{ignored} leaves out no pixel, because {reading}; give a class's number, or remove this key"


def _list_values(data: Partitioned) -> Array:
    values = np.unique(np.concatenate([np.unique(part) for part in list_target_arrays(data)]))
    return values[values >= 0] if data.has_masked_targets else values


def _doubt_class_numbers(values: Array, targets: TargetSpec) -> str | None:
    if values.tolist() == [0, 255]:
        return "the masks hold only 0 and 255, which makes 256 classes; for binary masks, divide them by 255"
    if len(values) > 1 and values[-1] > 2 * values[-2] + 2:
        advice = f"if it means unknown, set `task.ignore_index: {values[-1]}`"
        return f"the labels jump from {values[-2]} to {values[-1]}; {advice}, and otherwise number them without gaps"
    return None


def _doubt_labels(values: Array, *, check_gaps: bool) -> str | None:
    if len(values) > 2 and values[0] < 0 <= values[1]:
        return f"the label {values[0]:g} is a class; if it means unknown, set `task.ignore_index: {values[0]:g}`"
    if check_gaps and len(values) > _MAX_CLASSES_WITH_GAPS and np.ptp(values) > 2 * len(values):
        numbers = f"{len(values):,} whole numbers from {values[0]:g} to {values[-1]:g}"
        return f"{numbers} are read as classes; for regression, set `task.loss: mse`"
    return None


def _doubt_numbers(values: Array, *, are_masks: bool) -> str | None:
    is_whole = values == np.floor(values)
    is_probability = (values >= 0) & (values <= 1)
    if values.tolist() == [-1, 1]:
        return "the target -1 makes this a regression; for binary labels, write 0 in its place"
    strays = values[~is_probability]
    if len(strays) != 1 and is_whole.all() and (are_masks or len(values) <= _MAX_CLASSES_WITH_GAPS):
        strays = values[values < 0]
    if len(strays) == 1 and strays[0] % 1 == 0:
        advice = f"if it means unknown, set `task.ignore_index: {strays[0]:g}`"
        return f"the target {strays[0]:g} makes this a regression; {advice}"
    fractions = values[~is_whole]
    has_hard_labels = is_whole.sum() == 2 and not are_masks
    if len(fractions) and is_probability.all() and (len(fractions) <= _MAX_SOFT_LEVELS or has_hard_labels):
        return f"the target {fractions[0]:g} makes this a regression; for soft labels, set `task.loss: bce`"
    if len(fractions) == 1 and len(values) > 2:
        return f"only the target {fractions[0]:g} is no whole number; correct it if the targets are classes"
    return None
