"""The federated variants of LoRA, one per file."""

from __future__ import annotations

from functools import cache

from fedsim.core.config.catalogue import discover
from fedsim.models.lora.methods.base import LoraMethod

__all__ = ["LoraMethod", "catalogue"]


@cache
def catalogue() -> dict[str, type[LoraMethod]]:
    """Return the class of each federated LoRA method.

    Returns
    -------
    A dict whose keys are the values that `model.lora.method` accepts.

    Examples
    --------
    >>> sorted(catalogue())
    ['fedex', 'fedit', 'fedsa', 'ffa', 'rolora']
    """
    return discover(__name__, __path__, "name")
