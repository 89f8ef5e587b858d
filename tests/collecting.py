"""A pytest plugin that skips the files in which no test would be selected. Each worker would import them in vain."""

import re
from pathlib import Path

import pytest

_SLOW_MODULE = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(ray|faults|browser|slow|cluster|full)\b", re.MULTILINE)


def may_have_tests(name: str, source: str, *, only_quick: bool) -> bool:
    """Whether a Python file may have a test, or one that a plain `./check` runs."""
    if ">>>" in source or name == "__init__.py":
        return True
    if not (name.startswith("test_") or name.endswith("_test.py")):
        return False
    return not only_quick or "mark.quick" in source or not _SLOW_MODULE.search(source)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--skip-slow-files", action="store_true", help="do not import the files whose tests are all slow")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if collection_path.suffix != ".py" or not collection_path.is_file():
        return None
    source, only_quick = collection_path.read_text(encoding="utf-8"), config.getoption("skip_slow_files")
    return None if may_have_tests(collection_path.name, source, only_quick=only_quick) else True
