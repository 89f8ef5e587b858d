"""Collection skips only the files without a selected test."""

import pytest

from tests.collecting import may_have_tests

SLOW = "pytestmark = [\n    pytest.mark.slow,\n]\n"


@pytest.mark.parametrize(
    ("name", "source", "in_quick", "in_all"),
    [
        ("test_a.py", "@pytest.mark.slow", True, True),
        ("test_a.py", "pytestmark = pytest.mark.simulated", True, True),
        ("test_a.py", SLOW, False, True),
        ("test_a.py", SLOW + "@pytest.mark.quick", True, True),
        ("module.py", "x = 1", False, False),
        ("module.py", ">>> 1", True, True),
    ],
)
def test_a_file_is_collected_if_it_may_have_a_test(name, source, in_quick, in_all):
    assert [may_have_tests(name, source, only_quick=quick) for quick in (True, False)] == [in_quick, in_all]
