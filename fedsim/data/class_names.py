"""Name the classes of a dataset, and number two classes so that the one in `task.positive` is class 1."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData, TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX

ClassName = str | int | float | bool


def list_classes(data: ClientData) -> list[Any]:
    """Return the classes as the user's data have them, or the names of several labels."""
    targets = TargetSpec.from_data(data)
    if targets.shape:
        columns = getattr(data, "label", None)
        return list(columns if isinstance(columns, tuple) else range(targets.size))
    encoded = (getattr(data, "applied_encoding", None) or {}).get("classes")
    values = getattr(data, "values", None)
    names = encoded or (np.asarray(values).tolist() if isinstance(values, np.ndarray) else range(data.num_classes))
    return list(names)


def find_class(name: ClassName, classes: Sequence[Any]) -> int | None:
    """Return the position of the class that a scenario names, or None. YAML may have read a text as another type.

    >>> find_class("1", [0, 1]), find_class(True, ["FALSE", "TRUE"]), find_class("Fraud", ["fraud", "legit"])
    (1, 1, None)
    """
    texts = [normalize("NFC", str(one)) for one in classes]
    text = normalize("NFC", str(name))
    if isinstance(name, bool):
        text = text.lower()
        texts = [one.lower() for one in texts]
    return next((k for k, one in enumerate(classes) if one == name or texts[k] == text), None)


def is_positive_first(positive: ClassName | None, classes: Sequence[Any]) -> bool:
    """Return whether there are two classes, which must change places."""
    return positive is not None and len(classes) == 2 and find_class(positive, classes) == 0


def swap_labels(y: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Exchange the labels 0 and 1."""
    return np.where(y == IGNORE_INDEX, y, 1 - y)
