"""Codecs that compress what clients upload: `uplink: {codec: topk, k: 0.01, feedback: ef21}`.

A module in this package that defines a `Codec` with a `codec` field is discovered automatically. The server aggregates
the decoded vectors. `fedsim.clients.uplink_compression` implements error feedback.
"""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any

from fedsim.compression.plugin import EXTENSION_POINT
from fedsim.core.codec import Codec
from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.config.tagged_unions import OneOf


@cache
def get_catalog() -> dict[str, type[Any]]:
    """Return the built-in compression codecs.

    Returns
    -------
    Each codec's config class, by the name that selects it in `uplink: {codec: ...}`.

    Examples
    --------
    >>> sorted(get_catalog())
    ['float16', 'log', 'none', 'qsgd', 'randk', 'sign', 'topk']
    """
    return discover_config_classes(__name__, __path__, "codec")


AnyCodec = Annotated[Codec, OneOf("codec", get_catalog, EXTENSION_POINT)]

__all__ = ["Codec"]
