"""Compare the output that a guide shows with what its commands print."""

import re
from collections.abc import Iterator
from difflib import ndiff
from math import isclose

NUMBER = r"[-+]?\d+(?:[.,]\d+)*(?:e[-+]?\d+)?"
VARYING = re.compile(rf"\b[0-9a-f]{{8,}}\b|{NUMBER} ?(?:m?s|rounds/s)\b|\b\d+:\d\d\b")
"""Hashes, IDs and times."""
NAMED_FILE = re.compile(
    r"`(\w+\.(?:py|yaml))`(?:[^\n]|\n(?!\n))*:\n\n```(?:python|yaml)\n(.*?)^```", re.MULTILINE | re.DOTALL
)
"""A code block that follows a paragraph with a file name, such as "Save this as `mine.yaml`:"."""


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


def find_changes(shown: str, printed: str) -> list[str]:
    """Return the lines of a diff, or none if the texts differ only in spacing, hashes, times and rounding.

    >>> find_changes("lead -0.002 in 3.1 s:\\n  undecided", "lead -0.003 in 5 s: undecided")
    []
    >>> find_changes("lead 0.50\\nundecided", "lead 0.50\\nbetter")
    ['  lead 0.50', '- undecided', '+ better']
    """
    old, new = (re.split(f"({NUMBER})", _normalize(text)) for text in (shown, printed))
    if old[::2] == new[::2] and all(map(_is_rounded_alike, old[1::2], new[1::2])):
        return []
    return [line for line in ndiff(shown.splitlines(), printed.splitlines()) if not line.startswith("?")]


def select_lines(printed: str, selection: str) -> str:
    """Return the selected lines, with dots for the gaps between them. An empty selection takes all lines.

    Bars separate the parts of a selection, which name lines by their first words. `A` is one line, `A .. B` runs from
    one line to another, `A .. 3` is three lines, and `A ..` runs to the next empty line.

    >>> print(select_lines("title\\nround 1\\n  loss 1\\n  size 2\\nTable\\n  row\\n\\nend", "title | loss | Table .."))
    title
    ...
      loss 1
    ...
    Table
      row
    """
    lines = [line.rstrip() for line in printed.strip("\n").splitlines()]
    if not selection:
        return "\n".join(lines)

    def find(words: str, begin: int) -> int:
        for number in range(begin, len(lines)):
            if lines[number].lstrip().startswith(words.strip()):
                return number
        raise AssertionError(f"<!-- lines: {selection} --> finds no {words.strip()!r} in this output:\n{printed}")

    selected, end = [], 0
    for part in selection.split("|"):
        first, dots, last = part.partition(" ..")
        begin = find(first, end)
        if selected and any(lines[end:begin]):
            selected.append("...")
        elif selected:
            selected += lines[end:begin]
        if last.strip().isdigit():
            end = begin + int(last)
        elif last.strip():
            end = find(last, begin) + 1
        elif dots:
            end = [*lines, ""].index("", begin)
        else:
            end = begin + 1
        selected += lines[begin:end]
    return "\n".join(selected)


def _is_rounded_alike(shown: str, printed: str) -> bool:
    """Also allow two units of the last digit, because a small difference has a large relative error."""
    fractions = [re.fullmatch(r"[-+]?\d+\.(\d+)", text) for text in (shown, printed)]
    if all(fractions) and abs(float(shown) - float(printed)) < 2.5 * 10 ** -max(len(one[1]) for one in fractions):
        return True
    return _is_close(shown, printed)


def _normalize(text: str) -> str:
    return VARYING.sub("*", " ".join(text.split()))


def _is_close(shown: str, printed: str) -> bool:
    if shown.count(".") != 1 or printed.count(".") > 1:
        return shown == printed
    return isclose(float(shown.replace(",", "")), float(printed.replace(",", "")), rel_tol=0.02, abs_tol=1e-6)
