"""Compare the output that a guide shows with what its commands print."""

import re
from collections.abc import Iterator
from math import isclose

NUMBER = r"[-+]?\d+(?:[.,]\d+)*(?:e[-+]?\d+)?"
VARYING = re.compile(rf"\b[0-9a-f]{{8,}}\b|{NUMBER} ?(?:m?s|rounds/s)\b|\b\d+:\d\d\b")
"""Hashes, IDs and times."""


def find_wrong_lines(shown: str, printed: str, *, compares_numbers: bool = True) -> Iterator[str]:
    """Yield the shown lines that were not printed. A guide may wrap and shorten lines, and mark gaps with dots.

    Another processor rounds differently, so fractions may differ by 2 %.

    >>> [*find_wrong_lines("loss 0.501\\n...\\nloss 0.6\\nlosses 0.5", "round 1  loss 0.5 in 3 s")]
    ['loss 0.6', 'losses 0.5']
    """
    printed = _normalize(printed)
    for line in filter(str.strip, re.split(r"\n|\.\.\.", shown)):
        parts = re.split(f"({NUMBER})", _normalize(line))
        pattern = f"({NUMBER})".join(map(re.escape, parts[::2]))
        found = (match.groups() for match in re.finditer(f"(?<![\\d.])(?={pattern})", printed))
        if not any(not compares_numbers or all(map(_is_close, parts[1::2], numbers)) for numbers in found):
            yield line


def _normalize(text: str) -> str:
    return VARYING.sub("*", " ".join(text.split()))


def _is_close(shown: str, printed: str) -> bool:
    if shown.count(".") != 1 or printed.count(".") > 1:
        return shown == printed
    return isclose(float(shown.replace(",", "")), float(printed.replace(",", "")), rel_tol=0.02, abs_tol=1e-6)
