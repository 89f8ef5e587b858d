"""Downloadable datasets, one file each. Only `fedsim data get` downloads them; a run never does."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from pkgutil import iter_modules

from fedsim.data.sources.source import Source

__all__ = ["Source", "catalogue"]


@cache
def catalogue() -> dict[str, Source]:
    """Return the `SOURCE` of each module in this package, by the dataset's name."""
    modules = (import_module(f"{__name__}.{module.name}") for module in iter_modules(__path__))
    found = (module.SOURCE for module in modules if hasattr(module, "SOURCE"))
    return {source.name: source for source in sorted(found, key=lambda source: source.name)}
