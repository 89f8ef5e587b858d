"""Import a user's files under a private package name, so that names never collide and `sys.path` stays unchanged.

The file `net.py` in a folder becomes the module `fedsim_code.<folder>.net`. Its imports are looked up in its own folder
first, as for a script, and then in the usual places. Its functions can be pickled by reference, because another machine
that receives the same sources gives them the same names.
"""

from __future__ import annotations

import builtins
import importlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from hashlib import sha256
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_loader
from threading import Lock
from types import CodeType, ModuleType
from typing import Any

from fedsim.plugins import registrations
from fedsim.plugins.import_scanning import find_imports
from fedsim.plugins.randomness import rejecting_unseeded_generators
from fedsim.plugins.source_files import is_stdlib_or_site_packages_file

PACKAGE = "fedsim_code"
"""The package under which all of a user's files are imported."""


@dataclass(frozen=True)
class ModuleSource:
    """The source code of one module of user code, in a form that can be sent to another machine.

    Attributes
    ----------
    path, text : the file and its contents.
    package : if the module is a package, its folder (empty if it has none). None if the module is not a package.
    script_package : a package in which this module's absolute imports are also looked up. Empty if there is none.
    """

    path: str
    text: bytes
    package: str | None = None
    script_package: str = ""


Sources = Mapping[str, ModuleSource]
"""Sources by the full names of their modules."""


class _UserModuleLoader:
    """An import loader for user code, which resolves the module's imports in its own folder first."""

    def __init__(self, name: str, source: ModuleSource) -> None:
        self._name = name
        self._source = source

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, which tells Python's import system to create the module object in the default way."""

    def exec_module(self, module: ModuleType) -> None:
        """Execute the user's source code in a newly created module."""
        module.__file__ = self._source.path or None
        root = ".".join(self._name.split(".")[:2])
        if self._name.startswith(f"{PACKAGE}.") and self._name != root:
            # Separate builtins, so that only these modules get the changed import order.
            module.__dict__["__builtins__"] = {
                **vars(builtins),
                "__import__": _make_plugin_import_function(root, self._source.script_package),
            }
        with registrations.collecting() as registered:
            exec(self.get_code(self._name), module.__dict__)
        registrations.assign(self._source.path, registered)

    def get_code(self, name: str) -> CodeType:
        """Compile the source code of a plugin module, and return the code object for Python's import system."""
        # dont_inherit: this file's `from __future__` must not apply to user code.
        return compile(self._source.text, self._source.path or f"<{name}>", "exec", dont_inherit=True)

    def get_source(self, name: str) -> str:
        """Return the module's source text, so that tracebacks work on machines that do not have the file."""
        return self._source.text.decode("utf-8", "replace")

    def is_package(self, name: str) -> bool:
        """Return whether the plugin module that is being imported is a package, and so can have submodules."""
        return self._source.package is not None


class _UserModuleFinder:
    """An import finder for plugin code, from local folders or from source code sent by another machine.

    Modules from local folders are imported under the private package name `fedsim_code`.
    """

    def __init__(self) -> None:
        self.received: dict[str, ModuleSource] = {}
        self.roots: dict[str, ModuleFolder] = {}

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        """Return the import spec (`ModuleSpec`) of a plugin's module, or None for any other module."""
        source = self._find_module_source(name)
        if source is None:
            return None
        loader: Any = _UserModuleLoader(name, source)
        spec = spec_from_loader(name, loader, origin=source.path or None, is_package=source.package is not None)
        if spec is not None and source.package:
            spec.submodule_search_locations = [source.package]  # becomes the package's `__path__`
        return spec

    def _find_module_source(self, name: str) -> ModuleSource | None:
        if name in self.received:
            return self.received[name]
        package, _, rest = name.partition(".")
        if package != PACKAGE:
            return None
        root, _, inside = rest.partition(".")
        if not inside:
            return ModuleSource("", b"", package="")
        return self.roots[root].read_module(inside) if root in self.roots else None


_finder = _UserModuleFinder()


class _TransferredPackageFinder:
    """An import finder that lets `pkgutil.iter_modules` list a plugin package on a remote worker.

    The worker has received the package's source code, but does not have its folder.
    """

    def __init__(self, path: str) -> None:
        self._packages = [name for name, source in _finder.received.copy().items() if source.package == path]
        if not path or not self._packages or os.path.isdir(path):
            raise ImportError(path)

    def iter_modules(self, prefix: str = "") -> list[tuple[str, bool]]:
        """Return (name, is_package) for each module of a plugin package whose source was sent to this worker."""
        inside = {
            n.rpartition(".")[2]: s
            for n, s in _finder.received.copy().items()
            if n.rpartition(".")[0] in self._packages
        }
        return [(f"{prefix}{name}", source.package is not None) for name, source in sorted(inside.items())]

    def find_spec(self, name: str, target: object = None) -> None:
        """Return None, which tells Python to try the next import finder. This finder only lists a plugin's modules.

        The modules are imported by another finder, `_UserModuleFinder`.
        """


