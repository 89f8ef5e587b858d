"""Wording that many messages share."""


def count_noun(number: int, noun: str) -> str:
    """Return a number with its noun.

    >>> count_noun(1, "run"), count_noun(1200, "run")
    ('1 run', '1,200 runs')
    """
    return f"{number:,} {noun}" + "s" * (number != 1)
