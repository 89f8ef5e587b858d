"""Read a Flower app's configuration and list its source files, without importing Flower."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

PROJECT_FILE = "pyproject.toml"
IGNORED_FOLDERS = frozenset({"__pycache__", "node_modules", "build", "dist"})
IGNORED_BY_APP = "the Flower app ignores it"
"""Why `client.lr` is not tuned."""
LR_OPTIONS = ("lr", "learning-rate", "learning_rate")
"""The app options that a ServerApp conventionally sends to its clients as `lr`."""
Value = bool | int | float | str


@dataclass(frozen=True)
class FlowerProject:
    """A Flower app as declared in `pyproject.toml`: its folder, the reference to its ClientApp, and its options."""

    folder: Path
    client_app: str
    options: Mapping[str, Value]

    @property
    def client_app_file(self) -> Path | None:
        """The file that defines the ClientApp, or None if it does not exist."""
        base = self.folder.joinpath(*self.client_app.partition(":")[0].split("."))
        candidates = (path for path in (base.with_name(f"{base.name}.py"), base / "__init__.py") if path.is_file())
        return next(candidates, None)

    def list_source_files(self) -> dict[str, Path]:
        """Return the source files that identify the app, keyed by their paths relative to its folder.

        These are `pyproject.toml`, the modules next to it, the app's packages, and any modules that the ClientApp
        imports from folders without `__init__.py`. Data files are not included.
        """
        module = self.client_app.partition(":")[0]
        packages = [path.parent for path in self.folder.glob("*/__init__.py")]
        top_package = self.folder / module.partition(".")[0]
        packages += (
            [top_package] if top_package.is_dir() and top_package not in packages else []
        )  # a package may lack __init__.py
        files = [self.folder / PROJECT_FILE, *self.folder.glob("*.py")]
        files += [path for package in packages for path in _iterate_python_files(package)]
        loader = resolve_name("fedsim.plugins.loader:ModuleFolder")  # by name, because core imports no package above it
        files += [
            Path(source.path) for source in loader(str(self.folder)).collect_source_code(module).values() if source.path
        ]
        return {path.relative_to(self.folder).as_posix(): path for path in sorted(files)}


def find_learning_rate_option(options: Mapping[str, Any]) -> str | None:
    """Return the name under which a Flower app's options hold a learning rate, or None if they hold none."""
    return next((name for name in LR_OPTIONS if isinstance(options.get(name), int | float)), None)


def _iterate_python_files(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.name in IGNORED_FOLDERS:
            continue
        if path.is_dir():
            yield from _iterate_python_files(path)
        elif path.suffix == ".py":
            yield path


def read_flower_project(folder: Path) -> FlowerProject:
    """Read the Flower app in a folder.

    Raises
    ------
    ValueError : `pyproject.toml` is missing, is unreadable, or names no ClientApp.
    """
    if not (folder / PROJECT_FILE).is_file():
        raise ValueError(f"there is no Flower app in {folder}, because it has no {PROJECT_FILE}; give the app's folder")
    try:
        app = tomllib.loads((folder / PROJECT_FILE).read_text(encoding="utf-8"))["tool"]["flwr"]["app"]
        client = str(app["components"]["clientapp"])
    except (KeyError, TypeError) as error:
        raise ValueError(
            f"{folder / PROJECT_FILE} names no ClientApp; set tool.flwr.app.components.clientapp"
        ) from error
    except (tomllib.TOMLDecodeError, OSError, UnicodeDecodeError) as error:
        raise ValueError(f"{folder / PROJECT_FILE} cannot be read: {error}") from error
    return FlowerProject(folder, client, dict(_flatten_nested_app_options(app.get("config", {}))))


def _flatten_nested_app_options(options: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Value]]:
    for key, value in options.items():
        if isinstance(value, Mapping):
            yield from _flatten_nested_app_options(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
