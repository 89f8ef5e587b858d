"""The *update error*, which views show beside a marked variance because it rests on no assumption.

No run records it. Its curve is `probe_update_error` over the mean `probe_full`, so its mean is the ratio of theirs.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from fedsim.core.wording import count_noun
from fedsim.metrics.metric import Metric
from fedsim.store.queries import Series

ERROR_RATIO = "probe_update_error_ratio"
ERROR_SOURCES = ("probe_update_error", "probe_full")
UPDATE_ERROR = Metric(
    ERROR_RATIO,
    "1",
    "mean `probe_update_error` as a multiple of the mean `probe_full`; it includes the bias",
    title="update error",
    shown_in=(),
    over_rounds="mean",
)


def divide_by_full_update(errors: Series | None, full: Series | None) -> Series | None:
    """Return the curve, or None if a source is missing or the full update is 0."""
    if errors is None or full is None:
        return None
    rounds, values = errors
    # A resumed run of an earlier release has probes without an error.
    squares = full[1][np.isin(full[0], rounds)]
    if not squares.any():
        return None
    with np.errstate(over="ignore", invalid="ignore"):
        return rounds, values / squares.mean()


def describe_update_error(counts: Collection[int]) -> str:
    """Say what the number is, given how many rounds each run probed.

    >>> describe_update_error([20, 5])
    'multiple of the squared full update, 5 to 20 probed rounds; includes the bias'
    """
    return f"multiple of the squared full update, {count_probed_rounds(counts)}; includes the bias"


def count_probed_rounds(counts: Collection[int]) -> str:
    """Name the runs' number of probed rounds, or its range."""
    most = count_noun(max(counts), "probed round")
    return most if min(counts) == max(counts) else f"{min(counts)} to {most}"
