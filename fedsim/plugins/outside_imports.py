"""Find the user's code that a plugin imports from outside its folder, as through `sys.path` or `pip install -e`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from fedsim.plugins.import_scanning import find_imports
from fedsim.plugins.loader import ModuleFolder
from fedsim.plugins.source_files import is_library_file


def find_outside_imports(files: Iterable[Path]) -> dict[str, str]:
    """Return the files of the user's modules that these files import, directly or not, by the module's name."""
    own = {str(file) for file in files if file.suffix == ".py"}
    waiting: list[str] = []
    for file in own:
        # A plugin that was sent to a cluster may have no file there.
        with suppress(OSError):
            waiting += find_imports(Path(file).read_bytes(), "")
    found: dict[str, str] = {}
    seen = set()
    while waiting:
        dotted = waiting.pop().rstrip("*").rstrip(".")
        if dotted in seen or not dotted or dotted.startswith("."):
            continue
        seen.add(dotted)
        for root in _list_users_roots(dotted.partition(".")[0]):
            for name, source in ModuleFolder(root).collect_source_code(dotted).items():
                if source.path and source.path not in own and name not in found:
                    found[name] = source.path
                    waiting += find_imports(source.text, "")
    return dict(sorted(found.items()))


def _list_users_roots(top: str) -> Iterator[str]:
    """Yield the folders from which Python imports a top-level module, unless it is a library. Nothing is executed."""
    if top in sys.stdlib_module_names or top == "fedsim":
        return
    try:
        spec = find_spec(top)
    except (ImportError, ValueError):
        return
    if spec is None:
        return
    # Some packages give their location as a Path.
    for place in map(str, spec.submodule_search_locations or filter(None, [spec.origin])):
        file = place if place.endswith(".py") else f"{place}/__init__.py"
        if not is_library_file(file):
            yield str(Path(place).parent)
