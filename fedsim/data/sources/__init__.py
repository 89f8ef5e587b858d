"""Where each downloadable dataset comes from. Only `fedsim data get` downloads datasets; a run never does."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from pkgutil import iter_modules

from fedsim.data.sources.source import Source


@cache
def get_catalog() -> dict[str, Source]:
    """Return the download information of every dataset that `fedsim data get` knows.

    Returns
    -------
    A dict from each dataset's name to its `Source`.

    Examples
    --------
    >>> get_catalog()["mnist"].megabytes
    11.5
    """
    modules = (import_module(f"{__name__}.{module.name}") for module in iter_modules(__path__))
    sources = (module.SOURCE for module in modules if hasattr(module, "SOURCE"))
    return {source.name: source for source in sorted(sources, key=lambda source: source.name)}
