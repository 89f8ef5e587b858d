"""Read a user's annotations alike on every Python version.

From 3.14 on, Python evaluates an annotation when it is first read. Reading fails if a name is defined later, or only
under `TYPE_CHECKING`. This module gives such an annotation as text, as `from __future__ import annotations` does.
"""

from __future__ import annotations

import inspect
import sys
from functools import cached_property, partial
from types import FunctionType, MethodType
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format

    def get_annotations(owner: Any) -> dict[str, Any]:
        """Return the annotations of a function, or those in a class's own body."""
        values = inspect.get_annotations(owner, format=Format.FORWARDREF)
        undefined = [name for name, value in values.items() if "ForwardRef(" in repr(value)]
        return values | {name: inspect.get_annotations(owner, format=Format.STRING)[name] for name in undefined}

    def signature(function: Any, *, follow_wrapped: bool = True) -> inspect.Signature:
        """Like `inspect.signature`, but accept undefined names in annotations."""
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)

else:
    get_annotations = inspect.get_annotations
    signature = inspect.signature

ARE_LAZY = sys.version_info >= (3, 14)


def evaluate_annotations(target: object) -> None:
    """Evaluate the lazy annotations of a class, function or object, and of the other definitions in its module.

    Afterward, code that expects no error can read them, such as `inspect`, cloudpickle and torch.fx.
    """
    if not ARE_LAZY:
        return
    name = getattr(target, "__module__", None) or ""
    variables = list(getattr(sys.modules.get(name), "__dict__", {}).values())
    neighbors = [one for one in variables if issubclass(type(one), type | FunctionType) and one.__module__ == name]
    waiting: list[Any] = [target, type(target), *neighbors]
    seen = set()
    while waiting:
        one = waiting.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, property):
            waiting += [one.fget, one.fset]
        elif isinstance(one, staticmethod | classmethod | MethodType):
            waiting.append(one.__func__)
        elif isinstance(one, partial | cached_property):
            waiting.append(one.func)
        elif isinstance(one, type | FunctionType):
            _evaluate(one)
            waiting += [*vars(one).values(), *getattr(one, "__bases__", ())]
        elif callable(one):
            waiting.append(inspect.getattr_static(one, "__wrapped__", None))


def _evaluate(owner: Any) -> None:
    try:
        inspect.get_annotations(owner)
    except (NameError, AttributeError, TypeError):
        owner.__annotations__ = get_annotations(owner)
    # A field keeps what `dataclass` saw, and a forward reference cannot be pickled.
    for field in vars(owner).get("__dataclass_fields__", {}).values():
        if "ForwardRef(" in repr(field.type):
            field.type = get_annotations(owner).get(field.name, field.type)
