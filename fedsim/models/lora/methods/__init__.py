"""The federated variants of LoRA, one per file."""

from __future__ import annotations

from functools import cache

from fedsim.core.config.catalog import discover_config_classes
from fedsim.models.lora.methods.base import LoraMethod


@cache
def get_catalog() -> dict[str, type[LoraMethod]]:
    """Return the class of each federated LoRA method.

    Returns
    -------
    A dict whose keys are the values that `model.lora.method` accepts.

    Examples
    --------
    >>> sorted(get_catalog())
    ['fedex', 'fedit', 'fedsa', 'ffa', 'flexlora', 'flora', 'hetlora', 'rolora']
    """
    return discover_config_classes(__name__, __path__, "name")
