"""Turn the dates and durations of Python, NumPy and pandas into values that a scenario file could hold."""

from __future__ import annotations

import sys
from datetime import date, time, timedelta
from typing import Any

import numpy as np


def convert_time_value(value: Any) -> Any:
    """Return a point in time as ISO text, and a NumPy duration as a `timedelta`. Arrays of them become lists.

    NumPy's own `tolist` would turn both into a bare number of nanoseconds. Other values are unchanged.

    >>> convert_time_value(np.array(["2020-03"], "datetime64[M]")), convert_time_value(np.timedelta64(10**9, "ns"))
    (['2020-03-01'], datetime.timedelta(seconds=1))
    """
    # Nobody has a value of pandas unless it is imported.
    pandas = sys.modules.get("pandas")
    if type(value) is getattr(pandas, "Period", None):
        value = value.start_time
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, np.datetime64):
        return str(np.datetime_as_string(value, unit="auto"))
    if isinstance(value, np.timedelta64):
        has_fixed_length = np.datetime_data(value.dtype)[0] not in ("Y", "M", "generic") and not np.isnat(value)
        return timedelta(seconds=float(value / np.timedelta64(1, "s"))) if has_fixed_length else str(value)
    is_array = isinstance(value, (np.ndarray, getattr(pandas, "Index", ()), getattr(pandas, "Series", ())))
    if is_array and value.ndim == 1 and (value.dtype.kind in "mM" or value.dtype.name.startswith("period")):
        return [convert_time_value(item) for item in value]
    return value
