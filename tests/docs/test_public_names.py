"""A name is public if the README, the manual or the examples show it. Each `__all__` lists exactly those."""

import re
from importlib import import_module
from pathlib import Path
from types import ModuleType

from tests.docs.shown_names import find, list_shown_names

ROOT = Path(__file__).parents[2]


def list_modules_with_all():
    for folder in ("fedsim", "clients", "strategies"):
        for path in (ROOT / folder).rglob("*.py"):
            if re.search(r"^__all__", path.read_text(), re.MULTILINE):
                name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
                yield name if folder == "fedsim" else f"fedsim.{name}"


def test_each_all_lists_the_names_that_are_shown():
    modules = set(list_modules_with_all())
    assert {"fedsim", "fedsim.core", "fedsim.strategies.robust"} <= modules
    exported = {(module, name) for module in modules for name in import_module(module).__all__}
    shown = {pair for pair in list_shown_names(ROOT) if not isinstance(find(*pair), ModuleType | None)}
    assert exported == {(module, name) for module, name in shown if module in modules}
