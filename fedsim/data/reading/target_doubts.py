"""Notice targets whose values suggest another task than the one that fedsim guesses."""

from __future__ import annotations

import numpy as np

from fedsim.core import TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.data.lazy_masks import LazyMasks
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.data.reading.targets import Array, has_mostly_distinct_values, list_target_arrays

_MAX_CLASSES_WITH_GAPS = 20
_MAX_CLASSES_OF_TABLE = 100
_MAX_CLASSES_OF_VECTORS = 1000
"""Rows of an array may be embeddings of ImageNet's images."""


def explain_doubtful_targets(data: Partitioned, *, fits_steps: bool = False) -> str | None:
    """Return why the guessed loss may be wrong and what to set, or None.

    `fits_steps` says that the user's own model has classes for each step of a target.
    """
    targets = TargetSpec.from_data(data)
    if targets.kind == "labels":
        if data.values is None or data.values.dtype.kind not in "iuf":
            return None
        values = np.asarray(data.values)
        return _doubt_labels(values, sum(map(len, list_target_arrays(data))), _may_be_measured(data, values))
    if targets.kind == "binary labels" and _are_one_hot(data):
        advice = "give y.argmax(axis=1), or set a table's `one_hot_label`; for separate labels, set `task.loss: bce`"
        return f"the targets look one-hot, with a single 1 in each row; for one class per example, {advice}"
    if targets.kind == "binary labels" or (targets.kind == "tokens" and targets.has_integer_inputs):
        return None
    values = _list_values(data)
    if targets.shape == (2,) and len(values) > 3 and values[0] >= 0 and np.isin(data.y[:, 0], (0, 1)).all():
        advice = "if so, set `task.loss: cox`, or else `mse`"
        return f"the targets look like (event, time), with times up to {values[-1]:g}; {advice}"
    if targets.is_regression:
        return None if targets.has_masked_targets else _doubt_numbers(values, are_masks=bool(targets.pixel_axes))
    if targets.kind == "tokens" and targets.num_classes > 2 and not fits_steps:
        advice = "set `task.loss` to mse for regression, or to token_cross_entropy for classes"
        return f"the whole numbers up to {values[-1]} may be a sequence of classes; {advice}"
    return None


def explain_doubtful_classes(data: Partitioned) -> str | None:
    """Return why the classes of masks or steps may be wrong under any loss, or None."""
    targets = TargetSpec.from_data(data)
    if targets.kind in ("labels", "binary labels") or targets.is_regression or targets.has_integer_inputs:
        return None
    return _doubt_class_numbers(_list_values(data))


def explain_doubtful_ignore_index(data: Partitioned, ignored: int | None) -> str | None:
    """Return the problem if `ignored` leaves only one class, or matches no pixel of renumbered mask files."""
    if ignored is not None and data.has_masked_targets and len(_list_values(data)) == 1:
        advice = "if it marks the foreground or a class, remove this key, and store binary masks as 0 and 1"
        return f"without {ignored}, only one class is left, so a constant model scores perfectly; {advice}"
    masks: object = data.y
    if ignored in (None, IGNORE_INDEX) or data.has_masked_targets or not isinstance(masks, LazyMasks):
        return None
    if np.array_equal(masks.codes, masks.values):
        return None
    reading = f"the masks' values are read as the classes 0 to {data.num_classes - 1}"
    return f"{ignored} leaves out no pixel, because {reading}; give a class's number, or remove this key"


def explain_soft_labels(data: Partitioned) -> str | None:
    """Return a hint for an error, if a regression's targets may be probabilities."""
    if data.num_classes or data.has_masked_targets:
        return None
    values = _list_values(data)
    if values[0] < 0 or values[-1] > 1 or not len(fractions := values[values % 1 > 0]):
        return None
    return f"the target {fractions[0]:g} makes this a regression; for soft labels, set `task.loss: bce`"


def _are_one_hot(data: Partitioned) -> bool:
    return data.y.ndim == 2 and not data.has_masked_targets and bool((data.y.sum(axis=1) == 1).all())


def _list_values(data: Partitioned) -> Array:
    values = np.unique(np.concatenate([np.unique(part) for part in list_target_arrays(data)]))
    return values[values >= 0] if data.has_masked_targets else values


def _doubt_class_numbers(values: Array) -> str | None:
    if values.tolist() == [0, 255]:
        return "the masks hold only 0 and 255, which makes 256 classes; for binary masks, divide them by 255"
    if len(values) > 1 and values[-1] > 2 * values[-2] + 2:
        advice = f"if it means unknown, set `task.ignore_index: {values[-1]}`"
        return f"the labels jump from {values[-2]} to {values[-1]}; {advice}, and otherwise set that key to -100"
    return None


def _may_be_measured(data: Partitioned, values: Array) -> bool:
    """Return whether the labels of a user's rows are many, and not numbered from 0 or 1 as classes are."""
    is_table = isinstance(data, EncodedTable)
    are_vectors = data.given_arrays is not None and len(data.input_shape) == 1 and data.input_dtype == np.float32
    if not (is_table or are_vectors) or len(values) <= _MAX_CLASSES_WITH_GAPS:
        return False
    is_numbered = values[0] <= 1 and np.ptp(values) < 1.05 * len(values)
    return not is_numbered or len(values) > (_MAX_CLASSES_OF_TABLE if is_table else _MAX_CLASSES_OF_VECTORS)


def _doubt_labels(values: Array, num_examples: int, may_be_measured: bool) -> str | None:
    # Class IDs are nearly consecutive. Measurements, such as weights in grams, leave gaps.
    has_gaps = np.ptp(values) > 2 * len(values)
    is_consecutive = np.ptp(values) < len(values)
    is_distinct = has_mostly_distinct_values(len(values), num_examples) and not is_consecutive
    if is_distinct or may_be_measured or (len(values) > _MAX_CLASSES_WITH_GAPS and has_gaps):
        numbers = f"{len(values):,} whole numbers from {values[0]:g} to {values[-1]:g}"
        return f"the targets are {numbers}; set `task.loss: mse` for a regression, or `cross_entropy` for classes"
    if len(values) > 2 and values[0] < 0 <= values[1]:
        advice = f"set `task.ignore_index: {values[0]:g}` if it means unknown, or `task.loss: cross_entropy`"
        return f"the label {values[0]:g} may be no class; {advice}"
    return None


def _doubt_numbers(values: Array, *, are_masks: bool) -> str | None:
    is_whole = values == np.floor(values)
    is_probability = (values >= 0) & (values <= 1)
    if values.tolist() == [-1, 1]:
        return "the target -1 makes this a regression; for binary labels, write 0 for it, or set `task.loss: mse`"
    strays = values[~is_probability]
    if len(strays) != 1 and is_whole.all() and (are_masks or len(values) <= _MAX_CLASSES_WITH_GAPS):
        strays = values[values < 0]
    if len(strays) == 1 and strays[0] % 1 == 0:
        advice = f"if it means unknown, set `task.ignore_index: {strays[0]:g}`, or else `task.loss: mse`"
        return f"the target {strays[0]:g} makes this a regression; {advice}"
    fractions = values[~is_whole]
    if len(fractions) == 1 and len(values) > 2 and not is_probability.all():
        return f"only the target {fractions[0]:g} is no whole number; correct it for classes, or set `task.loss: mse`"
    return None
