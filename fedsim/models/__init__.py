"""The built-in models, one per file. `modules` builds PyTorch modules, and `initialization` draws their weights.

Importing this package does not import torch.
"""

from __future__ import annotations

from functools import cache

from fedsim.core.config.catalog import discover_config_classes
from fedsim.models.config import Model


@cache
def get_catalog() -> dict[str, type[Model]]:
    """Return the config class of each built-in model.

    Returns
    -------
    A dict whose keys are the values that `model.name` accepts.

    Examples
    --------
    >>> get_catalog()["mlp"].__name__
    'Mlp'
    """
    return discover_config_classes(__name__, __path__, "name")
