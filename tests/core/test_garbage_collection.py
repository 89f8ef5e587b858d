"""Skipping the final garbage collections does not lose unflushed files."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ENDING = """
import gc, sys
from fedsim.system.garbage_collection import skip_garbage_collection_at_exit

class Logging:
    def __init__(self):
        self.file, self.me = open(sys.argv[1], "w"), self

    def __del__(self):
        self.file.write("the last line")
        self.file.close()

before, kept = gc.get_freeze_count(), Logging() if sys.argv[1:] else None
skip_garbage_collection_at_exit()
print(gc.get_freeze_count() > before)
"""


def skips_collection(*arguments: Path) -> bool:
    return subprocess.check_output([sys.executable, "-c", ENDING, *arguments], text=True) == "True\n"


def test_final_collection_is_skipped_without_open_files() -> None:
    assert skips_collection()


def test_file_closed_by_the_garbage_collector_is_flushed(tmp_path: Path) -> None:
    assert not skips_collection(tmp_path / "log")
    assert (tmp_path / "log").read_text() == "the last line"
