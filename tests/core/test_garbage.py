"""Skipping the final garbage collections does not lose unflushed files."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ENDING = """
import gc, sys
from fedsim.system.garbage_collection import skip_final_collection

class Logging:
    def __init__(self):
        self.file, self.me = open(sys.argv[1], "w"), self

    def __del__(self):
        self.file.write("the last line")
        self.file.close()

before, kept = gc.get_freeze_count(), Logging() if sys.argv[1:] else None
skip_final_collection()
print(gc.get_freeze_count() > before)
"""


def spared(*words: Path) -> bool:
    return subprocess.check_output([sys.executable, "-c", ENDING, *words], text=True) == "True\n"


def test_a_process_without_open_files_is_spared_them() -> None:
    assert spared()


def test_a_file_that_only_the_collector_closes_is_written(tmp_path: Path) -> None:
    assert not spared(tmp_path / "log")
    assert (tmp_path / "log").read_text() == "the last line"
