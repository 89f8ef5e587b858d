"""Read a Flower app's configuration from its folder, and load its ServerApp and ClientApp."""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.core import ScenarioError
from fedsim.flower_private import flatten_dict, get_project_config, load_app
from fedsim.plugins.source_files import is_library_file
from fedsim.plugins.stale_modules import find_files_edited_since_import
from fedsim.scenario.error_messages import did_you_mean

KEY_VALUE_PATTERN = re.compile(r"(\S+?)=('[^']*'|\"[^\"]*\"|\S+)")
"""One `key=value` pair of `--run-config`, in Flower's syntax."""


@dataclass(frozen=True)
class FlowerApp:
    """A Flower app: its folder, the references to its ServerApp and ClientApp, and its run configuration."""

    folder: Path
    server: str
    client: str
    config: Mapping[str, Any]


def read_app(folder: Path, overrides: Sequence[str] = ()) -> FlowerApp:
    """Read the Flower app in a folder. `overrides` have the syntax of `flwr run --run-config`.

    Raises
    ------
    ScenarioError : `pyproject.toml` is missing or names no ServerApp or ClientApp, or an override is unknown.
    """
    project = folder / "pyproject.toml"
    if not project.is_file():
        raise ScenarioError(f"{folder}: this folder is not a Flower app, because it contains no pyproject.toml")
    try:
        app = get_project_config(folder)["tool"]["flwr"]["app"]
        server = str(app["components"]["serverapp"])
        client = str(app["components"]["clientapp"])
        config = flatten_dict(app.get("config", {}))
    except (KeyError, ValueError) as error:
        text = " ".join(str(error).split())
        raise ScenarioError(f"{project}: this file is not a valid Flower app configuration: {text}") from error
    values = parse_run_config_overrides(overrides)
    options = ", ".join(config) or "none"
    problems = [
        f"--run-config: {key}: the app has no such option; it has {options}{did_you_mean(key, config)}"
        for key in values
        if key not in config
    ]
    if problems:
        raise ScenarioError("\n".join(problems))
    return FlowerApp(folder.absolute(), server, client, {**config, **values})


def parse_run_config_overrides(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse `--run-config` values: `key=value` pairs or TOML files. Text that Flower would silently ignore is an error.

    >>> parse_run_config_overrides(["rounds=5 lr=0.1", 'train.name="a b"'])
    {'rounds': 5, 'lr': 0.1, 'train.name': 'a b'}
    >>> parse_run_config_overrides(["rounds=five lr"])
    Traceback (most recent call last):
    ...
    fedsim.core.errors.ScenarioError: --run-config: lr: expected key=value with a number, true, false or "text"
    --run-config: rounds=five: expected key=value with a number, true, false or "text"
    """
    values: dict[str, Any] = {}
    problems = []
    for piece, toml in (pair for text in overrides for pair in _split_run_config_overrides(text)):
        try:
            values.update(flatten_dict(tomllib.loads(toml)))
        except ValueError:
            problems.append(f'--run-config: {piece}: expected key=value with a number, true, false or "text"')
    if problems:
        raise ScenarioError("\n".join(problems))
    return values


def _split_run_config_overrides(text: str) -> Iterator[tuple[str, str]]:
    """Split one `--run-config` argument into single settings, and yield each as (original text, TOML text)."""
    if text.endswith(".toml"):
        try:
            yield text, Path(text).expanduser().read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise ScenarioError(f"--run-config: cannot read the file {text}: {error}") from error
        return
    yield from ((rest, rest) for rest in KEY_VALUE_PATTERN.sub(" ", text).split())
    yield from ((f"{key}={value}", f"{key} = {value}") for key, value in KEY_VALUE_PATTERN.findall(text))


def import_app_component(app: FlowerApp, component: str) -> Any:
    """Import and return the ServerApp or the ClientApp of a Flower app.

    `component` is `serverapp` or `clientapp`. The app's modules take priority over other modules with the same names.

    Raises
    ------
    ScenarioError : the module or attribute does not exist.
    """
    reference = {"serverapp": app.server, "clientapp": app.client}[component]
    module = reference.partition(":")[0]
    _put_app_first_on_import_path(app.folder, module.partition(".")[0])
    try:
        loaded_app = load_app(reference, ScenarioError, app.folder)
        find_files_edited_since_import(
            _find_imported_app_modules(app.folder).values()
        )  # record the files' contents, to detect later edits
        return loaded_app
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module}.".startswith(f"{error.name}."):
            raise  # a missing dependency of the app; the traceback shows what imports it
        raise ScenarioError(
            f"{app.folder / 'pyproject.toml'}: {component}: the module {error.name} was not found; "
            "check its name under [tool.flwr.app.components]"
        ) from error


def _find_imported_app_modules(folder: Path) -> dict[str, str]:
    """Return the files of the imported modules that lie in the app's folder, by module name."""
    files = {name: str(getattr(module, "__file__", None) or "") for name, module in list(sys.modules.items())}
    return {
        name: file
        for name, file in files.items()
        if name != "__main__" and folder.name in file  # a cheap filter, as there are thousands of modules
        if Path(file).is_relative_to(folder) and not is_library_file(file)
    }


def _put_app_first_on_import_path(folder: Path, package: str) -> None:
    """Make Python import `package` from a Flower app's folder, even if a package of that name is already loaded.

    The folder goes first on `sys.path`, and same-named modules from elsewhere are unloaded.

    Existing references to those modules stay valid. The app's own modules are unloaded too if their files were edited.
    """
    app_modules = _find_imported_app_modules(folder)
    if find_files_edited_since_import(app_modules.values()):
        for name in app_modules:
            del sys.modules[name]
    sys.path[:] = [str(folder), *(entry for entry in sys.path if entry != str(folder))]
    if not ((folder / package).is_dir() or (folder / f"{package}.py").is_file()):
        return
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] != package:
            continue
        file = getattr(module, "__file__", None)
        if file is not None and not Path(file).is_relative_to(folder):
            del sys.modules[name]
