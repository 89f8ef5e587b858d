"""The package layout: no import cycles."""

from __future__ import annotations

import ast
import tomllib
from collections.abc import Iterator, Mapping
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TOPS = {
    "fedsim": ROOT / "fedsim",
    "fedsim.strategies": ROOT / "strategies",
    "fedsim.clients": ROOT / "clients",
    "fedsim.cards": ROOT / "scenarios" / "cards",
}
"""Packages by name; three of them stand outside of the folder `fedsim`, where links in it lead to."""


def _files() -> dict[str, Path]:
    """Return every module of the project by its name."""
    links = [top.name for name, top in TOPS.items() if "." in name]
    found = {}
    for name, top in TOPS.items():
        for path in top.rglob("*.py"):
            inside = path.relative_to(top)
            if name != "fedsim" or inside.parts[0] not in links:
                parts = [name, *inside.with_suffix("").parts]
                found[".".join(parts).removesuffix(".__init__")] = path
    return found


def _statements(node: ast.AST) -> Iterator[ast.Import | ast.ImportFrom]:
    """Return the imports of a file at any depth, including those inside functions and those for type checking."""
    return (child for child in ast.walk(node) if isinstance(child, ast.Import | ast.ImportFrom))


def _imported(path: Path, modules: Mapping[str, Path]) -> set[str]:
    """Return the modules of the project that a file imports: `from package import file` is the file."""
    found = set()
    for statement in _statements(ast.parse(path.read_text())):
        if isinstance(statement, ast.ImportFrom) and statement.module:
            names = {f"{statement.module}.{alias.name}" for alias in statement.names}
            found |= {name if name in modules else statement.module for name in names}
        else:
            found |= {alias.name for alias in statement.names}
    return found & set(modules)


@pytest.mark.slow
def test_the_packages_import_in_layers_without_an_exception_and_the_modules_without_a_cycle() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    depths = {name.strip(): depth for depth, layer in enumerate(contracts[0]["layers"]) for name in layer.split("|")}
    modules = _files()
    imports = {name: _imported(path, modules) - {name} for name, path in modules.items()}
    packages = {name: ".".join(name.split(".")[:2]) for name in modules}
    steps = [(name, other) for name in modules for other in imports[name] if packages[name] != packages[other]]
    steps = [(name, other) for name, other in steps if {packages[name], packages[other]} <= depths.keys()]
    assert len(steps) > 1_000
    assert [(name, other) for name, other in steps if depths[packages[other]] <= depths[packages[name]]] == []
    assert len([*TopologicalSorter(imports).static_order()]) == len(modules)
