"""The built-in losses. Each is one file, discovered automatically."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from fedsim.core.config.catalogue import discover


@cache
def catalogue() -> Mapping[str, type[Any]]:
    """Return the config class of each built-in loss, by the name that selects it in `task.loss`.

    >>> sorted(catalogue())
    ['bce', 'cross_entropy', 'huber', 'mse', 'token_cross_entropy']
    """
    return discover(__name__, __path__, "kind")
