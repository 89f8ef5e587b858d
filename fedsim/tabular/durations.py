"""Decide what a duration is: the unit in a column's name, and the seconds in a cell."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date

import numpy as np

from fedsim.tabular.numbers import Vector

DAY_S = 86_400.0
UNIT_S = {"ns": 1e-9, "us": 1e-6, "ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0, "d": DAY_S, "w": 7 * DAY_S}
UNIT_NAMES = {
    "ns": "nanoseconds",
    "us": "microseconds",
    "ms": "milliseconds",
    "s": "seconds",
    "min": "minutes",
    "h": "hours",
    "d": "days",
    "w": "weeks",
}

_SECONDS = "secs?|seconds|secondes|sekunden|segundos|secondi"
_CLEAR_WORDS = {
    "ns": rf"nanos|nsecs?|nano(second|{_SECONDS})",
    "us": rf"μs|micros|[uμ]secs?|mi[ck]ro(second|{_SECONDS})",
    "ms": rf"ms|millis|msecs?|mill?i(second|{_SECONDS})",
    "s": _SECONDS,
    "min": "mins|minutes|minuten|minutos|minuti",
    "h": "hrs|hours|stunden|heures|horas",
    "d": "days|tagen?|jours|d[ií]as",
    "w": "weeks|wochen",
}
"""The words that name a unit wherever they stand."""
_FINAL_WORDS = {"ns": "ns", "us": "us", "s": "s|second", "min": "min|minute", "h": "h|hr|hour", "d": "d"}
"""The words that name a unit at the end of a name. In `min_duration` and `second_session`, they do not."""
_STATED_WORDS = {"d": "day", "w": "week"}
"""The words that name a unit only in brackets or after "in". A `duration_day` may be the duration on one day."""
_UNCLEAR_WORDS = {"m": ("min", "ms"), "months": (), "years": ()}
_DECIDING_WORDS = {
    "ms": "ms|millis|milliseconds",
    "s": "s|secs?|seconds",
    "min": "mins?|minutes",
    "h": "h|hrs?|hours",
    "d": "d|days",
}
"""The last words that decide if a name leaves the unit in doubt."""
_NOUNS = "(?:duration|elapsed|length|session|online|played|play|watch|trip|active|usage|time|total|uptime|runtime)+"
_KINDS_OF_HOURS = ("after", "business", "office", "opening", "peak", "working")
_TOKEN = re.compile(r"[^\W\d_]+|\d+|[(\[{]|[)\]}]")

_NUMBER = r"\d+(?:[.,]\d+)?"
_SIXTIETHS = r"[0-5]?\d(?:[.,]\d+)?"
_CLOCK = re.compile(rf"(?:(\d+)(?:[-:.]| ?d | days?,? ))?(\d+):([0-5]?\d):({_SIXTIETHS})")
_SLURM_DAYS = re.compile(r"(\d+)-(\d\d?):([0-5]\d)(:[0-5]\d)?")
_SHORT_CLOCK = re.compile(rf"(\d+):({_SIXTIETHS})")
_SPREADSHEET_DAYS = re.compile(r"(1900-01-(?:0[1-9]|[12]\d|3[01])|1900-02-(?:0[1-9]|1\d|2[0-8])) (\S+)")
_ISO = re.compile(
    rf"p(?=t?\d)(?:0+y)?(?:0+m)?(?:(?P<w>{_NUMBER})w)?(?:(?P<d>{_NUMBER})d)?"
    rf"(?:t(?=\d)(?:(?P<h>{_NUMBER})h)?(?:(?P<min>{_NUMBER})m)?(?:(?P<s>{_NUMBER})s)?)?"
)
# The comma in "1,500 ms" may separate thousands.
_TERM = re.compile(r"(\d+(?:\.\d+|,(?!\d{3}\b)\d+)?) ?([^\W\d_]+),? ?")


@dataclass(frozen=True)
class NamedUnit:
    """What a column's name says: a key of `UNIT_S` or None, and a word that may or may not be a unit.

    `doubted_units` are the units that this word may stand for.
    """

    unit: str | None = None
    doubted_word: str | None = None
    doubted_units: tuple[str, ...] = ()


def find_unit(name: str) -> NamedUnit:
    """Find the unit anywhere in a column's name. In doubt, only the last word counts.

    >>> [find_unit(name).unit for name in ("ms_played", "Duration (hour)", "minutes_per_day", "min_duration")]
    ['ms', 'h', 'min', None]
    >>> find_unit("min_duration").doubted_word
    'min'
    """
    # A column that is called only `d` or `s` names no unit.
    words = _split_name(name) if len(name) > 1 else []
    sure: dict[str, str] = {}
    doubted: dict[str, tuple[str, ...]] = {}
    for index, word in enumerate(words):
        before = words[index - 1] if index else ""
        after = [one for one in words[index + 1 :] if one.isalpha()]
        is_stated = before in ("(", "[", "{", "in")
        # As in `last_7_days` and `minutes_per_day`, the word describes a period.
        is_period = before.isdigit() or before == "per"
        # An `after_hours_duration` may be in any unit.
        if word == "hours" and before in _KINDS_OF_HOURS and after:
            is_period = True
        unit = _match(_CLEAR_WORDS, word)
        if is_stated or not after:
            unit = unit or _match(_FINAL_WORDS, word)
        if is_stated:
            unit = unit or _match(_STATED_WORDS, word)
        if unit is not None and not is_period:
            sure[unit] = word
        elif word in _UNCLEAR_WORDS:
            doubted[word] = _UNCLEAR_WORDS[word]
        elif possible := _read_unit_word(word):
            doubted[word] = (possible,)
    if len(sure) == 1:
        return NamedUnit(next(iter(sure)))
    last = _find_final_unit(name)
    if sure:
        return NamedUnit(last, next(word for unit, word in sure.items() if unit != last), tuple(sure))
    for word, units in doubted.items():
        return NamedUnit(last, word, () if last else units)
    return NamedUnit()


def _find_final_unit(name: str) -> str | None:
    """Return the unit in a name's last word."""
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name)
    if len(name) < 2 or not words:
        return None
    return _match(_DECIDING_WORDS, words[-1].lower())


