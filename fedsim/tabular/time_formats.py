"""Parse a column of dates in one known format.

A cell's shape is its text with every digit replaced by 0. Millions of dates have only a few shapes, so a regular
expression locates the fields once for each shape, and NumPy reads the digits at those places.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from fedsim.tabular.numbers import Vector

DAY = 86_400
YEAR = 365 * DAY
TIME_OF_DAY = "%X"
"""The format of a time of day without a date, with or without seconds, AM or PM and an offset."""

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = rf"(?P<b>{'|'.join(_MONTHS)})(?:r?uary|ch|il|e|y|ust|t|t?ember|ober)?\.?"
_WEEKDAY = r"(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*"
_OFFSET = r"(?:z|utc|gmt|(?:utc|gmt)?(?P<sign>[-+])(?P<zH>00?)(?::?(?P<zM>00))?(?: utc)?)"
_CLOCK = (
    r"(?P<H>00?)(?:(?:[: ]|\.?(?=00)|-(?=00-))(?P<M>00?)(?:(?:[: ]|\.?(?=00)|(?<=-00)-)(?P<S>00?)(?:[.,](?P<f>0+))?)?)?"
    rf"\s*(?:(?P<p>[ap])\.?m\.?)?\s*{_OFFSET}?"
)
_CODES = {
    **{code: f"(?P<{code}>00?)" for code in "mdHMS"},
    "Y": "(?P<Y>0000)",
    "y": "(?P<y>00)",
    "j": "(?P<j>0{1,3})",
    "I": "(?P<H>00?)",
    "f": "(?P<f>0+)",
    "p": "(?P<p>[ap])m",
    "b": _MONTH,
    "B": _MONTH,
    "a": _WEEKDAY,
    "A": _WEEKDAY,
    "z": rf"\s*{_OFFSET}",
    "X": f"(?=00?:){_CLOCK}",
}
_TO_SHAPE = bytes.maketrans(b"123456789", b"000000000")
_CHUNK_ROWS = 1 << 17
_MONTH_STARTS = np.arange("0000-01", "10000-02", dtype="datetime64[M]").astype("datetime64[D]").astype(np.int64)
"""The first day of each month since the year 0, in days since 1970."""


def parse_dates(cells: Any, format: str) -> Vector:
    """Return the seconds since 1970, or NaN where `format` does not fit. A time of day may accompany a date.

    Years of two digits lie in 1969 to 2068, unless an earlier start brings them closer together. Dates without a
    year lie in 1900, or in 1904 if one is 29 February.
    """
    seconds = _parse(cells, format)
    if "%y" in format and np.fmax.reduce(seconds, initial=0) - np.fmin.reduce(seconds, initial=np.inf) > 50 * YEAR:
        moments = seconds[np.isfinite(seconds)].astype("datetime64[s]")
        years = np.unique(moments.astype("datetime64[Y]").astype(np.int64)) + 1970
        first = int(years[np.diff(years, prepend=years[-1] - 100).argmax()])
        if first != years[0]:
            return _parse(cells, format, first_year=first - 100)
    if get_cycle(format) == YEAR and np.isnan(seconds).any():
        leap = _parse(cells, format, default_year=1904)
        if np.isnan(leap).sum() < np.isnan(seconds).sum():
            return leap
    return seconds


def parse_with_pandas(cells: Any, format: str) -> Vector:
    """Parse a format with rarer codes, such as weeks or the names of time zones. Raise ValueError if it is invalid."""
    import pandas as pd

    # pandas would read "now" and "today".
    texts = pc.if_else(pc.utf8_is_alpha(cells), "", cells).to_pandas()
    moments = pd.to_datetime(texts, format=format, errors="coerce", utc=True)
    if moments.isna().all():
        # A format may describe a final " UTC" as an offset or as ISO 8601's Z.
        moments = pd.to_datetime(texts.str.replace(" UTC", "Z"), format=format, errors="coerce", utc=True)
    return np.asarray((moments - pd.Timestamp("1970-01-01", tz="UTC")) / pd.Timedelta(seconds=1), np.float64)


def get_cycle(format: str) -> int | None:
    """Return the seconds after which times without a year or without a date begin again, and None for others."""
    if "%" not in format or re.search("%[YyGcxs]", format):
        return None
    return YEAR if re.search("%[mbBdj]", format) else DAY


@lru_cache(maxsize=256)
def _compile(format: str) -> list[re.Pattern[bytes]]:
    """Return the patterns of the shapes that a format allows, or none if it has an unknown code or a digit."""
    pattern = ""
    follows_digits = False
    for token in re.findall(r"%.?|\s+|.", format):
        if token.isdigit() or (token[0] == "%" and token[1:] not in _CODES):
            return []
        if token[0] == "%":
            # In 1012023, only the first field can have lost its leading zero.
            code = _CODES[token[1]]
            pattern += code.replace("00?", "00").replace("{1,3}", "{3}") if follows_digits else code
        elif token == "-" and format.startswith("%Y-"):
            pattern += "[-/. ]"
        else:
            pattern += r",?\s+" if token.isspace() else re.escape(token)
        follows_digits = bool(re.fullmatch("%[YymdjHIMS]", token))
    patterns = [pattern]
    if re.search("%[dj]", format) and not re.search("%[HIMSfpzX]", format):
        # Web servers write a colon after the year, but 14 in "Jan 31 14:05:00" is no year.
        before_clock = r"(?:,?\s+|[t_-]|(?<! 00):)"
        patterns = [rf"{pattern}(?:{before_clock}{_CLOCK})?", rf"{_CODES['X']},?\s+{pattern}"]
    return [re.compile(rf"(?:{_WEEKDAY},?\s+)?{one}".encode(), re.IGNORECASE) for one in patterns]


def _parse(cells: Any, format: str, first_year: int = 1969, default_year: int = 1900) -> Vector:
    seconds = np.full(len(cells), np.nan)
    for start in range(0, len(cells), _CHUNK_ROWS):
        part = seconds[start : start + _CHUNK_ROWS]
        for match, rows, characters in _group_by_shape(cells[start : start + _CHUNK_ROWS], _compile(format)):
            part[rows] = _compute_seconds(match, characters, first_year, default_year)
    return seconds


def _group_by_shape(
    cells: Any, patterns: list[re.Pattern[bytes]]
) -> Iterator[tuple[re.Match[bytes], npt.NDArray[np.intp], npt.NDArray[np.uint8]]]:
    """Yield the match of each shape that fits a pattern, its rows, and their bytes as a matrix."""
    cells = pa.concat_arrays(cells.chunks).cast(pa.string())
    _, offsets, content = cells.buffers()
    content = bytes(content or b"")
    buffers = [None, offsets, pa.py_buffer(content.translate(_TO_SHAPE))]
    shapes = pa.Array.from_buffers(pa.binary(), len(cells), buffers).dictionary_encode()
    codes = shapes.indices.to_numpy()
    order = np.argsort(codes.astype(np.min_scalar_type(len(shapes.dictionary))), kind="stable")
    groups = np.split(order, np.cumsum(np.bincount(codes))[:-1])
    for shape, rows in zip(shapes.dictionary.to_pylist(), groups, strict=True):
        # Some programs write a no-break space before AM and PM. The fields must keep their places.
        plain = shape.replace("\u202f".encode(), b"   ").replace("\xa0".encode(), b"  ")
        if match := next(filter(None, (pattern.fullmatch(plain) for pattern in patterns)), None):
            windows = np.lib.stride_tricks.sliding_window_view(np.frombuffer(content, np.uint8), len(shape))
            yield match, rows, windows[np.frombuffer(offsets, np.int32, len(cells))[rows]]


def _compute_seconds(
    match: re.Match[bytes], characters: npt.NDArray[np.uint8], first_year: int, default_year: int
) -> Vector:
    fields = {name: text.decode().lower() for name, text in match.groupdict().items() if text}

    def read(name: str, default: int = 0) -> Any:
        if name not in fields:
            return default
        value = np.zeros(len(characters), np.int32)
        for place in range(*match.span(name))[:9]:
            value *= 10
            value += characters[:, place] - ord("0")
        return value

    year = first_year + (read("y") - first_year) % 100 if "y" in fields else read("Y", default_year)
    month = _MONTHS.index(fields["b"]) + 1 if "b" in fields else read("m", 1)
    index = 12 * year + np.clip(month, 1, 12) - 1
    day = read("j" if "j" in fields else "d", 1)
    days = _MONTH_STARTS[index] + (day - 1)
    end = _MONTH_STARTS.take(index + (12 if "j" in fields else 1), mode="clip")
    is_valid = (month >= 1) & (month <= 12) & (day >= 1) & (days < end)

    hour = read("H")
    minute = read("M")
    second = read("S")
    if "p" in fields:
        is_valid &= hour <= 12
        hour = hour % 12 + 12 * (fields["p"] == "p")
    clock = 3600 * hour + 60 * minute + second
    offset = 3600 * read("zH") + 60 * read("zM")
    # A day may end at 24:00, and a minute may have a leap second.
    is_valid &= (clock <= DAY) & (minute < 60) & (second <= 60) & (offset < DAY)
    seconds = DAY * days + (clock + offset if fields.get("sign") == "-" else clock - offset)
    if "f" in fields:
        seconds = seconds + read("f") / 10 ** min(9, len(fields["f"]))
    return np.where(is_valid, seconds, np.nan)
