"""Resolve plugin references: `./file.py:Name`, `package.module:Name`, an entry point's name, or a Python object.

A reference resolves to a `PluginRef`: the class or function, its location, and the source files that it depends on.
"""

from __future__ import annotations

import importlib
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache, partial
from importlib import metadata
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

from fedsim.core.config.input_files import resolve_path
from fedsim.plugins import registrations
from fedsim.plugins.dataset_hash import hash_examples, hash_subset_of_examples
from fedsim.plugins.entry_points import find_entry_points
from fedsim.plugins.errors import InvalidPluginError, PluginError, format_error
from fedsim.plugins.loader import (
    PACKAGE,
    ModuleFolder,
    ModuleSource,
    find_import_root,
    get_module_folder,
    get_module_folder_for_file,
    import_from_folder,
    is_installed_module,
    is_module_importable,
    locate_user_module,
    register_transferred_source_code,
)
from fedsim.plugins.python_parser import PARSER_LOCK
from fedsim.plugins.source_files import is_stdlib_or_site_packages_file
from fedsim.plugins.stale_modules import find_files_edited_since_import
from fedsim.plugins.start_method import keep_fork_as_default
from fedsim.plugins.type_hints import evaluate_annotations
from fedsim.plugins.typo_suggestions import did_you_mean

OBJECT_PREFIX = "object"
"""The prefix of the reference to an object that has no source file, as in `object:Net`."""

# The prefixes of references to in-memory datasets. A hash of all examples, or of a sample, follows the prefix.
HASHED_PREFIX = f"{OBJECT_PREFIX}:arrays-"
SAMPLED_PREFIX = f"{OBJECT_PREFIX}:lazy-"

Hashing = Literal["all", "sample", "none"]
"""How many examples of a dataset object are read to compute its hash."""


class PythonObjectInScenario:
    """A wrapper for a Python object, such as a model class, that a scenario contains in place of a name."""

    def __init__(self, target: Any) -> None:
        self.target = target

    def __str__(self) -> str:
        owner = self.target if hasattr(self.target, "__qualname__") else type(self.target)
        return f"the class {owner.__qualname__}" if isinstance(self.target, type) else str(owner.__qualname__)


class PluginNameWithObject(str):
    """A string that names a plugin which was passed as a Python object, with that object attached to it.

    When the scenario is saved to a file, only the string is written.
    """

    __slots__ = ("target",)
    target: Any

    @classmethod
    def from_object(cls, text: str, target: Any) -> PluginNameWithObject:
        """Create the string that names a plugin in a scenario, with the plugin's Python object attached to it."""
        reference = cls(text)
        reference.target = target
        return reference

    def __reduce__(self) -> tuple[Any, ...]:
        if self.startswith(f"{OBJECT_PREFIX}:"):
            return PluginNameWithObject.from_object, (str(self), self.target)
        return str, (str(self),)


