"""Infer from the values whether targets are class labels, sequences of classes, or regression targets.

One whole number per example is a class label, even if it is stored as a float. Labels are renumbered from 0 in sorted
order. Rows of non-negative whole numbers (multi-label targets, tokens) stay as they are, and may contain -100 for a
target that does not count. Anything else is a regression target.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import Examples, ScenarioError
from fedsim.core.data import TargetArray
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.data.lazy_masks import LazyMasks
from fedsim.data.partitioned import Partitioned

Array = npt.NDArray[Any]
Ints = npt.NDArray[np.int64]
MAX_EXACT_FLOAT64_INTEGER = 2.0**53
KEPT = "#kept"
"""The name of the array that marks which of the saved examples remain, if some were dropped."""


@dataclass(frozen=True)
class TrainingTargets:
    """Training and test targets, converted to class indices (int64) or regression targets (float32).

    Attributes
    ----------
    y, y_test : the targets of the training set and the test set.
    num_classes : the number of classes, or 0 for regression.
    original_labels : the original value of each label, if the labels were renumbered.
    masked : whether some targets are -100, which the loss and the metrics ignore.
    """

    y: TargetArray
    y_test: TargetArray | None
    num_classes: int
    original_labels: Ints | None = None
    masked: bool = False

    @property
    def has_single_labels(self) -> bool:
        """Whether each example has a single class label, as opposed to a sequence or a regression target."""
        return self.num_classes > 0 and self.y.ndim == 1


def convert_targets_to_classes_or_floats(
    source: str, y: Array, y_test: Array | None, *, is_regression: bool = False
) -> TrainingTargets:
    """Decide whether targets are classes or real numbers, and convert the training and test targets accordingly.

    If `is_regression` is true, even whole numbers are treated as regression targets.

    Raises
    ------
    ScenarioError : a target is not a finite float32, or all targets are -100 (ignored by the loss).
    """
    parts = {"y": _flatten_single_column_targets(y)} | (
        {} if y_test is None else {"y_test": _flatten_single_column_targets(y_test)}
    )
    for name, part in parts.items():
        _require_finite_targets(source, name, part)
    first, *others = parts.values()
    test = others[0] if others else None
    if not is_regression and all(map(_are_whole_numbers, parts.values())):
        integers = [part.astype(np.int64) for part in parts.values()]
        if first.ndim == 1:
            values = np.unique(np.concatenate(integers))
            numbered = [np.searchsorted(values, part).astype(np.int64) for part in integers]
            return TrainingTargets(numbered[0], numbered[1] if others else None, len(values), values)
        if min(int(part.min(initial=0)) for part in integers) >= 0:
            classes = 1 + max(int(part.max(initial=0)) for part in integers)
            return TrainingTargets(integers[0], integers[1] if others else None, classes)
        if all(((part >= 0) | (part == IGNORE_INDEX)).all() for part in integers):
            for name, part in zip(parts, integers, strict=True):
                if part.max() < 0:
                    raise ScenarioError(
                        f"data.path: {source}: all targets in {name} are {IGNORE_INDEX} (masked), so no target is left"
                    )
            classes = 1 + max(1, *(int(part.max()) for part in integers))
            return TrainingTargets(integers[0], integers[1] if others else None, classes, masked=True)
    return TrainingTargets(first.astype(np.float32), None if test is None else test.astype(np.float32), 0)


def drop_masked_labels(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Remove the examples whose class label is -100, the value that losses and metrics ignore.

    >>> drop_masked_labels({"x": np.arange(3), "y": np.array([0, -100, 1])})
    {'x': array([0, 2]), 'y': array([0, 1]), '#kept': array([ True, False,  True])}
    """
    filtered = dict(arrays)
    labels = {name: y for name in ("y", "y_test") if (y := arrays.get(name)) is not None}
    if any(y.ndim != 1 or y.dtype.kind != "i" for y in labels.values()):
        return filtered
    if any(((y < 0) & (y != IGNORE_INDEX)).any() for y in labels.values()):  # Then -100 is a number like the others.
        return filtered
    for label, y in labels.items():
        is_unmasked = y != IGNORE_INDEX
        if not is_unmasked.all():
            for name, array in arrays.items():
                if name.endswith("_test") == label.endswith("_test") and array.shape[:1] == y.shape:
                    filtered[name] = array[is_unmasked]
        if not is_unmasked.all():
            filtered[KEPT + label.removeprefix("y")] = is_unmasked
    return filtered


