"""Patterns such as `label:*`, which stand for several columns."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase


def is_pattern(name: str) -> bool:
    """Return whether a name has `*` for any text, or `?` for one character."""
    return "*" in name or "?" in name


def match_pattern(names: Sequence[str], pattern: str) -> list[int]:
    """Return the columns that a pattern matches. Case is ignored only if it matches none as it is written.

    >>> match_pattern(["a [kW]", "b [V]", "B [kW]"], "* [kW]"), match_pattern(["label:x", "y"], "Label:*")
    ([0, 2], [0])
    """
    if not is_pattern(pattern):
        return []
    # In a header, brackets enclose units.
    pattern = pattern.replace("[", "[[]")
    as_written = [index for index, name in enumerate(names) if name and fnmatchcase(name, pattern)]
    folded = pattern.casefold()
    return as_written or [index for index, name in enumerate(names) if name and fnmatchcase(name.casefold(), folded)]