@dataclass(frozen=True, eq=False)
class PluginRef:
    """A loaded plugin: the user's class, function or object, with the source files that define it.

    Attributes
    ----------
    text : the reference as written in the scenario.
    target : the class, function or object.
    files : the plugin's source files, by a machine-independent name such as `rule.py:Fading`.
    module, name : the module and attribute that another machine imports. Empty if the object must be pickled instead.
    option_keys : the names of the options that the scenario sets for the plugin.
    import_folder : the user's folder that it was imported from, if any.
    has_content_hash : whether `text` includes a hash of its contents, as for arrays.
    folder : the folder that relative paths in its options start from.
    """

    text: str
    target: Any
    files: Mapping[str, Path] = field(default_factory=dict)
    module: str = ""
    name: str = ""
    option_keys: tuple[str, ...] = ()
    import_folder: ModuleFolder | None = None
    has_content_hash: bool = False
    folder: str = "."

    def __post_init__(self) -> None:
        evaluate_annotations(self.target)
        keep_fork_as_default()
        registrations.mark_as_latest([str(file) for file in self.files.values()])

    @property
    def is_covered_by_run_hash(self) -> bool:
        """Whether the hash that identifies a run covers this plugin's source code or, for a dataset, its examples."""
        return self.has_content_hash or not self.is_in_memory_object

    @property
    def is_in_memory_object(self) -> bool:
        """Whether the plugin is a Python object without a source file. To resume a run, the user must pass it again."""
        return str(self.text).startswith(f"{OBJECT_PREFIX}:")

    @cached_property
    def location(self) -> str:
        """Where the plugin is defined, as FILE:LINE, or else the plugin's name as written in the scenario."""
        return find_definition_file_and_line(self.target) or str(self.text)

    def copy_plugin_object(self) -> Any:
        """Return a deep copy of the plugin object, so that one run's changes to it do not affect another run."""
        try:
            return deepcopy(self.target)
        except Exception as error:
            why = f"each run needs a copy of this object, but it cannot be copied ({type(error).__name__}: {error})"
            raise PluginError(f"{self.text}: {why}; pass its class instead") from error

    def with_option_keys(self, keys: tuple[str, ...], folder: str) -> PluginRef:
        """Return a copy of this loaded plugin that also records which of its options the scenario sets.

        `keys` holds the names of these options. If an option is a relative path, the path starts at `folder`.
        """
        return replace(self, option_keys=keys, folder=os.path.abspath(folder))

    def collect_source_code(self) -> dict[str, ModuleSource]:
        """Return the plugin's source code as this process imported it, so that it can be sent to another machine."""
        if self.import_folder is None:
            return {}
        imported = self.import_folder.loaded  # a file may have been edited since, while the run goes on
        inside = self.module.removeprefix(f"{self.import_folder.prefix}.") if self.import_folder.prefix else self.module
        return {
            self.import_folder.get_full_module_name(name): imported.get(name, source)
            for name, source in self.import_folder.collect_source_code(inside).items()
        }

    def list_edited_files(self) -> list[str]:
        """Return the plugin's files that were edited after Python imported them, and that fedsim cannot reload."""
        return (
            []
            if locate_user_module(self.module)
            else find_files_edited_since_import([str(file) for file in self.files.values()])
        )

    def __reduce__(self) -> tuple[Any, ...]:
        if not self.module:
            return PluginRef, (self.text, self.target, {}, "", "", self.option_keys, None, False, self.folder)
        fields = str(self.text), self.module, self.name, dict(self.files), self.option_keys, self.folder
        return _unpickle_plugin_ref, (self.collect_source_code(), *fields)


def _unpickle_plugin_ref(
    sources: Mapping[str, ModuleSource],
    text: str,
    module: str,
    name: str,
    files: Mapping[str, Path],
    given: tuple[str, ...],
    folder: str,
) -> PluginRef:
    register_transferred_source_code(sources)
    target = _get_plugin_from_module(_import_named_module(module), name, module)
    return PluginRef(text, target, files, module, name, given, folder=folder)


class ObjectWithClassSourceCode:
    """A wrapper that pickles a value together with the source code of its class. It unpickles as the plain value."""

    def __init__(self, value: Any, sources: Mapping[str, ModuleSource]) -> None:
        self._value = value
        self._sources = sources

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle_value_with_source_code, (TransferredSourceCode(self._sources), self._value)


class TransferredSourceCode(dict[str, ModuleSource]):
    """A plugin's source code, packed for sending to a worker. Unpickling it makes the code importable there.

    The worker unpickles this source code first, and then the objects whose classes the code defines.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return register_transferred_source_code, (dict(self),)


def _unpickle_value_with_source_code(_: None, value: Any) -> Any:
    return value


def attach_class_source_code(value: Any) -> Any:
    """Prepare a value for sending to another machine: add the source of its class if that is user code."""
    cls = type(value)
    if cls.__module__.partition(".")[0] in ("fedsim", "builtins", "numpy"):
        return value
    sources = build_plugin_ref_from_object(cls).collect_source_code()
    return ObjectWithClassSourceCode(value, sources) if sources else value


def find_definition_file_and_line(target: Any) -> str:
    """Return FILE:LINE of a class or function, or of an object's class; empty when it has no source."""
    owner = target if inspect.isclass(target) or inspect.isroutine(target) else type(target)
    try:
        with PARSER_LOCK:
            return f"{inspect.getsourcefile(owner)}:{inspect.getsourcelines(owner)[1]}"
    except (OSError, TypeError):
        return ""


