"""One table knows what each release did differently."""

import ast
import pickle
import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

from fedsim.core.behaviors import CHANGES, CURRENT, RELEASES, Behaviors
from fedsim.run_folder.formats.versions import RUN_FORMAT
from fedsim.scenario.numerical_fixes import CORRECTED_COUNTS, IS_AFFECTED

ROOT = Path(__file__).parents[2]
FORMAT = re.compile(r"first_format|RUN_FORMAT|OLDEST_FORMAT|began_before|of_format|of_release")


@cache
def read_sources():
    paths = (path for package in ("fedsim", "clients", "strategies") for path in (ROOT / package).rglob("*.py"))
    return {path: path.read_text() for path in paths if path != ROOT / "fedsim/core/behaviors.py"}


def is_literal(node):
    return isinstance(node, ast.Constant) and type(node.value) in (int, str)


def knows_a_format(node):
    """Whether the code compares a run's format, or names one by its number."""
    if isinstance(node, ast.Compare):
        is_by_value = not isinstance(node.ops[0], ast.Is | ast.IsNot | ast.In | ast.NotIn)
        has_list = isinstance(node.comparators[0], ast.Tuple | ast.Set | ast.List)
        return (is_by_value or has_list) and bool(FORMAT.search(ast.unparse(node)))
    if isinstance(node, ast.Call):
        return any(map(is_literal, node.args)) and bool(FORMAT.search(ast.unparse(node.func)))
    return isinstance(node, ast.keyword) and node.arg == "first_format" and is_literal(node.value)


def find_known_formats(source):
    return [ast.unparse(node) for node in ast.walk(ast.parse(source)) if knows_a_format(node)]


def test_only_the_table_compares_formats():
    found = {path: find_known_formats(text) for path, text in read_sources().items() if FORMAT.search(text)}
    assert found
    assert {path: lines for path, lines in found.items() if lines} == {}


@pytest.mark.parametrize(
    "source",
    [
        "run.metadata.first_format < 6",
        "3 == get_first_format()",
        "first_format in (1, 2)",
        "number < RUN_FORMAT.version",
        "experiment.began_before_format(5)",
        "loading_saved_scenario(first_format=3)",
        "Behaviors.of_release('0.6')",
    ],
)
def test_a_comparison_of_formats_is_found(source):
    assert find_known_formats(source)


def test_every_row_is_used():
    attributes = set(re.findall(r"\.(\w+)", "".join(read_sources().values())))
    unused = [name for name, change in CHANGES.items() if name not in (attributes if change.is_kept else IS_AFFECTED)]
    assert unused == []
    assert CORRECTED_COUNTS.keys() <= IS_AFFECTED.keys() <= CHANGES.keys()


def test_the_last_release_is_the_current_one():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert max(RELEASES.items()) == (RUN_FORMAT.version, version.rpartition(".")[0])
    assert Behaviors.of_format(RUN_FORMAT.version) == CURRENT


def test_the_rules_in_a_pickled_scenario_of_release_0_7_load():
    stored = b"\x80\x02cfedsim.core.numeric_rules\nNumericRules\n)\x81}X\x06\x00\x00\x00native\x89sb."
    assert pickle.loads(stored) == Behaviors(native=False)
