"""Split Shakespeare's plays into one text per role. In the source files, the speaker's name precedes each speech."""

from __future__ import annotations

import re
from itertools import pairwise

_FIRST_ACT = re.compile(r"^(?:ACT|Act|INDUCTION|PROLOGUE)\b", re.MULTILINE)
_STAGE_DIRECTION = re.compile(r"\[[^\]]*\]")
_HEADING = re.compile(
    r"(?:(?:ACT|SCENE|INDUCTION|PROLOGUE|EPILOGUE|THE END|ENTER|EXIT|EXEUNT|RE-ENTER)\b|[IVX]+\.?$)", re.IGNORECASE
)
_SPEAKER_NAME = re.compile(r"(?:[A-Z][A-Za-z'&.-]*(?: [A-Za-z][A-Za-z'&.-]*){0,4}\.|[A-Z][A-Z'& -]+)")
_BYLINE = "by William Shakespeare"
_NAME_AND_LINE = re.compile(r"([A-Za-z][A-Za-z ]*)\. (.*)")


def collect_speeches_by_role(play: str) -> dict[str, str]:
    r"""Return the text of each role in a play: all its speeches, with the original line breaks.

    A speech starts at a paragraph whose first line is a name (up to five words and a period, or capitals). It ends at
    the next name or heading. Text in brackets and text before the first act is left out.

    >>> collect_speeches_by_role("Ann, a queen.\n\nACT I.\n\nAnn.\nWho is\nthere?\n\n[Exit.]\n\nHo!\n\nBOB\nI.\n")
    {'ANN': 'Who is\nthere?\nHo!', 'BOB': 'I.'}
    """
    first_act = _FIRST_ACT.search(play)
    text = _STAGE_DIRECTION.sub("", play[first_act.start() :] if first_act else "")
    speeches: dict[str, list[str]] = {}
    role = None
    for paragraph in re.split(r"\n\s*\n", text):
        lines = [line.strip() for line in paragraph.splitlines() if line.strip()]
        if len(lines) > 1 and _SPEAKER_NAME.fullmatch(lines[0]) and not _HEADING.match(lines[0]):
            role = lines.pop(0).rstrip(".").upper()
        elif lines and _HEADING.match(lines[0]):
            role = None
        if role is not None:
            speeches.setdefault(role, []).extend(lines)
    return {role: "\n".join(lines) for role, lines in speeches.items()}


def split_complete_works(text: str) -> list[str]:
    """Return the text of each role in the Complete Works of 1994, as McMahan et al. and LEAF divide it.

    A speech starts with a name after two spaces, and its other lines have at least four. Stage directions that are
    indented as far therefore count as speech.
    """
    works = text.partition("A LOVER'S COMPLAINT")[0].split(_BYLINE)
    roles = []
    # The first work is the sonnets. A title stands before its byline, and so ends the previous part.
    for previous, play in pairwise(works[1:]):
        is_indented = not previous.rstrip().endswith("THE COMEDY OF ERRORS")
        speeches = _collect_lines(play, is_indented)
        if len(speeches) > 1:
            roles += ["\n".join(lines) for lines in speeches.values()]
    return roles


def _collect_lines(play: str, is_indented: bool) -> dict[str, list[str]]:
    indent = "  " if is_indented else ""
    speeches: dict[str, list[str]] = {}
    role = None
    for line in play.splitlines():
        start = _NAME_AND_LINE.match(line, len(indent)) if line.startswith(indent) else None
        is_heading = start is not None and start[1].upper().startswith("ACT ")
        if not is_indented and (is_heading or line.startswith("<")):
            role = None
        elif start is not None:
            role = start[1].upper()
            speeches.setdefault(role, []).append(start[2])
        elif role is not None and line.startswith(2 * indent):
            speeches[role].append(line.removeprefix(2 * indent))
    return speeches