def is_plugin_reference(reference: str) -> bool:
    """Return whether a name has the form of a plugin reference, such as `./file.py:Name` or `package.module:Name`.

    >>> [is_plugin_reference(name) for name in ("./rule.py:Fading", "pkg.compared_rules:Fading", "rule.py", "fedavg")]
    [True, True, True, False]
    """
    return ":" in reference or _is_file_path(reference)


def _is_file_path(path: str) -> bool:
    return path.endswith(".py") or path.startswith(("./", "../", "/", "~"))


def load_plugin_from_reference(reference: str, folder: str, group: str) -> PluginRef:
    """Import the plugin that a reference such as `./file.py:Name` names.

    A file path is relative to `folder`. A plain name is looked up among the Python entry points that installed packages
    register in `group`.

    Raises
    ------
    InvalidPluginError : the target does not exist, or its module cannot be imported.
    """
    if isinstance(reference, PluginNameWithObject):
        return build_plugin_ref_from_object(reference.target, reference)
    if not is_plugin_reference(reference):
        return replace(_load_plugin_from_module(find_entry_points(group)[reference].value, folder), text=reference)
    path, _, name = reference.rpartition(":")
    if path == OBJECT_PREFIX:
        raise InvalidPluginError(
            f"{name} was passed as a Python object that has no source file, so fedsim cannot load it from the "
            "saved scenario; pass the same object again"
        )
    if not path or not name:
        path = path or name
        name = ""
    if _is_file_path(path):
        file = os.path.normpath(resolve_path(path, folder))
        return _load_plugin_from_file(reference, path, file, name)
    return _load_plugin_from_module(reference, folder)


def _load_plugin_from_file(reference: str, path: str, file: str, name: str) -> PluginRef:
    if not os.path.isfile(file):
        what = "is a folder" if os.path.isdir(file) else "does not exist"
        python_files = [n for n in _list_folder_contents(os.path.dirname(file)) if n.endswith(".py")]
        raise InvalidPluginError(f"{file} {what}{did_you_mean(os.path.basename(file), python_files)}")
    if not file.endswith(".py"):
        raise InvalidPluginError(f"{file} is not a Python file; write file.py:Name")
    if "." in os.path.basename(file).removesuffix(".py"):
        raise InvalidPluginError(
            f"{file}: Python cannot import a file with a dot in its name before .py; rename the file"
        )
    folder, dotted = _import_or_raise_plugin_error(partial(get_module_folder_for_file, file), file)
    module = _import_or_raise_plugin_error(partial(import_from_folder, folder, dotted), file)
    return _build_ref_to_user_file(reference, _get_plugin_from_module(module, name, file, path), folder, dotted, name)


def _build_ref_to_user_file(text: str, target: Any, folder: ModuleFolder, dotted: str, name: str) -> PluginRef:
    files = _list_source_files(folder, dotted, name)
    return PluginRef(text, target, files, folder.get_full_module_name(dotted), name, import_folder=folder)


