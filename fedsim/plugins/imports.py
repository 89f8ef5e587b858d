"""Find the imports of Python source code by parsing it, without executing it."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from functools import lru_cache

BY_NAME = ("import_module", "__import__")
LISTING = ("iter_modules", "walk_packages")


@lru_cache(maxsize=1024)
def find_imports(text: bytes, here: str) -> tuple[str, ...]:
    r"""Return the dotted names that source code imports, also inside functions. Invalid code imports nothing.

    `here` is the package of the module. A relative import is resolved from the top of the folder and keeps one leading
    dot. A name that is computed at run time is returned as its known prefix followed by `*`.

    >>> find_imports(b"import numpy as np\nfrom ..layers import head", "pkg.sub")
    ('numpy', '.pkg.layers', '.pkg.layers.head')
    >>> find_imports(b"import_module(f'{__name__}.{kind}')\nimport_module('nets.' + kind)", "pkg")
    ('.pkg.*', 'nets.*')
    """
    try:
        tree = ast.parse(text)
    except (SyntaxError, ValueError):
        return ()
    return tuple(name for node in ast.walk(tree) for name in _list_imported_names(node, here))


def _list_imported_names(node: ast.AST, here: str) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        start = "." * node.level + (node.module or "")
        start = _resolve_relative_name(start, here) if node.level else start
        yield from ([start] if start != "." else [])
        yield from (f"{start.rstrip('.')}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.Call):
        name = _find_dynamic_import(node)
        if name.startswith("."):
            name = _resolve_relative_name(name, here)
        yield from ([name] if name.strip(".*") else [])  # a bare `*` would match everything in a script's folder


def _resolve_relative_name(name: str, here: str) -> str:
    """Resolve a relative name from the top of its folder, keeping one leading dot."""
    rest = name.lstrip(".")
    parts = here.split(".") if here else []
    above = parts[: len(parts) - (len(name) - len(rest)) + 1]
    return "." + ".".join([*above, *([rest] if rest else [])])


def _find_dynamic_import(call: ast.Call) -> str:
    """Return the name that a call to `import_module`, `iter_modules` or the like imports; empty for other calls."""
    function = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    given = [*call.args, *(keyword.value for keyword in call.keywords)]
    if function in LISTING and given:
        return f"{_evaluate_prefix(given[:1])[0]}.*"
    if function not in BY_NAME or not given:
        return ""
    name, whole = _evaluate_prefix(given[:1])
    if name.startswith(".") and function == "import_module":
        name = _evaluate_prefix(given[1:2])[0] + name  # relative to the `package` argument
    return name if whole else f"{name or '.'}*"


def _evaluate_prefix(parts: Sequence[ast.expr]) -> tuple[str, bool]:
    """Return the known prefix of a string expression, and whether that prefix is the whole string.

    The module's own name is left out: `__name__ + ".small"` gives the relative name `.small`.
    """
    found = ""
    for part in parts:
        match part:
            case ast.Constant(value=str(text)):
                more, whole = text, True
            case ast.Name(id="__name__" | "__package__" | "__path__"):
                more, whole = "", True
            case ast.Attribute(
                value=ast.Name() | ast.Attribute() as module, attr="__name__" | "__package__" | "__path__"
            ):
                more, whole = ast.unparse(module), True
            case ast.JoinedStr(values=inner):
                more, whole = _evaluate_prefix(inner)
            case ast.FormattedValue(value=value):
                more, whole = _evaluate_prefix([value])
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                more, whole = _evaluate_prefix([left, right])
            case ast.BinOp(left=ast.Constant(value=str(text)), op=ast.Mod()):
                more, whole = text.partition("%")[0], False
            case ast.Call(func=ast.Attribute(value=ast.Constant(value=str(text)), attr="format")):
                more, whole = text.partition("{")[0], False
            case _:
                more, whole = "", False
        found += more
        if not whole:
            return found, False
    return found, True
