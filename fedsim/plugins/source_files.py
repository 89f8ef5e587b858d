"""Distinguish a user's source files from those of Python, installed packages and fedsim."""

from __future__ import annotations

import os
import sysconfig
from functools import lru_cache
from pathlib import Path

FEDSIM_FOLDER = str(Path(__file__).parents[1])
INSTALLED = tuple({sysconfig.get_paths()[key] + os.sep for key in ("stdlib", "platstdlib", "purelib", "platlib")})


def is_stdlib_or_site_packages_file(file: str) -> bool:
    """Return whether a file belongs to Python or to an installed package, not to a user's own folder."""
    return file.startswith(INSTALLED) or "/site-packages/" in file or "/dist-packages/" in file


@lru_cache(maxsize=4096)
def is_library_file(file: str) -> bool:
    """Return whether a file belongs to Python, an installed package or fedsim, and so is not user code."""
    path = os.path.abspath(file)
    return (
        file.startswith("<")
        or file.endswith(".pyx")  # Cython tracebacks name paths that do not exist here
        or path.startswith(FEDSIM_FOLDER + os.sep)
        or is_stdlib_or_site_packages_file(path)
        or any(map(_is_installed_package, Path(path).parents))
        or _is_in_strategies_or_clients_folder(file)
    )


@lru_cache(maxsize=4096)
def _is_installed_package(folder: Path) -> bool:
    """Recognize a package outside site-packages, as `pip install --target` leaves it, by its metadata."""
    is_package = folder.name.isidentifier() and os.path.isfile(folder / "__init__.py")
    return is_package and any(folder.parent.glob(f"{folder.name}-*.dist-info"))


def _is_in_strategies_or_clients_folder(file: str) -> bool:
    """Return whether a file is in the folders `strategies/` or `clients/` of fedsim's source code."""
    real_path = os.path.realpath(file)
    folders = (os.path.realpath(os.path.join(FEDSIM_FOLDER, name)) for name in ("strategies", "clients"))
    return real_path.startswith(tuple(f"{folder}{os.sep}" for folder in folders))
