"""Patterns such as `label:*`, which stand for several columns."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from fnmatch import fnmatchcase


def is_pattern(name: str) -> bool:
    """Return whether a name has `*` for any text, or `?` for one character."""
    return "*" in name or "?" in name


def match_pattern(names: Sequence[str], pattern: str) -> list[int]:
    """Return the columns that a pattern matches, in any case of letters. Spaces, `-` and `_` stand for each other.

    >>> match_pattern(["a [kW]", "b [V]", "B [kW]"], "* [kW]"), match_pattern(["Label Source", "label:x"], "label_*")
    ([0, 2], [0])
    """
    if not is_pattern(pattern):
        return []
    # In a header, brackets enclose units.
    folded = _fold(pattern).replace("[", "[[]")
    return [index for index, name in enumerate(names) if name and fnmatchcase(_fold(name), folded)]


def _fold(name: str) -> str:
    return re.sub(r"[\s_-]", " ", unicodedata.normalize("NFKC", name).casefold())
