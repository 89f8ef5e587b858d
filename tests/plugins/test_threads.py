"""Runs in several threads share the plugin loader. These tests force the switches that are rare in practice."""

import gc
import inspect
import time
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction

import pytest

from fedsim.plugins import loader
from fedsim.plugins.import_scanning import find_imports
from fedsim.plugins.reference import PluginRef, find_definition_file_and_line


@pytest.fixture
def edited_folder(tmp_path):
    for name in ("first", "second"):
        (tmp_path / f"{name}.py").write_text("")
    folder = loader.get_module_folder(str(tmp_path))
    loader.import_from_folder(folder, "first")
    (tmp_path / "first.py").write_text("edited = True")
    return folder


def before_each_read(monkeypatch, action):
    is_unchanged = loader._is_source_file_unchanged

    def interrupted(source):
        action()
        return is_unchanged(source)

    monkeypatch.setattr(loader, "_is_source_file_unchanged", interrupted)


def test_a_file_may_be_imported_during_the_search_for_edits(edited_folder, tmp_path, monkeypatch):
    before_each_read(monkeypatch, lambda: loader.import_from_folder(edited_folder, "second"))
    assert edited_folder.list_changed_files() == [str(tmp_path / "first.py")]


def test_two_threads_that_notice_an_edit_get_the_same_modules(edited_folder, monkeypatch):
    before_each_read(monkeypatch, lambda: time.sleep(0.05))
    with ThreadPoolExecutor(2) as pool:
        one, other = pool.map(loader.get_module_folder, [edited_folder.path] * 2)
    assert one is other
    assert loader.import_from_folder(one, "first").edited


def test_threads_may_parse_sources_while_garbage_is_collected():
    def let_others_run(phase, info):
        time.sleep(0.001)

    location = find_definition_file_and_line(Fraction)
    thresholds = gc.get_threshold()
    gc.set_threshold(700, 10**6)
    gc.callbacks.append(let_others_run)
    try:
        with ThreadPoolExecutor(4) as pool:
            imports = pool.map(find_imports, [b"import os\n" + b"x = [[1]]\n" * 2000] * 2, ["one", "other"])
            locations = pool.map(find_definition_file_and_line, [Fraction] * 4)
            assert list(imports) == [("os",)] * 2
            assert list(locations) == [location] * 4
    finally:
        gc.callbacks.remove(let_others_run)
        gc.set_threshold(*thresholds)


def test_a_plugin_is_located_only_once(monkeypatch):
    plugin = PluginRef("fractions:Fraction", Fraction)
    location = plugin.location
    monkeypatch.setattr(inspect, "getsourcelines", lambda owner: pytest.fail("the source was parsed again"))
    assert plugin.location == location