def _make_plugin_import_function(root: str, beside: str) -> Any:
    """Return a replacement for `__import__` in plugin code, which searches the plugin's own folder first."""

    def import_locally(
        name: str,
        globals: Mapping[str, Any] | None = None,
        locals: Mapping[str, Any] | None = None,
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        top_name, dot, rest = name.partition(".")
        local_name = _resolve_user_module_name(root, beside, top_name) if level == 0 else None
        if local_name is not None:
            module = builtins.__import__(f"{local_name}{dot}{rest}", globals, locals, fromlist or ("__name__",), 0)
            return module if fromlist else sys.modules[local_name]  # `import a.b` binds a
        with nullcontext() if level else registrations.suspended():
            module = builtins.__import__(name, globals, locals, fromlist or (), level)
        return _PluginImportlib(root, beside) if module is importlib else module

    return import_locally


class _PluginImportlib(ModuleType):
    """A replacement for `importlib` in plugin code, whose `import_module` searches the plugin's folder first."""

    def __init__(self, root: str, beside: str) -> None:
        super().__init__(importlib.__name__, importlib.__doc__)
        self._where = root, beside

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib, name)

    def import_module(self, name: str, package: str | None = None) -> ModuleType:
        """Import a module for plugin code, searching the plugin's own folder before `sys.path`."""
        top_name, dot, rest = name.partition(".")
        local_name = (
            _resolve_user_module_name(*self._where, top_name) if top_name else None
        )  # a relative name begins with its dot
        if local_name is not None:
            return importlib.import_module(f"{local_name}{dot}{rest}", package)
        with registrations.suspended() if top_name else nullcontext():
            return importlib.import_module(name, package)


def _resolve_user_module_name(root: str, beside: str, top_name: str) -> str | None:
    """Return the full name of the user's module that `import <top_name>` refers to, or None if there is none."""
    folder = _finder.roots.get(root.rpartition(".")[2])
    if folder is not None:
        dotted = folder.resolve_top_level_import(top_name)
        return dotted and folder.get_full_module_name(dotted)
    sibling = [f"{root}.{beside}.{top_name}"] if beside and not is_installed_module(top_name) else []
    return next((name for name in (*sibling, f"{root}.{top_name}") if name in _finder.received), None)