def _load_plugin_from_module(reference: str, folder: str) -> PluginRef:
    dotted, _, name = reference.partition(":")
    if not all(part.isidentifier() for part in dotted.split(".")):
        raise InvalidPluginError(
            f"{reference!r} is not a plugin reference; write ./file.py:Name or package.module:Name"
        )
    top = dotted.partition(".")[0]
    if top not in sys.modules and not is_module_importable(top):
        for search_folder in (folder, os.getcwd()):
            if ModuleFolder(search_folder).has_module(top):
                local = get_module_folder(search_folder)
                module = _import_or_raise_plugin_error(partial(import_from_folder, local, dotted), reference)
                return _build_ref_to_user_file(
                    reference, _get_plugin_from_module(module, name, dotted, dotted), local, dotted, name
                )
    module = _import_or_raise_plugin_error(partial(_import_named_module, dotted), reference)
    home = _find_import_root(module)
    files = _list_source_files(home, dotted, name) if home is not None else _find_package_metadata(dotted, name)
    return PluginRef(
        reference, _get_plugin_from_module(module, name, dotted, dotted), files, dotted, name, import_folder=home
    )


def _import_named_module(dotted: str) -> ModuleType:
    """Import a module, and attribute what it registers to its files, unless it is an installed library."""
    top = dotted.partition(".")[0]
    if dotted in sys.modules or top in (PACKAGE, "fedsim") or is_installed_module(top):
        return importlib.import_module(dotted)
    before = set(sys.modules)
    with registrations.collecting() as registered:
        module = importlib.import_module(dotted)
    if registered:
        home = _find_import_root(module)
        sources = home.collect_source_code(dotted) if home else {}
        # Python's own loader does not say which of the new modules has registered.
        files = [source.path for name, source in sources.items() if source.path and name not in before]
        for file in (str(module.__file__), *files):
            registrations.assign(file, registered)
    return module


def _import_or_raise_plugin_error(importing: Callable[[], Any], what: str) -> Any:
    try:
        return importing()
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # a user's module may also call sys.exit
        raise InvalidPluginError(f"{what} cannot be imported: {format_error(error)}") from error


def _get_plugin_from_module(module: ModuleType, name: str, where: str, path: str = "") -> Any:
    defined = [
        n for n, v in vars(module).items() if not n.startswith("_") and getattr(v, "__module__", "") == module.__name__
    ]
    if not name:
        example = f"; for instance {path}:{defined[0]}" if defined else ""
        raise InvalidPluginError(f"{where}: add the name of a class or function after a colon{example}")
    target: Any = module
    for part in name.split("."):
        if not hasattr(target, part):
            hint = f"; it defines {', '.join(defined[:5])}" if defined else ""
            public = [n for n in dir(module) if not n.startswith("_")]  # includes names that a package re-exports
            raise InvalidPluginError(
                f"{where} has no {name!r}{did_you_mean(name, defined) or did_you_mean(name, public) or hint}"
            )
        target = getattr(target, part)
    return target


def _list_folder_contents(folder: str) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except OSError:
        return []


def _list_source_files(folder: ModuleFolder, dotted: str, name: str) -> dict[str, Path]:
    """Return the source files of a plugin's module and of its local imports, by their paths within the folder."""
    files = {}
    for inside, source in folder.collect_source_code(dotted).items():
        if not source.path:  # a folder without `__init__.py`
            continue
        role = Path(source.path).relative_to(folder.path).as_posix()
        files[f"{role}:{name}" if inside == dotted else role] = Path(source.path)
    return files


def _find_import_root(module: ModuleType) -> ModuleFolder | None:
    """Return the folder from which a user's module was imported, or None for an installed package or fedsim."""
    file = str(getattr(module, "__file__", None))
    if not file.endswith(".py") or is_stdlib_or_site_packages_file(file) or module.__name__.startswith("fedsim."):
        return None
    parts = module.__name__.split(".")
    up = len(parts) - (0 if os.path.basename(file) == "__init__.py" else 1)
    return ModuleFolder(str(Path(file).parents[up]))


