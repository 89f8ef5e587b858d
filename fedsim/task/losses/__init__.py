"""The built-in losses. Each is one file, discovered automatically."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from fedsim.core.config.catalog import discover_config_classes


@cache
def get_catalog() -> Mapping[str, type[Any]]:
    """Return the config class of each built-in loss, by the name that selects it in `task.loss`.

    >>> sorted(get_catalog())
    ['bce', 'cox', 'cross_entropy', 'dice', 'huber', 'mse', 'token_cross_entropy']
    """
    return discover_config_classes(__name__, __path__, "kind")
