"""Give each method a color and a dash pattern that do not depend on the order of the runs.

The colors are from Okabe and Ito (2008), which color-blind readers can distinguish. A style is a number that selects
both.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from itertools import chain, count
from typing import Any

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#2B2B2B", "#8A7B00")
DASHES = ("-", (0, (5, 1.5)), (0, (1, 1.2)), (0, (6, 1.5, 1, 1.5)), (0, (3, 1)), (0, (8, 2)), "-", (0, (2, 2)))
_SALT = 489191
"""With this salt, the methods that are compared most often prefer different styles."""


def assign_styles(names: Iterable[str], taken: Mapping[str, int] | None = None) -> dict[str, int]:
    """Add a style for each new name to `taken`: the one that its hash selects, or else the next free one.

    >>> assign_styles(["SCAFFOLD", "FedAvg"])["FedAvg"] == assign_styles(["FedAvg"])["FedAvg"]
    True
    """
    styles = dict(taken or {})
    for name in sorted({*names} - styles.keys(), key=lambda name: (len(name), name)):
        preferred = sha256(f"{_SALT}{name.partition(' (')[0]}".encode(errors="replace")).digest()[0]
        candidates = chain(((preferred + step) % len(COLORS) for step in range(len(COLORS))), count(len(COLORS)))
        used = {*styles.values()}
        styles[name] = next(style for style in candidates if style not in used)
    return styles


def get_line_style(style: int) -> dict[str, Any]:
    """Return a style as Matplotlib's `color` and `ls`. When the colors repeat, they get other dashes."""
    cycle, index = divmod(style, len(COLORS))
    return {"color": COLORS[index], "ls": DASHES[(index + 3 * cycle) % len(DASHES)]}
