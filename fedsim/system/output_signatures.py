"""Recognize by their content the files of releases up to 0.10, which recorded no owner. In doubt, a file is the user's.

These releases never change, so a new output needs no entry here.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

EDITED_AFTER_S = 600
"""A file was edited if it is this much newer than those that a command wrote with it."""
CAPTION_SUFFIX = ".caption.txt"
Test = Callable[[bytes], object]


def _matches(pattern: str) -> Test:
    return lambda content: re.match(pattern.encode(), content, re.DOTALL)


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
    names_metric = re.match(rb"(test|training|validation) (accuracy|loss)(; |\.\n)", content)
    return bool(names_band or names_metric) and all(line.endswith(b".") for line in content.splitlines())


_is_page = _matches(
    r'<!doctype html>\n<html lang="en">\n.*<link rel="icon" href="data:,">'
    r'.*<div id="tooltip" role="status" hidden></div>\s*</body>\s*</html>\s*\Z'
)
_is_latex = _matches(
    r"(%[^\n]*\n|\\noindent\n)*% Needs \\usepackage\{booktabs\} in the preamble\.\n"
    r".*(\\results\\endgroup|\\end\{tabular\})\n\Z"
)
_is_markdown = _matches(r"\| [^\n]* \|\n\|( ---:? \|)+\n(\| [^\n]* \|\n)+\n[^\n]*\bseeds?\b.*\n\Z")
_ROWS = r"[^\r\n]*\n([^\r]*\n)?\Z"

_MAIN_FILES: dict[str, Test] = {
    "comparison.json": _matches(r'\{\n  "name": [^\n]*\n  "baseline": [^\n]*\n  "seeds": \[.*\n  "strategies": \['),
    "card.json": _matches(r'\{\n( "format": 1,\n)? "card": [^\n]*\n "title": '),
    "sweep.csv": _matches(r"([^\n]*,)?status,exit_code,[^\n]*,params_sha256,folder,error" + _ROWS + r"|\n\Z"),
    "phase.csv": _matches(r"[^\n]*,strategy,bias2,variance,error," + _ROWS),
    "explanation.csv": _matches(r"method,seed,schedule,score" + _ROWS),
    "participation.json": _matches(r'\{\n  "clients": \d+,\n  "rounds": .*\n  "clients_never_seen": '),
}
_STUDY_FILES: dict[str, Test] = {
    **_MAIN_FILES,
    "comparison.csv": _matches(r"strategy,seeds,failed," + _ROWS),
    "table.csv": _matches(r"(strategy,seeds,[^\n]*_best\b|[^\n]* mean,[^\n]* seeds,[^\n]* best\b)" + _ROWS),
    "tuning.csv": _matches(r"strategy,([^\n]*,)?seed,metric,value,picked,edge" + _ROWS),
    "target.csv": _matches(r"setting,method,seed,reached,rounds,virtual_s,bytes" + _ROWS),
    "borders.csv": _matches(r"[^\n]*,predicted,against,[^\n]*log_distance_ratio," + _ROWS),
    **dict.fromkeys(("table.tex", "card.tex"), _is_latex),
    **dict.fromkeys(("table.md", "explanation.md"), _is_markdown),
    **dict.fromkeys(("comparison.html", "report.html", "target.html"), _is_page),
    **dict.fromkeys(("comparison.png", "curves.png", "phase.png", "explanation.png"), _is_png),
    **dict.fromkeys(("target.png", "tuning.png"), _is_untitled_png),
    **dict.fromkeys(("comparison.pdf", "figure.pdf", "phase.pdf"), _is_pdf),
    "curves.svg": _is_svg,
}
_PICTURES: dict[str, Test] = {".png": _is_png, ".pdf": _is_pdf, ".svg": _is_svg, ".html": _is_page}
_RUN_FILES: dict[str, Test] = {
    "error.log": _matches(r"Traceback \(most recent call last\):\n"),
    "ray.log": _matches(r"== [^\n]*\.err\n"),
    "replay.yaml": _matches(
        r"# Extend this file with the data, model and client\.\n"
        r"((name|seed|rounds|participation|strategy|server): [^\n]*\n)+\Z"
    ),
}


def find_earlier_files(folder: Path) -> Iterator[Path]:
    """Yield the tables, figures and captions that an earlier release left in a folder."""
    main_files = [folder / name for name, test in _MAIN_FILES.items() if _passes(folder / name, test)]
    # A comparison in several settings has its main files in subfolders.
    main_files += folder.glob("settings/*/comparison.json")
    for name, test in _STUDY_FILES.items():
        if _passes(folder / name, test) and _is_as_old_as(folder / name, main_files):
            yield folder / name
    for caption in folder.glob(f"*{CAPTION_SUFFIX}"):
        figures = [folder / (caption.name.removesuffix(CAPTION_SUFFIX) + suffix) for suffix in _PICTURES]
        if _passes(caption, _is_caption) and _is_as_old_as(caption, [*filter(Path.is_file, figures), *main_files]):
            yield caption


def is_earlier_side_file(path: Path) -> bool:
    """Return whether a file is a run's log, or one of the pictures whose names are not fixed."""
    if path.name in _STUDY_FILES:
        return False
    test = _RUN_FILES.get(path.name) or _PICTURES.get(path.suffix.lower())
    return test is not None and _passes(path, test)


def _passes(path: Path, test: Test) -> bool:
    with suppress(OSError):
        return path.is_file() and bool(test(path.read_bytes()))
    return False


def _is_as_old_as(path: Path, others: list[Path]) -> bool:
    return any(path.stat().st_mtime <= other.stat().st_mtime + EDITED_AFTER_S for other in others)
