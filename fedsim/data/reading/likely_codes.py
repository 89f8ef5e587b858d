"""Recognize a code for a missing reading, such as -9999, among a column's values."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Vector
from fedsim.data.intended_use import allows_unknown_targets

_MIN_DISTINCT_VALUES = 6
_USUAL_CODE = re.compile(r"9[9.]*[89]|8[8.]+8|255|32767|65535|2147483647|4294967295")


def find_likely_codes(values: Vector) -> Iterator[float]:
    """Yield a column's least or greatest value if it recurs, and lies far outside all others.

    >>> list(find_likely_codes(np.array([-200, 3, 5, 4, -200, 6, 2, 7])))
    [-200.0]
    """
    if not (is_finite := np.isfinite(values)).all():
        values = values[is_finite]
    if not len(values):
        return
    low = float(values.min())
    high = float(values.max())
    for code in (low, high):
        is_code = values == code
        count = np.count_nonzero(is_code)
        # Frequent zeros are a machine that is off.
        if count < 2 or count == len(values) or (code == 0 and count > len(values) / 10):
            continue
        others = values[~is_code]
        gap = np.abs(others - code).min()
        if gap < (high - low) / 20 or len(distinct := np.unique(values)) < _MIN_DISTINCT_VALUES:
            continue
        # The next value may be a second code, as -999 beside -9999.
        inner = distinct[2:-2] if len(distinct) > 2 * _MIN_DISTINCT_VALUES else distinct[1:-1]
        is_only_negative = code < 0 <= others.min() and gap > 10 * np.median(np.diff(inner))
        # A skewed column may repeat its largest value.
        is_usual = code <= 0 or _USUAL_CODE.fullmatch(f"{code:.10g}")
        if gap > (3 if is_usual else 100) * np.ptp(inner) or is_only_negative:
            yield code


def list_likely_codes(values: Vector) -> list[float]:
    """Return the codes that show one after the other, as -999 does once -9999 is gone."""
    codes: list[float] = []
    while found := list(find_likely_codes(values)):
        codes += found
        values = values[~np.isin(values, found)]
    return codes


def find_codes_in_arrays(arrays: Mapping[str, npt.NDArray[Any]]) -> Iterator[tuple[str, str]]:
    """Yield a problem for a likely code in a column of `x`, or among regression targets."""
    for name in ("x",) if allows_unknown_targets() else ("x", "y"):
        array = arrays[name]
        if array.ndim > 2 or array.dtype.kind not in ("fi" if name == "x" else "f"):
            continue
        columns = array.reshape(len(array), -1)
        ends = np.array([columns.min(axis=0), columns.max(axis=0)], np.float64)
        # Arrays are often scaled, and may hold pixels, tokens or masked targets, whose extremes recur.
        is_suspect = (ends % 1 == 0) & ((ends < -1) | ((ends > 255) & (array.dtype.kind == "f"))) & (ends != -100)
        for index in np.flatnonzero(is_suspect.any(axis=0)):
            for code in set(find_likely_codes(columns[:, index].astype(np.float64))) & {*ends[is_suspect]}:
                problem = f"{code:.15g} recurs far outside all other values in column {index} of {name}"
                advice = "if it marks a missing reading, fill it or leave such rows out; otherwise set"
                yield "missing_values", f"{problem}; {advice} `missing_values: []`"
