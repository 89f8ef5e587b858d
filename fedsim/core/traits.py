"""Traits: the members that only some strategies, models or datasets have, read into one frozen value.

A class of traits is a named tuple. Each field has the name of a member, and a default for components that lack it. So a
plugin takes part by using a built-in's name, and no base class has to reserve that name. Values are not converted,
because a plugin may use the name for something else.
"""

from __future__ import annotations

from collections.abc import Container
from enum import Enum
from typing import Final, NamedTuple, TypeVar

TraitsT = TypeVar("TraitsT", bound=NamedTuple)


class Absent(Enum):
    """The default of a trait for which None is a value."""

    ABSENT = "absent"

    def __bool__(self) -> bool:
        return False


ABSENT: Final = Absent.ABSENT


def collect_traits(kind: type[TraitsT], component: object, declarations: Container[str] = ()) -> TraitsT:
    """Read each field of `kind` from a component. A property that raises is absent, unless it is in `declarations`."""
    values = []
    for name, default in kind._field_defaults.items():
        try:
            values.append(getattr(component, name, default))
        except Exception:
            # A plugin's own property with a name such as `keep` need not work under all of the plugin's options.
            if name in declarations:
                raise
            values.append(default)
    return kind._make(values)
