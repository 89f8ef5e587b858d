"""The versions of the software that can change a run's results."""

from __future__ import annotations

import platform
import subprocess
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path

PACKAGES = {"fedsim": "fedsim-lab", "flwr": "flwr", "ray": "ray", "torch": "torch", "numpy": "numpy"}
"""The packages that can change a result, each with its distribution name."""
COMMIT_FILE = Path("fedsim", "system", "COMMIT")
"""Where setup.py writes the commit in a wheel or a source distribution."""


@cache
def read_commit() -> str:
    """Return the commit that this code comes from, or "" if it is unknown. Edited code adds `+edits`."""
    root = Path(__file__).resolve().parents[2]

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", "-C", root, *arguments], text=True, stderr=subprocess.DEVNULL).strip()

    with suppress(OSError, subprocess.CalledProcessError):
        if not (root / ".git").exists():
            return (root / COMMIT_FILE).read_text()
        edits = git("diff", "--name-only", "HEAD", "--", "fedsim", "clients", "strategies", "scenarios", ":!*.jsonl")
        commit = git("rev-parse", "HEAD")
        return f"{commit}+edits" if edits else commit
    return ""


@cache
def read_package_versions() -> dict[str, str]:
    """Return the versions of Python and of the packages that can change a result."""
    return {
        "python": platform.python_version(),
        **{name: metadata.version(distribution) for name, distribution in PACKAGES.items()},
    }
