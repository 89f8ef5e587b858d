"""Wording that many messages share."""

from collections.abc import Iterable

MAX_LISTED_NAMES = 12


def join_names_for_message(names: Iterable[object]) -> str:
    """Join names with commas for a message. A long list is cut short with an ellipsis."""
    texts = [str(name) for name in names]
    return ", ".join(texts[:MAX_LISTED_NAMES]) + (", ..." if len(texts) > MAX_LISTED_NAMES else "")


def pluralize(noun: str, number: int) -> str:
    """Return the form of a regular noun that follows `number`."""
    return noun if number == 1 else f"{noun}s"


def count_noun(number: int, noun: str) -> str:
    """Return a number with its noun.

    >>> count_noun(1, "run"), count_noun(1200, "run")
    ('1 run', '1,200 runs')
    """
    return f"{number:,} {pluralize(noun, number)}"
