"""The summary's section `classes`: how the final model does on each class, and how much training saw of it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.wording import MAX_LISTED_NAMES
from fedsim.metrics.summary_types import Summary
from fedsim.task.metrics.rates import divide_counts

CLASSES: Final = "classes"
NEVER_PREDICTED = "never_predicted"
MACRO = "the mean over the classes"
POSITIVES = "the positive class"
"""The summary's `definitions` say which of these a metric scores. The name of the positive class may follow."""
_ARRAYS = ("correct", "predicted", "test_examples", "data_share", "training_share")


@dataclass(frozen=True, eq=False)
class ClassScores:
    """Counts and shares (C,) of the classes, or of the positives of several labels. Unknown shares are NaN.

    Attributes
    ----------
    correct, predicted, test_examples : the counts on the test set. With clusters, they are means over the clients.
    data_share, training_share : the two mixes of labels in `fedsim.participation.label_shift`.
    """

    names: list[Any]
    correct: Vector
    predicted: Vector
    test_examples: Vector
    data_share: Vector
    training_share: Vector

    @classmethod
    def read(cls, summary: Summary) -> ClassScores | None:
        """Return a run's scores, or None. Summaries that were sent to a service can have any form."""
        try:
            section = summary[CLASSES]
            names = list(section["names"])
            arrays = [np.array(section.get(key, [None] * len(names)), np.float64) for key in _ARRAYS]
        except (LookupError, TypeError, ValueError, OverflowError):
            return None
        return cls(names, *arrays) if names and all(array.shape == (len(names),) for array in arrays) else None

    def to_section(self) -> dict[str, Any]:
        """Return the summary's section, without the shares that are unknown."""
        arrays = {key: getattr(self, key) for key in _ARRAYS}
        known = {key: array.round(9).tolist() for key, array in arrays.items() if np.isfinite(array).all()}
        is_missed = (self.predicted == 0) & (self.test_examples > 0)
        return {"names": self.names, **known, NEVER_PREDICTED: [self.names[k] for k in np.flatnonzero(is_missed)]}

    @property
    def recall(self) -> Vector:
        """NaN for a class without test examples."""
        return divide_counts(self.correct, self.test_examples)

    @property
    def precision(self) -> Vector:
        """NaN for a class that is never predicted."""
        return divide_counts(self.correct, self.predicted)


def list_never_predicted(summary: Summary) -> list[str]:
    """Return the classes of the test set that the final model never predicts."""
    section = summary.get(CLASSES)
    names = section.get(NEVER_PREDICTED) if isinstance(section, Mapping) else None
    return [*map(str, names)] if isinstance(names, list) else []


def name_classes(names: Sequence[str], most: int = MAX_LISTED_NAMES) -> str:
    """Name the first classes, and count the others.

    >>> name_classes("abcde", 3), name_classes("abc", 3)
    ('a, b, c and 2 more', 'a, b, c')
    """
    text = ", ".join(names[:most])
    return f"{text} and {len(names) - most:,} more" if len(names) > most else text
