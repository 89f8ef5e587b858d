"""The versions of the software that can change a run's results."""

from __future__ import annotations

import json
import platform
import subprocess
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path

PACKAGES = {"fedsim": "fedsim-lab", "flwr": "flwr", "ray": "ray", "torch": "torch", "numpy": "numpy"}
"""The packages that can change a result, each with its distribution name."""


@cache
def read_commit() -> str:
    """Return the commit of a checkout or of an installation from git, and otherwise "". Edited code adds `+edits`."""
    root = Path(__file__).resolve().parents[2]

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", "-C", root, *arguments], text=True, stderr=subprocess.DEVNULL).strip()

    with suppress(OSError, subprocess.CalledProcessError, KeyError, ValueError):
        if not (root / ".git").exists():
            origin = metadata.distribution(PACKAGES["fedsim"]).read_text("direct_url.json")
            return str(json.loads(origin or "{}")["vcs_info"]["commit_id"])
        edits = git("diff", "--name-only", "HEAD", "--", "fedsim", "clients", "strategies", "scenarios", ":!*.jsonl")
        return git("rev-parse", "HEAD") + "+edits" * bool(edits)
    return ""


@cache
def read_package_versions() -> dict[str, str]:
    """Return the versions of Python and of the packages that can change a result."""
    return {
        "python": platform.python_version(),
        **{name: metadata.version(distribution) for name, distribution in PACKAGES.items()},
    }