def _find_package_metadata(dotted: str, name: str) -> dict[str, Path]:
    """Return the METADATA file of an installed package, which identifies its version."""
    top = dotted.partition(".")[0]
    # The cache key is sys.path, which determines what is installed.
    names = _map_packages_to_distributions(tuple(sys.path)).get(top, ()) if top != "fedsim" else ()
    files = {package: _locate_metadata(package, metadata.version(package), tuple(sys.path)) for package in names}
    return {f"{dotted}:{name} of {package}": file for package, file in files.items() if file is not None}


@lru_cache(maxsize=64)
def _locate_metadata(distribution: str, _version: str, _path: tuple[str, ...]) -> Path | None:
    # PyTorch lists over ten thousand files, and a study looks for each of its scenarios.
    files = metadata.distribution(distribution).files or ()
    about = next((f for f in files if f.name == "METADATA" and ".dist-info" in str(f.parent)), None)
    return None if about is None else Path(str(about.locate()))


@lru_cache(maxsize=4)
def _map_packages_to_distributions(_: tuple[str, ...]) -> Mapping[str, list[str]]:
    return metadata.packages_distributions()


def build_plugin_ref_from_object(target: Any, text: str | None = None, hashing: Hashing = "all") -> PluginRef:
    """Describe a class, function or object that the user passed from Python as a loaded plugin (`PluginRef`).

    The plugin is identified by its source file if it has one, and is otherwise kept as an in-memory object.

    Parameters
    ----------
    text : the plugin's name in the scenario, if it already has one.
    hashing : for a dataset object, which examples count toward the scenario hash: "all", "sample" or "none".
    """
    name = getattr(target, "__qualname__", type(target).__qualname__)
    module = sys.modules.get(getattr(target, "__module__", None) or "")
    is_definition = inspect.isclass(target) or inspect.isfunction(target)
    if (
        not is_definition
        or module is None
        or "<" in name
        or not _is_object_defined_in_module_file(module, name, target)
    ):
        reference = text or _build_dataset_hash_reference(target, hashing) or f"{OBJECT_PREFIX}:{name}"
        return PluginRef(
            PluginNameWithObject.from_object(reference, target),
            target,
            name=name,
            has_content_hash=reference.startswith((HASHED_PREFIX, SAMPLED_PREFIX)),
        )
    location = locate_user_module(module.__name__)
    if location is not None:
        folder, dotted = location
        reference = text or f"{folder.find_module_file(dotted)}:{name}"
        return _build_ref_to_user_file(
            PluginNameWithObject.from_object(reference, target), target, folder, dotted, name
        )
    home = _find_import_root(module)
    if module.__name__ == "__main__":
        file = os.path.abspath(str(module.__file__))
        where, dotted = find_import_root(file)
        files = _list_source_files(ModuleFolder(where), dotted, name)
        return PluginRef(PluginNameWithObject.from_object(text or f"{file}:{name}", target), target, files, name=name)
    dotted = module.__name__
    reference = f"{os.path.abspath(str(module.__file__))}:{name}" if home is not None else f"{dotted}:{name}"
    files = _list_source_files(home, dotted, name) if home is not None else _find_package_metadata(dotted, name)
    return PluginRef(
        PluginNameWithObject.from_object(text or reference, target), target, files, dotted, name, import_folder=home
    )


def _build_dataset_hash_reference(target: Any, hashing: Hashing) -> str:
    """Return the name that stands for an in-memory dataset in a scenario. The name contains a hash of its examples.

    Return an empty string if the object is not a dataset, or if hashing is turned off.
    """
    if hashing == "none":
        return ""
    prefix, digest = (
        (SAMPLED_PREFIX, hash_subset_of_examples(target))
        if hashing == "sample"
        else (HASHED_PREFIX, hash_examples(target))
    )
    return digest and prefix + digest


def _is_object_defined_in_module_file(module: ModuleType, name: str, target: Any) -> bool:
    file = str(getattr(module, "__file__", None))
    if not file.endswith(".py") or not os.path.isfile(file):
        return False
    resolved: Any = module
    for part in name.split("."):
        resolved = getattr(resolved, part, None)
    return resolved is target
