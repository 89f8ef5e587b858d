"""The package layout: no import cycles, and every package is in the wheel."""

from __future__ import annotations

import ast
import tomllib
from collections.abc import Iterator, Mapping
from graphlib import TopologicalSorter
from pathlib import Path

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


def test_there_are_no_import_cycles() -> None:
    modules = _files()
    imports = {name: _imported(path, modules) - {name} for name, path in modules.items()}
    assert len(imports["fedsim.engine.round.loop"]) > 5
    # The one step upward, as in pyproject.toml: every command can read a stored run's scenario.yaml.
    imports["fedsim.scenario.base_files"] -= {"fedsim.run_folder.metadata", "fedsim.scenario.migrations.steps"}
    assert len([*TopologicalSorter(imports).static_order()]) == len(modules)


def test_every_package_is_in_the_wheel() -> None:
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    assert listed == sorted(name for name, path in _files().items() if path.name == "__init__.py")
