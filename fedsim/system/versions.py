"""The versions of the software that can change a run's results."""

from __future__ import annotations

import platform
from functools import cache
from importlib import metadata

PACKAGES = {"fedsim": "fedsim-lab", "flwr": "flwr", "ray": "ray", "torch": "torch", "numpy": "numpy"}
"""The packages that can change a result, each with its distribution name."""


@cache
def read_package_versions() -> dict[str, str]:
    """Return the versions of Python and of the packages that can change a result."""
    return {
        "python": platform.python_version(),
        **{name: metadata.version(distribution) for name, distribution in PACKAGES.items()},
    }
