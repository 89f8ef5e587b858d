"""Describe the public surface of whichever fedsim is importable, as defined in docs/compatibility.md.

`freeze.py` runs this script with the code of a release, so it must work with every release.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import MISSING, Field, fields, is_dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_type_hints

PACKAGES = ("fedsim", "strategies", "clients")
DOTTED = r"(?:fedsim|strategies|clients)(?:\.\w+)*"
RESULT_CLASSES = (
    *("fedsim.engine.comparison:Comparison", "fedsim.analysis.comparison:Comparison"),
    *("fedsim.study.sweep:Sweep", "fedsim.analysis.phase.map:PhaseMap"),
)
"""What the functions of `fedsim` return, wherever a release defines it."""


def resolve(reference: str) -> Any:
    """Return what `from MODULE import NAME` gives for `MODULE:NAME`, or the module for `MODULE`."""
    module, _, name = reference.partition(":")
    found = import_module(module)
    if not name:
        return found
    return getattr(found, name) if hasattr(found, name) else import_module(f"{module}.{name}")


def parameters(function: Any) -> list[str] | None:
    """Return a signature as words: `name`, `name=` with a default, `*` before keyword-only ones, `*args`, `**kw`."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return None
    words: list[str] = []
    for one in signature.parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")  # type: ignore[call-overload]
        words.append(stars + one.name + ("" if one.default is one.empty else "="))
    return words


def describe(value: Any) -> dict[str, str | None]:
    """Return the signature of a function or class under the key "", and those of the public members of a class."""

    def text(function: Any) -> str | None:
        words = parameters(function)
        return None if words is None else " ".join(words)

    if inspect.isfunction(value) or hasattr(value, "__wrapped__"):
        return {"": text(value)}
    if not isinstance(value, type):
        return {}
    own = [base for base in value.__mro__ if base.__module__.partition(".")[0] in PACKAGES]
    names = {name for base in own for name in (*vars(base), *inspect.get_annotations(base)) if name[0] != "_"}
    members = {name: getattr(value, name, None) for name in sorted(names)}
    return {"": text(value)} | {name: text(one) if inspect.isroutine(one) else None for name, one in members.items()}


def config_classes() -> list[type]:
    """Return every built-in config class that a scenario can hold."""
    from fedsim.scenario import Scenario

    found: dict[type, None] = {}

    def visit(hint: Any) -> None:
        if isinstance(hint, type) and is_dataclass(hint) and hint not in found:
            found[hint] = None
            hints = get_type_hints(hint, include_extras=True)
            for one in keys_of(hint):
                visit(hints[one.name])
        for part in get_args(hint):
            visit(part)
        if type(hint).__name__ == "OneOf":
            for member in hint.catalogue().values():
                visit(member)

    visit(Scenario)
    for package in ("fedsim.participation",):  # Release 0.1 has no `OneOf` for these.
        for member in getattr(import_module(package), "catalogue", dict)().values():
            visit(member)
    return list(found)


def keys_of(config: type) -> list[Field[Any]]:
    """Return the fields of a config class that are scenario keys."""
    return [one for one in fields(config) if one.init and not one.metadata.get("internal")]


def default_of(key: Field[Any]) -> str:
    """Return the default of a key as text; a nested config is named by its tag, since its own keys are listed too."""
    value = key.default if key.default_factory is MISSING else key.default_factory()
    if is_dataclass(value):
        return next((f"<{getattr(value, tag)}>" for tag in ("kind", "name") if hasattr(value, tag)), "<section>")
    return "required" if value is MISSING else json.dumps(value, default=dict)


def _exported(tree: Path) -> Iterator[str]:
    for path in (path for package in PACKAGES for path in sorted((tree / package).rglob("*.py"))):
        if re.search(r"^__all__", path.read_text(), re.MULTILINE):
            name = ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")
            inside = (tree / "fedsim" / path.relative_to(tree)).exists()  # Since 0.2, through a link.
            name = f"fedsim.{name}" if inside else name
            yield from (f"{name}:{one}" for one in import_module(name).__all__)


