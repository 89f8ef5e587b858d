"""Suggest the correct name for a misspelled one in error messages."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches


def find_closest_name(given: object, allowed: Iterable[str]) -> str | None:
    """Return the allowed name that is most similar to a misspelled one, or None if none is similar."""
    folded = {name.lower().replace("-", "_"): name for name in allowed}
    close = get_close_matches(str(given).lower().replace("-", "_")[:100], folded, n=1, cutoff=0.6)
    return folded[close[0]] if close else None


def did_you_mean(given: object, allowed: Iterable[str]) -> str:
    """Return a hint such as "; did you mean 'x'?" for an error message, or "" if no allowed name is similar.

    >>> did_you_mean("bernouli", ["full", "bernoulli"])
    "; did you mean 'bernoulli'?"
    """
    close = find_closest_name(given, allowed)
    return "" if close is None else f"; did you mean {close!r}?"
