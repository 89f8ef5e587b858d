"""What may stand under `inner:` of a strategy with several server models: any rule that moves one."""

from __future__ import annotations

from importlib import import_module
from typing import Annotated, Any

from fedsim.core.config.tagged import OneOf
from fedsim.core.contracts import Rule
from fedsim.strategies.plugin import DOOR


def rules() -> dict[str, type[Any]]:
    """Return the strategies that have one server model, by their words; looked up when asked, as these are made later.

    >>> "fedstale" in rules(), "gossip" in rules(), "clustered" in rules()
    (True, False, False)
    """
    found = import_module("fedsim.strategies").catalogue()
    return {name: cls for name, cls in found.items() if issubclass(cls, Rule)}


AnyRule = Annotated[Any, OneOf("name", rules, DOOR)]
"""The type of the key `inner`."""