class ModuleFolder:
    """A folder from which the modules of user code are imported.

    Attributes
    ----------
    path : the folder.
    prefix : a private package name that is put before each module's name to avoid clashes. Empty for ordinary imports.
    script_package : a subpackage in which absolute imports, such as `import utils`, are also looked up. It plays the
        role that a script's own folder plays in Python. Empty if there is none.
    """

    def __init__(self, path: str, prefix: str = "", beside: str = "") -> None:
        self.path = path
        self.prefix = prefix
        self.script_package = beside
        self.loaded: dict[str, ModuleSource] = {}

    def get_full_module_name(self, dotted: str) -> str:
        """Return the name under which a user's module is registered in `sys.modules`.

        The name may start with a prefix that keeps modules from different plugin folders apart.
        """
        return f"{self.prefix}.{dotted}" if self.prefix else dotted

    def has_module(self, top_name: str) -> bool:
        """Return whether a plugin folder contains a top-level Python module of the given name.

        A subfolder without `__init__.py` does not count if an installed package has the same name.
        """
        if top_name == "fedsim":  # a user's folder with this name must not hide fedsim itself
            return False
        return self._contains_module(top_name, top_name)

    def _contains_module(self, dotted: str, top_name: str) -> bool:
        base = os.path.join(self.path, *dotted.split("."))
        if os.path.isfile(f"{base}.py") or os.path.isfile(os.path.join(base, "__init__.py")):
            return True
        return (
            os.path.isdir(base)
            and any(n.endswith(".py") for n in os.listdir(base))
            and not is_module_importable(top_name)
        )

    def resolve_top_level_import(self, top_name: str) -> str | None:
        """Return the dotted name of the user's module that `import <top_name>` refers to in this plugin folder.

        Return None if the folder has no such module.
        """
        sibling = f"{self.script_package}.{top_name}"
        if (
            self.script_package
            and top_name != "fedsim"
            and self._contains_module(sibling, top_name)
            and not is_installed_module(top_name)
        ):
            return sibling
        return top_name if self.has_module(top_name) else None

    def find_module_file(self, dotted: str) -> str | None:
        """Return the file that defines a module, such as a/b.py or a/b/__init__.py for `a.b`, or None.

        A folder without `__init__.py` has no such file.
        """
        base = os.path.join(self.path, *dotted.split("."))
        return next((f for f in (os.path.join(base, "__init__.py"), f"{base}.py") if os.path.isfile(f)), None)

    def read_module(self, dotted: str) -> ModuleSource | None:
        """Return the source code of a module in a plugin folder, or None if there is no such module.

        The source is also recorded, so that later edits to the file can be detected.
        """
        source = self._read_source(dotted)
        if source is not None and source.path:
            self.loaded[dotted] = source
        return source

    def _read_source(self, dotted: str) -> ModuleSource | None:
        file = self.find_module_file(dotted)
        base = os.path.join(self.path, *dotted.split("."))
        if file is None:
            return ModuleSource("", b"", base) if os.path.isdir(base) else None
        with open(file, "rb") as stream:
            return ModuleSource(file, stream.read(), None if file == f"{base}.py" else base, self.script_package)

    def has_changed_files(self) -> bool:
        """Return whether any source file in this plugin folder has been edited since it was imported."""
        return bool(self.list_changed_files())

    def list_changed_files(self) -> list[str]:
        """Return the source files in this plugin folder that have been edited since they were imported."""
        sources = self.loaded.copy()  # Another thread may import a file meanwhile.
        return [source.path for source in sources.values() if not _is_source_file_unchanged(source)]

    def collect_source_code(self, dotted: str) -> dict[str, ModuleSource]:
        """Return the source code of a plugin module and of the modules that it imports from its own folder.

        The result is a dict by module name. Imports are found by parsing, also inside functions. Nothing is executed.
        """
        sources: dict[str, ModuleSource] = {}
        waiting = [*_list_module_and_parents(dotted)]
        while waiting:
            name = waiting.pop()
            if name not in sources and (source := self._read_source(name)) is not None:
                sources[name] = source
                waiting += [
                    part for used in self._find_local_imports(source, name) for part in _list_module_and_parents(used)
                ]
        return dict(sorted(sources.items()))

    def _find_local_imports(self, source: ModuleSource, dotted: str) -> list[str]:
        """Return the dotted names of the modules that a plugin module imports from its own folder."""
        modules = []
        for name in find_imports(source.text, dotted.rpartition(".")[0] if source.package is None else dotted):
            top_name, dot, rest = name.partition(".")
            # A relative name starts with a dot. A pattern such as `net_*` has no complete first part.
            local_name = self.resolve_top_level_import(top_name) if top_name and "*" not in top_name else top_name
            used = "" if local_name is None else f"{local_name}{dot}{rest}".lstrip(".")
            if used.endswith("*"):
                modules += self._list_modules_with_prefix(used[:-1])
            elif used:
                modules.append(used)
        return modules

    def _list_modules_with_prefix(self, start: str) -> list[str]:
        """Return the modules in this plugin folder whose names begin with a prefix, including their submodules."""
        package, dot, begins = start.rpartition(".")
        base = os.path.join(self.path, *package.split("."))
        entries = os.listdir(base) if os.path.isdir(base) else []
        names = {n.removesuffix(".py") for n in entries if n.startswith(begins) and n != "__init__.py"}
        modules = [f"{package}{dot}{name}" for name in sorted(names) if name.isidentifier()]
        return [
            name
            for module in modules
            for name in ([module] if self.find_module_file(module) else [])
            + self._list_modules_with_prefix(f"{module}.")
        ]

    def needs_script_style_imports(self, dotted: str) -> bool:
        """Return whether a user's module inside a package needs its own folder to be searched for imports.

        This is needed if the module imports a neighboring file as a script would, with `import sibling`. It is also
        needed if one of the imported modules does so.
        """
        sources = self.collect_source_code(dotted)
        bare = {name.partition(".")[0] for source in sources.values() for name in find_imports(source.text, "")}
        return any(self.resolve_top_level_import(top_name) not in (top_name, None) for top_name in bare if top_name)


def is_module_importable(top_name: str) -> bool:
    """Return whether Python's ordinary import can find a top-level module of this name."""
    try:
        return find_spec(top_name) is not None
    except (ImportError, ValueError):
        return False