def _split_name(name: str) -> list[str]:
    # Neither the s of "user's" nor the h of "h:mm" is the unit of a number.
    name = re.sub(r"(?i)['’]s\b|(?<![a-z])[dhm]+]?(:[hms]{2})+", "", unicodedata.normalize("NFKC", name))
    name = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z]{2})(?=[A-Z][a-z]{2})", " ", name).lower()
    name = re.sub(r"(milli|micro|nano)[\s_-]+(?=sec)", r"\1", name)
    # Databases turn msPlayed into msplayed.
    units = "|".join([*_CLEAR_WORDS.values(), "min", "hour"])
    glued = rf"(?P<a>{_NOUNS})(?P<b>{units})|(?P<c>{units})(?P<d>{_NOUNS})"
    words: list[str] = []
    for token in _TOKEN.findall(name):
        if match := re.fullmatch(glued, token):
            words += filter(None, match.groupdict().values())
        else:
            words.append(token)
    return words


def _match(patterns: dict[str, str], word: str) -> str | None:
    return next((unit for unit, pattern in patterns.items() if re.fullmatch(pattern, word)), None)


def _read_unit_word(word: str) -> str | None:
    return _match(_CLEAR_WORDS, word) or _match(_FINAL_WORDS, word) or _match(_STATED_WORDS, word)


def choose_unit(seconds: float) -> str:
    """Return the largest unit of which a duration has at least two."""
    return next((unit for unit in ("d", "h", "min") if seconds >= 2 * UNIT_S[unit]), "s")


def format_duration(seconds: float) -> str:
    """Write a duration with three digits.

    >>> format_duration(90), format_duration(9000)
    ('90 s', '2.5 h')
    """
    unit = choose_unit(seconds)
    return f"{float(f'{seconds / UNIT_S[unit]:.3g}'):,g} {unit}"


def find_short_clock_unit(name: str) -> str | None:
    """Return the unit of the 12 in 12:30, if the column's name has hh:mm or mm:ss."""
    match = re.search(r"(?i)(?<![a-z:])(?:(hh?)\]?:mm|(mm?)\]?:ss)(?![a-z:])", name)
    if match is None:
        return None
    return "h" if match[1] else "min"


def is_short_clock(text: str) -> bool:
    """Return whether a cell has two parts, like 12:30, which may begin with hours or with minutes."""
    return _SHORT_CLOCK.fullmatch(text.strip()) is not None


def parse_duration_texts(texts: Sequence[str], short_clock_unit: str | None = None) -> Vector:
    """Return the seconds in the cells of one column, or NaN where a cell is no duration that states its unit.

    `short_clock_unit` is "h" or "min", and says what the 12 in 12:30 is.

    >>> parse_duration_texts(["1:30:00", "2 days 00:00:00.5", "P0DT2H0M0S", "1h 30m", "12:30", "P1M"]).tolist()
    [5400.0, 172800.5, 7200.0, 5400.0, nan, nan]
    >>> parse_duration_texts(["1-02:00:00", "12:30"]).tolist()
    [93600.0, 750.0]
    """
    cells = [" ".join(unicodedata.normalize("NFKC", text).lower().split()) for text in texts]
    # Slurm leaves out the hours of a short job, and nobody else writes days in this way.
    if short_clock_unit is None and any(map(_SLURM_DAYS.fullmatch, cells)):
        short_clock_unit = "min"
    # A workbook's format h:mm:ss turns 26 hours into a date. Without shorter times beside it, 1900-01-01 may be day 0.
    has_clocks = any(map(_CLOCK.fullmatch, cells))
    return np.array([_parse_cell(cell, short_clock_unit, has_clocks=has_clocks) for cell in cells], np.float64)


def _parse_cell(cell: str, short_clock_unit: str | None, *, has_clocks: bool) -> float:
    if match := _CLOCK.fullmatch(cell):
        days, hours, minutes, seconds = map(_to_float, match.groups("0"))
        return ((24 * days + hours) * 60 + minutes) * 60 + seconds
    if match := _ISO.fullmatch(cell):
        return sum(_to_float(number) * UNIT_S[unit] for unit, number in match.groupdict("0").items())
    if _SLURM_DAYS.fullmatch(cell):
        return _parse_cell(f"{cell}:00", None, has_clocks=False)
    if short_clock_unit in ("h", "min") and (match := _SHORT_CLOCK.fullmatch(cell)):
        return (60 * int(match[1]) + _to_float(match[2])) * UNIT_S[short_clock_unit] / 60
    if has_clocks and (match := _SPREADSHEET_DAYS.fullmatch(cell)):
        whole_days = (date.fromisoformat(match[1]) - date(1899, 12, 31)).days
        return whole_days * DAY_S + _parse_cell(match[2], None, has_clocks=False)
    return _add_terms(cell)


def _add_terms(cell: str) -> float:
    if not cell or _TERM.sub("", cell):
        return np.nan
    total = 0.0
    for number, word in _TERM.findall(cell):
        unit = "min" if word == "m" else _read_unit_word(word)
        if unit is None:
            return np.nan
        total += _to_float(number) * UNIT_S[unit]
    return total


def _to_float(number: str) -> float:
    return float(number.replace(",", "."))
