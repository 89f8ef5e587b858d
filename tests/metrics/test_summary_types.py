"""mypy knows the keys of a run's summary."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from fedsim.metrics import summary_types

PLUGIN = Path(__file__).parents[1] / "mypy_plugin.py"
EVENTS = "from typing import Any, Mapping\nclass RunEnded:\n    summary: Mapping[str, Any]\n"
READER = """
from fedsim.metrics.events import RunEnded

summary = RunEnded().summary
rounds: int = summary.get("rounds", 0) + summary["seed"]
print(summary["raunds"], summary.get("gaveup"), summary.get("sed", 0))
"""


@pytest.mark.slow
def test_a_misspelled_key_fails_in_the_source_but_not_in_a_users_program(tmp_path):
    # A small stand-in for the package, because checking all of it takes a minute.
    package = tmp_path / "fedsim" / "metrics"
    package.mkdir(parents=True)
    (package.parent / "__init__.py").touch()
    (package / "__init__.py").touch()
    (package / "summary_types.py").write_text(Path(summary_types.__file__).read_text())
    (package / "events.py").write_text(EVENTS)
    (package / "reader.py").write_text(READER)
    (tmp_path / "user.py").write_text(READER)
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = True\nplugins = {PLUGIN}\n")
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "."], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    errors = re.findall(r'(\w+)\.py:\d+: error: .*"(\w+)"', done.stdout)
    assert sorted(errors) == [("reader", key) for key in ("gaveup", "raunds", "sed")], done