def _documented(tree: Path) -> Iterator[str]:
    examples = [path for suffix in ("py", "md", "ipynb") for path in (tree / "examples").rglob(f"*.{suffix}")]
    for path in (tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("scenarios/**/*.md"), *examples):
        text = path.read_text()
        for statement in re.findall(rf"from {DOTTED} import (?:\([^)]*\)|[\w, ]*\w)", text):
            with suppress(SyntaxError):
                node: Any = ast.parse(statement).body[0]
                yield from (f"{node.module}:{alias.name}" for alias in node.names)
        for dotted in re.findall(rf"(?<![\w./-])({DOTTED}\.\w+)", text):
            yield ":".join(dotted.rsplit(".", 1))


def python_names(tree: Path) -> dict[str, dict[str, str | None]]:
    """Return every public Python name of the source in `tree`, with its description."""
    found = {name: describe(resolve(name)) for name in _exported(tree)}
    found |= {f"{one.__module__}:{one.__name__}": describe(one) for one in config_classes()}
    for name in (*_documented(tree), *RESULT_CLASSES):
        with suppress(ImportError):  # Text such as `fedsim.db` looks like a name, too.
            found[name] = describe(resolve(name))
    return found


def flags() -> list[str]:
    """Return every command, and every command with each of its options."""
    import click

    from fedsim import cli

    group = next(value for value in vars(cli).values() if isinstance(value, click.Group))

    def visit(name: str, command: Any) -> Iterator[str]:
        yield name
        for option in command.params:
            yield from (f"{name} {word}" for word in (*option.opts, *option.secondary_opts) if word.startswith("-"))
        context = click.Context(command)
        for inner in command.list_commands(context) if hasattr(command, "list_commands") else ():
            yield from visit(f"{name} {inner}", command.get_command(context, inner))

    return sorted(visit("fedsim", group))


def routes() -> list[str]:
    """Return every route of the service, and every route with each of its query parameters."""
    try:
        service, store = resolve("fedsim.service.app:create_app"), resolve("fedsim.store.database:Store")
    except ImportError:  # Release 0.1.
        service, store = resolve("fedsim.metrics.service.app:create_app"), resolve("fedsim.metrics.store:Store")
    with tempfile.TemporaryDirectory() as folder, store(f"{folder}/fedsim.db") as opened:
        paths = service(opened).openapi()["paths"]
    found = []
    for path, methods in paths.items():
        for method, about in methods.items():
            queries = (f"?{one['name']}" for one in about.get("parameters", ()) if one["in"] == "query")
            found += [f"{method.upper()} {path}{query}" for query in ("", *queries)]
    return sorted(found)


def interface() -> dict[str, list[str]]:
    """Return the parts of the surface that are plain lists."""
    from fedsim import core
    from fedsim.metrics import METRICS

    errors = {name: getattr(getattr(core, name), "exit_code", None) for name in core.__all__}
    return {
        "flags": flags(),
        "routes": routes(),
        "metrics": sorted(METRICS),
        "columns": sorted(name for name, metric in METRICS.items() if metric.column),
        "exit codes": sorted(f"{name} {code}" for name, code in errors.items() if code is not None),
    }


if __name__ == "__main__":
    keys = {
        f"{one.__module__}:{one.__name__}": {key.name: default_of(key) for key in keys_of(one)}
        for one in config_classes()
    }
    parts = {"python": python_names(Path(sys.argv[1])), "keys": keys, "interface": interface()}
    # One line for each name, so that the file can be searched.
    blocks = (
        f'"{part}": {{\n'
        + ",\n".join(f"{json.dumps(name)}: {json.dumps(table[name])}" for name in sorted(table))
        + "\n}"
        for part, table in parts.items()
    )
    Path(sys.argv[2]).write_text("{\n" + ",\n".join(blocks) + "\n}\n")
