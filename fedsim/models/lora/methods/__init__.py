"""The federated variants of LoRA, one per file."""

from __future__ import annotations

from functools import cache

from fedsim.core.config.catalogue import discover
from fedsim.models.lora.methods.base import LoraMethod

__all__ = ["LoraMethod", "catalogue"]


@cache
def catalogue() -> dict[str, type[LoraMethod]]:
    """Return the class of each method, by its name in `model.lora.method`.

    >>> sorted(catalogue())
    ['fedex', 'fedit', 'fedsa', 'ffa', 'rolora']
    """
    return discover(__name__, __path__, "name")
