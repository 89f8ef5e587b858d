"""The table behind `run.classes`."""

from __future__ import annotations

import logging

import numpy as np
import pandas as pd

from fedsim.metrics.class_scores import ClassScores
from fedsim.metrics.summary_types import Summary
from fedsim.task.metrics.class_counts import MAX_CLASSES

log = logging.getLogger(__name__)


def build_class_frame(summary: Summary) -> pd.DataFrame:
    """Return a row for each class, or warn and return no rows."""
    scores = ClassScores.read(summary)
    if scores is None:
        log.warning(
            "warning: this run has no scores by class. They need a trained global model for up to %d classes or "
            "labels, and an evaluation by release 0.12 or later",
            MAX_CLASSES,
        )
        scores = ClassScores([], *np.zeros((5, 0)))
    columns = {
        "test_examples": scores.test_examples.round().astype(np.int64),
        "recall": scores.recall,
        "precision": scores.precision,
        "data_share": scores.data_share,
        "training_share": scores.training_share,
    }
    return pd.DataFrame(columns, pd.Index(scores.names, name="class"))
