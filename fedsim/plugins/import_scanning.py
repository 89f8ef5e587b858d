"""Find the imports of Python source code by parsing it, without executing it."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from functools import lru_cache

from fedsim.plugins.python_parser import PARSER_LOCK

IMPORT_FUNCTIONS = ("import_module", "__import__")
LISTING_FUNCTIONS = ("iter_modules", "walk_packages")


@lru_cache(maxsize=1024)
def find_imports(text: bytes, package: str) -> tuple[str, ...]:
    r"""Return the names of the modules that Python source code imports, also inside functions.

    Source code with a syntax error gives no names. `package` is the package that contains the source file. A relative
    import is returned as its full dotted path from the plugin's folder, marked with one leading dot. A name that is
    computed at run time is returned as its known prefix followed by `*`.

    >>> find_imports(b"import numpy as np\nfrom ..layers import head", "pkg.sub")
    ('numpy', '.pkg.layers', '.pkg.layers.head')
    >>> find_imports(b"import_module(f'{__name__}.{kind}')\nimport_module('nets.' + kind)", "pkg")
    ('.pkg.*', 'nets.*')
    """
    try:
        with PARSER_LOCK:
            tree = ast.parse(text)
    except (SyntaxError, ValueError):
        return ()
    return tuple(name for node in ast.walk(tree) for name in _list_imported_names(node, package))


def _list_imported_names(node: ast.AST, package: str) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        start = "." * node.level + (node.module or "")
        start = _resolve_relative_import(start, package) if node.level else start
        yield from ([start] if start != "." else [])
        yield from (f"{start.rstrip('.')}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.Call):
        name = _find_dynamic_import(node)
        if name.startswith("."):
            name = _resolve_relative_import(name, package)
        yield from ([name] if name.strip(".*") else [])  # a bare `*` would match everything in a script's folder


def _resolve_relative_import(name: str, package: str) -> str:
    """Convert a relative import in a plugin to a dotted path that starts at the plugin's top folder.

    For example, `..layers` in the package `pkg.sub` becomes `.pkg.layers`. The leading dot stands for the top folder.
    """
    rest = name.lstrip(".")
    parts = package.split(".") if package else []
    above = parts[: len(parts) - (len(name) - len(rest)) + 1]
    return "." + ".".join([*above, *([rest] if rest else [])])


def _find_dynamic_import(call: ast.Call) -> str:
    """Return the module name that a call such as `import_module(...)` imports, or "" if the call imports nothing."""
    function = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    if function in LISTING_FUNCTIONS and arguments:
        return f"{_find_constant_string_prefix(arguments[:1])[0]}.*"
    if function not in IMPORT_FUNCTIONS or not arguments:
        return ""
    name, is_complete = _find_constant_string_prefix(arguments[:1])
    if name.startswith(".") and function == "import_module":
        name = _find_constant_string_prefix(arguments[1:2])[0] + name  # relative to the `package` argument
    return name if is_complete else f"{name or '.'}*"


def _find_constant_string_prefix(parts: Sequence[ast.expr]) -> tuple[str, bool]:
    """Find the constant start of the module name in a plugin's call of `import_module`, without running any code.

    Return that prefix, and whether the prefix is the whole name. For example, `"models." + name` gives
    `("models.", False)`.
    """
    prefix = ""
    for part in parts:
        match part:
            case ast.Constant(value=str(text)):
                more = text
                is_complete = True
            case ast.Name(id="__name__" | "__package__" | "__path__"):
                # These count as empty, so that `__name__ + ".small"` gives the relative name `.small`.
                more = ""
                is_complete = True
            case ast.Attribute(
                value=ast.Name() | ast.Attribute() as module, attr="__name__" | "__package__" | "__path__"
            ):
                more = ast.unparse(module)
                is_complete = True
            case ast.JoinedStr(values=inner):
                more, is_complete = _find_constant_string_prefix(inner)
            case ast.FormattedValue(value=value):
                more, is_complete = _find_constant_string_prefix([value])
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                more, is_complete = _find_constant_string_prefix([left, right])
            case ast.BinOp(left=ast.Constant(value=str(text)), op=ast.Mod()):
                more = text.partition("%")[0]
                is_complete = False
            case ast.Call(func=ast.Attribute(value=ast.Constant(value=str(text)), attr="format")):
                more = text.partition("{")[0]
                is_complete = False
            case _:
                more = ""
                is_complete = False
        prefix += more
        if not is_complete:
            return prefix, False
    return prefix, True
