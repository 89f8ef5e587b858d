"""Check that the system, Python and the checkout are usable. `setup.py` and older Python 3 versions run this file."""

from __future__ import annotations

import os
import sys

# The first supported and the first unsupported Python version. Keep them equal to those in `pyproject.toml`.
FIRST = (3, 11)
BEYOND = (3, 15)


def unsupported_reason() -> str | None:
    """Return the reason why fedsim cannot run on this platform, or None if it can."""
    if sys.platform == "win32":
        return "fedsim does not run on Windows; it does inside WSL, the Windows Subsystem for Linux"
    if not FIRST <= sys.version_info[:2] < BEYOND:
        last = ".".join(map(str, (BEYOND[0], BEYOND[1] - 1)))
        here = ".".join(map(str, sys.version_info[:3]))
        return (
            f"fedsim needs Python {'.'.join(map(str, FIRST))} to {last}, and this is Python {here}; get one with "
            f"`uv python install {last}` or `conda create -n fedsim -c conda-forge python={last} && conda activate "
            f"fedsim`, and install fedsim again with `python{last}` in place of `python3`"
        )
    package = os.path.dirname(os.path.abspath(__file__))
    # Without symbolic links, Git writes a file that holds the link's target.
    if os.path.isfile(os.path.join(package, "clients")):
        return (
            f"{os.path.dirname(package)} was checked out without symbolic links, as Git for Windows does, and fedsim "
            "needs them; clone it again with `git clone -c core.symlinks=true`, on Windows inside WSL"
        )
    return None
