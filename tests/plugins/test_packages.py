"""Plugins in packages can import the modules beside them."""

from __future__ import annotations

import importlib
import pickle
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from fedsim.plugins.reference import PluginRef, build_plugin_ref_from_object, load_plugin_from_reference

NET = """
import json
import parts
from parts import width

def net():
    return width, parts.width, json.dumps(1)
"""
REGISTRY = """
import importlib
import pkgutil

FOUND = {m.name: importlib.import_module(f"{__name__}.{m.name}") for m in pkgutil.iter_modules(__path__)}

def widths():
    return {name: module.WIDTH for name, module in FOUND.items()}
"""


def write(folder: Path, files: Mapping[str, str]) -> Path:
    """Write files by their paths in a folder, and return it."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def evaluate_in_new_process(plugin_ref: PluginRef, expression: str, folder: Path) -> str:
    """Evaluate an expression of `thing` in another process, after deleting the plugin's folder."""
    sent = pickle.dumps(plugin_ref)
    shutil.rmtree(folder)
    script = f"import pickle, sys\nthing = pickle.load(sys.stdin.buffer)\nprint({expression})"
    done = subprocess.run(
        [sys.executable, "-c", script], input=sent, capture_output=True, cwd=folder.parent, check=True
    )
    return done.stdout.decode().strip()


@pytest.fixture
def proj(tmp_path: Path) -> Path:
    """Return a folder with a package, of which a file imports its neighbour as a script does."""
    files = {
        "parts.py": "width = 99",
        "proj/__init__.py": "",
        "proj/parts.py": "width = 8",
        "proj/json.py": "",  # not what `import json` means in a package
        "proj/net.py": NET,
    }
    return write(tmp_path, files)


def test_file_reference_imports_siblings_like_a_script(proj: Path) -> None:
    near = load_plugin_from_reference("./proj/net.py:net", str(proj), "")
    assert near.target() == (8, 8, "1")
    assert sorted(near.files) == ["proj/__init__.py", "proj/net.py:net", "proj/parts.py"]
    (proj / "parts.py").unlink()
    assert load_plugin_from_reference("./proj/net.py:net", str(proj), "").target is near.target


def test_module_reference_imports_from_beside_the_package(proj: Path) -> None:
    above = load_plugin_from_reference("proj.net:net", str(proj), "")
    assert above.target() == (99, 99, "1")
    assert sorted(above.files) == ["parts.py", "proj/__init__.py", "proj/net.py:net"]


@pytest.mark.slow
def test_neighbors_are_found_on_another_machine_too(proj: Path) -> None:
    assert (
        evaluate_in_new_process(load_plugin_from_reference("./proj/net.py:net", str(proj), ""), "thing.target()", proj)
        == "(8, 8, '1')"
    )


@pytest.fixture
def registry(tmp_path: Path) -> Path:
    """Return a folder with a package that looks for its own modules, as registries of models do."""
    files = {"reg/__init__.py": REGISTRY, "reg/small.py": "import sizes\nWIDTH = sizes.small", "sizes.py": "small = 4"}
    return write(tmp_path, files)


@pytest.mark.parametrize("reference", ["reg:widths", "./reg/__init__.py:widths"])
def test_a_package_finds_its_own_modules_by_its_path(registry: Path, reference: str) -> None:
    assert load_plugin_from_reference(reference, str(registry), "").target() == {"small": 4}


@pytest.mark.slow
def test_a_package_finds_its_own_modules_on_another_machine_too(registry: Path) -> None:
    assert (
        evaluate_in_new_process(load_plugin_from_reference("reg:widths", str(registry), ""), "thing.target()", registry)
        == "{'small': 4}"
    )


@pytest.mark.parametrize(
    "text",
    [
        "from . import nets\ndef f(kind): return import_module(f'{nets.__name__}.{kind}')",
        "def f(kind): return import_module('.nets.' + kind, __package__)",
        "def f(kind): return import_module('%s.nets.%s' % (__package__, kind))",
        "def f(kind): return __import__(f'nets.{kind}', globals(), None, ['WIDTH'], 1)",
    ],
)
def test_dynamically_imported_modules_are_part_of_the_plugin(tmp_path: Path, text: str) -> None:
    files = {"pkg/__init__.py": "", "pkg/make.py": f"from importlib import import_module\n{text}", "other.py": ""}
    write(tmp_path, {**files, "pkg/nets/small.py": "WIDTH = 4", "pkg/nets/more/large.py": "WIDTH = 9"})
    plugin_ref = load_plugin_from_reference("./pkg/make.py:f", str(tmp_path), "")
    assert plugin_ref.target("small").WIDTH == 4
    assert sorted(plugin_ref.files) == [
        "pkg/__init__.py",
        "pkg/make.py:f",
        "pkg/nets/more/large.py",
        "pkg/nets/small.py",
    ]


MAKE = """
import importlib.util as util
from importlib import import_module, metadata

def f(kind):
    assert util.find_spec("json") and metadata.version("numpy")
    return import_module(f"nets.{kind}").WIDTH, import_module("json").dumps(kind)
"""


@pytest.mark.slow
def test_import_module_finds_sibling_modules(tmp_path: Path) -> None:
    write(tmp_path, {"make.py": MAKE, "nets/small.py": "WIDTH = 4", "nets/large.py": "WIDTH = 9"})
    plugin_ref = load_plugin_from_reference("./make.py:f", str(tmp_path), "")
    assert plugin_ref.target("small") == (4, '"small"')
    assert "nets" not in sys.modules
    assert evaluate_in_new_process(plugin_ref, "thing.target('large')", tmp_path) == "(9, '\"large\"')"


@pytest.mark.slow
def test_an_imported_package_is_sent_whole(registry: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(
        registry,
        {"plain/__init__.py": "from plain import part\n\ndef f():\n    return part.x", "plain/part.py": "x = 3"},
    )
    monkeypatch.syspath_prepend(registry)
    plugin_ref = build_plugin_ref_from_object(importlib.import_module("plain").f)
    for name in ("plain", "plain.part"):
        sys.modules.pop(name)
    assert evaluate_in_new_process(plugin_ref, "thing.target()", registry) == "3"
