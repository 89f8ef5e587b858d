"""Strategies: one rule a file, pure mathematics; the Flower adapters are the subpackage `flower`.

Every module here, and in the rooms `shorthands` and `clusters`, that defines a `Strategy` with a field `name` is
discovered by itself: a new one touches one file.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from fedsim.compat import import_old_package
from fedsim.core.config.catalogue import discover
from fedsim.strategies import clusters, shorthands

if __name__ == "strategies":  # Imported from a checkout by its name in release 0.1.
    import_old_package(__name__)


@cache
def catalogue() -> dict[str, type[Any]]:
    """Return every strategy by the word that names it in `strategy: {name: ...}`."""
    found = discover(__name__, __path__, "name")
    for room in (shorthands, clusters):
        found |= discover(room.__name__, room.__path__, "name")
    return dict(sorted(found.items()))