def is_installed_module(top_name: str) -> bool:
    """Return whether a module name belongs to the standard library or to an installed package."""
    if top_name in sys.stdlib_module_names:
        return True
    try:
        spec = find_spec(top_name)
    except (ImportError, ValueError):
        return False
    paths = [spec.origin, *(spec.submodule_search_locations or ())] if spec is not None else []
    return any(is_stdlib_or_site_packages_file(str(path)) for path in paths if path)


def _is_source_file_unchanged(source: ModuleSource) -> bool:
    try:
        with open(source.path, "rb") as stream:
            return stream.read() == source.text
    except OSError:
        return False


def _list_module_and_parents(dotted: str) -> list[str]:
    """Return the names of a module and of its parent packages, all of which run when the module is imported."""
    parts = dotted.split(".")
    return [".".join(parts[: k + 1]) for k in range(len(parts))]


def find_import_root(file: str) -> tuple[str, str]:
    """Return the folder from which a Python file must be imported, and the file's dotted module name.

    For a file in a package, that folder is the one above the top-level package.
    """
    folder, name = os.path.split(file)
    parts = [name.removesuffix(".py")]
    if parts == ["__init__"]:
        folder, name = os.path.split(folder)
        parts = [name]
    while os.path.isfile(os.path.join(folder, "__init__.py")) and os.path.dirname(folder) != folder:
        folder, name = os.path.split(folder)
        parts.insert(0, name)
    return folder, ".".join(parts)


_generations: dict[str, int] = {}
_current: dict[str, ModuleFolder] = {}
_current_lock = Lock()


def get_module_folder(path: str, beside: str = "") -> ModuleFolder:
    """Return the cached `ModuleFolder` that imports user code from a folder.

    A new one is created on first use, and whenever an imported file has changed.
    """
    path = os.path.abspath(path)
    key = f"{path}:{beside}" if beside else path
    with _current_lock:
        folder = _current.get(key)
        if folder is None or folder.has_changed_files():
            _install_import_hooks()
            # Use a new package name, because objects from the old modules may still exist.
            number = _generations[key] = _generations.get(key, 0) + 1
            stem = re.sub(r"\W", "_", os.path.basename(path)) or "root"
            root = f"{stem}_{sha256(key.encode()).hexdigest()[:8]}" + (f"_{number}" if number > 1 else "")
            folder = _current[key] = _finder.roots[root] = ModuleFolder(path, f"{PACKAGE}.{root}", beside)
    return folder


def get_module_folder_for_file(file: str) -> tuple[ModuleFolder, str]:
    """Return the object that imports a user's plugin file, and the file's dotted module name."""
    where, dotted = find_import_root(file)
    beside = os.path.relpath(os.path.dirname(file), where).replace(os.sep, ".").strip(".")
    # A file in a package can import its neighbor as a module does (`from . import utils`) or as a script does
    # (`import utils`). The second style needs its own importer, because `utils` can be a different file in each folder.
    as_script = beside and ModuleFolder(where, beside=beside).needs_script_style_imports(dotted)
    return get_module_folder(where, beside if as_script else ""), dotted


def import_from_folder(folder: ModuleFolder, dotted: str) -> ModuleType:
    """Import a plugin module from a user's folder.

    The import fails if the module creates a random generator without a seed, which would make runs irreproducible.
    """
    with rejecting_unseeded_generators():
        return importlib.import_module(folder.get_full_module_name(dotted))


def register_transferred_source_code(sources: Sources) -> None:
    """Make plugin source code that was received from another process importable in this process.

    Nothing changes if the plugin's module is already importable.
    """
    _install_import_hooks()
    tops = {name.partition(".")[0] for name in sources}
    missing = {top for top in tops if top == PACKAGE or top in _finder.received or not is_module_importable(top)}
    for name, source in sources.items():
        if name in _finder.received or locate_user_module(name) is not None or name.partition(".")[0] not in missing:
            continue
        _finder.received |= {
            parent: ModuleSource("", b"", package="")
            for parent in _list_module_and_parents(name)[:-1]
            if parent not in sources
        }
        _finder.received[name] = source


def _install_import_hooks() -> None:
    if _finder not in sys.meta_path:
        # First, or Python's own finders would load submodules from `__path__` with the ordinary import order.
        sys.meta_path.insert(0, _finder)
        sys.path_hooks.append(_TransferredPackageFinder)


def locate_user_module(module: str) -> tuple[ModuleFolder, str] | None:
    """Return the folder and the dotted name of a module that was imported from a user's files, else None."""
    package, _, rest = module.partition(".")
    root, _, dotted = rest.partition(".")
    folder = _finder.roots.get(root) if package == PACKAGE else None
    return None if folder is None or not dotted else (folder, dotted)
