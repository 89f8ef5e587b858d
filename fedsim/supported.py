"""Check that the operating system and Python version are supported. Older Python 3 versions can import this file."""

from __future__ import annotations

import sys

FIRST, BEYOND = (3, 11), (3, 14)
"""The first supported and the first unsupported Python version. Keep them equal to those in `pyproject.toml`."""


def unsupported_reason() -> str | None:
    """Return the reason why fedsim cannot run on this platform, or None if it can."""
    if sys.platform == "win32":
        return "fedsim does not run on Windows; it does inside WSL, the Windows Subsystem for Linux"
    if not FIRST <= sys.version_info[:2] < BEYOND:
        last = ".".join(map(str, (BEYOND[0], BEYOND[1] - 1)))
        here = ".".join(map(str, sys.version_info[:3]))
        return f"fedsim needs Python {'.'.join(map(str, FIRST))} to {last}, and this is Python {here}"
    return None