def convert_labels_to_regression_targets(data: Partitioned) -> Partitioned:
    """Convert classification data to regression data, by replacing each class index with the label's numeric value.

    The numeric value is the one in the user's data, before fedsim numbered the classes from 0.

    Raises
    ------
    ScenarioError : the labels are text.
    """
    if not data.num_classes:
        return data
    originals = data.values
    if originals is not None and originals.dtype.kind not in "iuf":
        raise ScenarioError(
            f"task.loss: this loss needs numeric targets, but the targets are text, such as {str(originals[0])!r}"
        )
    restored = map_targets(data, lambda y: (y if originals is None else originals[y]).astype(np.float32))
    return replace(restored, num_classes=0, values=None, has_masked_targets=False)


def mask_ignored_targets(data: Partitioned, ignored: int) -> Partitioned:
    """Replace the target `ignored` with -100, and decide again what the other targets are.

    Raises
    ------
    ScenarioError : the labels are text or have noise, or no target is left.
    """
    originals = data.values
    if originals is not None and originals.dtype.kind not in "iuf":
        raise ScenarioError(
            f"task.ignore_index: the labels are text, such as {str(originals[0])!r}; number them, or remove this key"
        )

    def mask(y: Array) -> Array:
        values = y if originals is None else originals[y]
        return np.where(values == ignored, IGNORE_INDEX, values)

    masked = replace(map_targets(data, mask), has_masked_targets=True)
    known = [part[part != IGNORE_INDEX] for part in list_target_arrays(masked)]
    if sum(map(len, known)) == sum(part.size for part in list_target_arrays(data)):
        return data
    if not all(map(len, known)):
        raise ScenarioError(f"task.ignore_index: all training or test targets are {ignored}, so no target is left")
    if data.clean_y is not None:
        raise ScenarioError(
            f"task.ignore_index: label noise treats {ignored} as a class; remove those examples instead"
        )
    if originals is not None:
        labels = np.unique(np.concatenate(known))
        numbered = map_targets(masked, lambda y: np.where(y == IGNORE_INDEX, IGNORE_INDEX, labels.searchsorted(y)))
        return replace(numbered, num_classes=len(labels), values=labels)
    if not all(_are_whole_numbers(part) and part.min() >= 0 for part in known):
        return masked
    classes = 1 + max(1, *(int(part.max()) for part in known))
    return replace(map_targets(masked, lambda y: y.astype(np.int64, copy=False)), num_classes=classes)


def map_targets(data: Partitioned, change: Callable[[Array], Array]) -> Partitioned:
    """Return the data with changed training and test targets. For masks on disk, the change must be elementwise."""

    def apply(y: Any) -> Any:
        return y.map(change) if isinstance(y, LazyMasks) else change(y)

    test = None if data.test is None else Examples(data.test.x, apply(data.test.y))
    changed = replace(data, y=apply(data.y), test=test)
    for array in list_target_arrays(changed):
        array.setflags(write=False)
    return changed


def list_target_arrays(data: Partitioned) -> list[Array]:
    """Return the training targets, and the test targets if there are any. Masks on disk give each value once."""
    parts: list[Any] = [data.y] if data.test is None else [data.y, data.test.y]
    return [part.values if isinstance(part, LazyMasks) else part for part in parts]


