"""The choices for `inner:` in a clustered strategy: any rule that updates a single model."""

from __future__ import annotations

from importlib import import_module
from typing import Annotated, Any

from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.contracts import Rule
from fedsim.strategies.plugin import EXTENSION_POINT


def get_single_model_rules() -> dict[str, type[Any]]:
    """Return a dict of the built-in aggregation rules that clustered learning can use within one group of clients.

    >>> "fedstale" in get_single_model_rules()
    True
    >>> "gossip" in get_single_model_rules()
    False
    >>> "clustered" in get_single_model_rules()
    False
    """
    # Import late, because the catalog of strategies imports this module.
    classes = import_module("fedsim.strategies").get_catalog()
    return {name: cls for name, cls in classes.items() if issubclass(cls, Rule)}


AnyRule = Annotated[Any, OneOf("name", get_single_model_rules, EXTENSION_POINT)]
"""The type of the key `inner`."""
