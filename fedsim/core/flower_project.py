"""The folder of a Flower app as files: its configuration, and the sources of its ClientApp. Flower is not loaded."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

PROJECT = "pyproject.toml"
LEFT_OUT = frozenset({"__pycache__", "node_modules", "build", "dist"})
RATES = ("lr", "learning-rate", "learning_rate")
"""Options of an app that its ServerApp would send to clients as `lr`."""
Value = bool | int | float | str


@dataclass(frozen=True)
class Project:
    """What `pyproject.toml` says: where the ClientApp is, and the options of the app."""

    folder: Path
    client: str
    options: Mapping[str, Value]

    @property
    def module(self) -> Path | None:
        """The file of the module that holds the ClientApp, None where there is none."""
        place = self.folder.joinpath(*self.client.partition(":")[0].split("."))
        found = (path for path in (place.with_name(f"{place.name}.py"), place / "__init__.py") if path.is_file())
        return next(found, None)

    def sources(self) -> dict[str, Path]:
        """Return the files by which the app is known, by their names from its folder.

        These are `pyproject.toml`, the modules beside it, its packages, and what the ClientApp imports of folders
        without `__init__.py`; files of data are not among them.
        """
        module = self.client.partition(":")[0]
        packages = [path.parent for path in self.folder.glob("*/__init__.py")]
        first = self.folder / module.partition(".")[0]
        packages += [first] if first.is_dir() and first not in packages else []  # a package may lack __init__.py
        found = [self.folder / PROJECT, *self.folder.glob("*.py")]
        found += [path for package in packages for path in _python(package)]
        loader = resolve_name("fedsim.plugins.loader:Folder")  # by name, because core imports no package above it
        found += [Path(one.path) for one in loader(str(self.folder)).closure(module).values() if one.path]
        return {path.relative_to(self.folder).as_posix(): path for path in sorted(found)}


def rate_among(options: Mapping[str, Any]) -> str | None:
    """Return which of an app's options is its learning rate, None where it has none."""
    return next((name for name in RATES if isinstance(options.get(name), int | float)), None)


def _python(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.name in LEFT_OUT:
            continue
        if path.is_dir():
            yield from _python(path)
        elif path.suffix == ".py":
            yield path


def read_project(folder: Path) -> Project:
    """Return the app of a folder.

    Raises
    ------
    ValueError : there is none, or it does not say where its ClientApp is.
    """
    if not (folder / PROJECT).is_file():
        raise ValueError(f"there is no Flower app in {folder}: no {PROJECT}")
    try:
        app = tomllib.loads((folder / PROJECT).read_text(encoding="utf-8"))["tool"]["flwr"]["app"]
        client = str(app["components"]["clientapp"])
    except (KeyError, TypeError) as error:
        raise ValueError(f"{folder / PROJECT} names no ClientApp: no tool.flwr.app.components.clientapp") from error
    except (tomllib.TOMLDecodeError, OSError, UnicodeDecodeError) as error:
        raise ValueError(f"{folder / PROJECT}: {error}") from error
    return Project(folder, client, dict(_flat(app.get("config", {}))))


def _flat(options: Mapping[str, Any], before: str = "") -> Iterator[tuple[str, Value]]:
    for key, value in options.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{before}{key}.")
        else:
            yield f"{before}{key}", value