def find_target_warnings(data: Partitioned) -> Iterator[str]:
    """Yield a warning for test labels that never occur in training."""
    if not data.num_classes or data.y.ndim > 2:
        return
    train = data.y[data.order]
    if train.ndim == 1 and data.test is not None:
        unseen = np.setdiff1d(data.test.y, np.append(train, IGNORE_INDEX))
        if len(unseen):
            names = (unseen if data.values is None else data.values[unseen]).tolist()
            names = [int(name) if isinstance(name, float) else name for name in names]
            shown = ", ".join(map(repr, names[:12])) + (f" and {len(names) - 12:,} more" if len(names) > 12 else "")
            yield f"these test labels never occur in training: {shown}"


def require_binary_targets(data: Partitioned) -> None:
    """Check that all targets are between 0 and 1, as binary cross-entropy requires.

    Raises
    ------
    ScenarioError : a target is below 0 or above 1.
    """
    if data.num_classes:
        return
    for part in list_target_arrays(data):
        outside = part[(part < 0) | (part > 1)]
        if data.has_masked_targets:
            outside = outside[outside != IGNORE_INDEX]
        if len(outside):
            raise ScenarioError(
                f"task.loss: needs binary targets from 0 to 1, but a target is {outside[0]:g}; rescale the targets, "
                "choose another loss, or set task.ignore_index if this value means unknown"
            )


def reject_negative_labels(data: Partitioned) -> None:
    """Raise ScenarioError if only a negative value keeps the targets from being classes."""
    parts = list_target_arrays(data)
    if data.num_classes or not all(map(_are_whole_numbers, parts)):
        return
    for part in parts:
        negative = part[(part < 0) & (part != IGNORE_INDEX)]
        if len(negative):
            raise ScenarioError(
                f"task.loss: needs class labels from 0, but a target is {negative[0]:g}; renumber the labels, "
                "choose another loss, or set task.ignore_index if this value means unknown"
            )


def require_survival_targets(data: Partitioned, key: str) -> None:
    """Raise ScenarioError, which names `key`, unless the targets are (event, time) and training has an event."""
    needed = f"{key}: survival needs the two columns (event, time) as targets"
    if data.target_shape != (2,):
        raise ScenarioError(f"{needed}, but a target has shape {data.target_shape}")
    for part in list_target_arrays(data):
        is_binary = (part == 0) | (part == 1)
        if not is_binary[:, 0].all():
            advice = "swap the columns" if is_binary[:, 1].all() else "write 1 for an event and 0 for censoring"
            raise ScenarioError(f"{needed}, but an event is {part[is_binary[:, 0].argmin(), 0]:g}; {advice}")
    if not data.y[data.order, 0].any():
        raise ScenarioError(f"{needed}, but no training example has the event 1, so there is nothing to learn")


def _flatten_single_column_targets(y: Array) -> Array:
    """Reshape training targets of shape (n, 1) to (n,). Targets of any other shape are unchanged."""
    return y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y


def _are_whole_numbers(y: Array) -> bool:
    return y.dtype.kind != "f" or bool(((np.floor(y) == y) & (np.abs(y) <= MAX_EXACT_FLOAT64_INTEGER)).all())


def _require_finite_targets(source: str, name: str, y: Array) -> None:
    if y.dtype.kind != "f":
        return
    with np.errstate(over="ignore"):  # A number that is too large for float32 becomes infinite.
        is_finite = np.isfinite(y.astype(np.float32))
    broken = ~is_finite.reshape(len(y), -1).all(axis=1)
    if broken.any():
        row = int(np.flatnonzero(broken)[0])
        text = describe_invalid_target(name, row, y[row][~is_finite[row]][0])
        if np.isnan(y[row]).any():
            text += "; for an unknown label, write -1 and set `task.ignore_index: -1`"
        raise ScenarioError(f"data.path: {source}: {text}")


def describe_invalid_target(name: str, row: int, value: object) -> str:
    """Return the error message for a target that is NaN, infinite or too large for float32."""
    return f"{name} should be integer labels or finite float32 numbers, got {value} in row {row}"


def has_mostly_distinct_values(num_distinct: int, num_rows: int) -> bool:
    """Return whether a column has about as many distinct values as rows."""
    return num_rows >= 10 and num_distinct > 0.8 * num_rows
