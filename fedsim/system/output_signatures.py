"""Recognize fedsim's outputs by their content, for a folder of release 0.10 or earlier, or one that lost its record.

A signature is a mark that outlasts an ordinary edit. It need not be strict, because a file that has it is never
destroyed, only set aside.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import PurePath

CAPTION_SUFFIX = ".caption.txt"
Test = Callable[[bytes], object]


def _has(*patterns: str) -> Test:
    return lambda content: all(re.search(pattern.encode(), content, re.MULTILINE) for pattern in patterns)


def _is_png(content: bytes) -> bool:
    """A figure that the user saves with Matplotlib has no title in its metadata, and rarely 130 or 150 dpi."""
    head = content.partition(b"IDAT")[0]
    has_resolution = any(b"pHYs" + 2 * dots.to_bytes(4) in head for dots in (5118, 5906))
    has_title = b"tEXtTitle\0" in head or b"iTXtTitle\0" in head
    return content.startswith(b"\x89PNG") and b"Software\0Matplotlib" in head and has_title and has_resolution


def _is_untitled_png(content: bytes) -> bool:
    return _is_png(content) and b"\0\0\0\x06tEXtTitle\0" in content.partition(b"IDAT")[0]


def _is_pdf(content: bytes) -> bool:
    return content.startswith(b"%PDF") and b"(Matplotlib pdf backend" in content and b"/CreationDate" not in content


def _is_svg(content: bytes) -> bool:
    return content.startswith(b"<?xml") and b"<dc:title>Matplotlib v" in content and b"<dc:date>" not in content


def _is_caption(content: bytes) -> bool:
    names_band = re.search(rb"\n([^\n]*; )?mean over (up to )?\d+ seeds[;.]", content)
    names_metric = re.match(rb"(test|training|validation) \w", content)
    return bool(names_band or names_metric) and all(line.endswith(b".") for line in content.splitlines())


_BY_NAME: dict[str, Test] = {
    "comparison.json": _has(r'"baseline": ', r'"seeds": \[', r'"strategies": \['),
    "card.json": _has(r'^ "card": ', r'^ "title": '),
    "participation.json": _has(r'"clients": \d+,', r'"clients_never_seen": '),
    "sweep.csv": _has(r"\bstatus,exit_code,.*,params_sha256,folder,error|\A\n\Z"),
    "phase.csv": _has(r",strategy,bias2,variance,error,"),
    "explanation.csv": _has(r"^method,seed,schedule,score"),
    "comparison.csv": _has(r"^strategy,seeds,failed,"),
    "table.csv": _has(r"^strategy,seeds,.*_best\b| mean,.* seeds,.* best\b"),
    "tuning.csv": _has(r"^strategy,(.*,)?seed,metric,value,picked,edge"),
    "target.csv": _has(r"^setting,method,seed,reached,rounds,virtual_s,bytes"),
    "borders.csv": _has(r",predicted,against,.*log_distance_ratio,"),
    "target.png": _is_untitled_png,
    "tuning.png": _is_untitled_png,
    "ray.log": _has(r"\A== .*\.err$"),
    "replay.yaml": _has(
        r"\A# Extend this file with the data, model and client\.\n"
        r"((name|seed|rounds|participation|strategy|server): .*\n)+\Z"
    ),
}
_BY_SUFFIX: dict[str, Test] = {
    ".png": _is_png,
    ".pdf": _is_pdf,
    ".svg": _is_svg,
    ".html": _has(
        r'<link rel="icon" href="data:,">',
        r'<div id="tooltip" role="status" hidden></div>|"generator" content="fedsim"',
    ),
    ".tex": _has(r"^% Needs \\usepackage\{booktabs\} in the preamble\.$|\\results\\endgroup"),
    ".md": _has(r"^\|( ---:? \|)+$", r"\|\n\n.*\bseeds?\b|: mean ± .* over \d+ seeds?\b"),
}


def looks_like_output(name: str, content: bytes) -> bool:
    """Return whether some release may have written a content, before any edits, as the output of this name."""
    if name.endswith(CAPTION_SUFFIX):
        return _is_caption(content)
    test = _BY_NAME.get(name) or _BY_SUFFIX.get(PurePath(name).suffix.lower())
    return test is not None and bool(test(content))
