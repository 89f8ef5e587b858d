"""summary.json is written atomically, and its peak memory includes child processes."""

import json
import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

from fedsim.core import DiskError
from fedsim.metrics.peak_rss import list_process_tree, peak_rss_bytes
from fedsim.run_folder.formats.summary import REQUIRED_KEYS, read_summary, write_summary
from fedsim.system.process_resources import read_peak_memory

SUMMARY = {
    **dict.fromkeys(REQUIRED_KEYS, 0),
    "status": "completed",
    "final": {"test_loss": math.nan, "test_accuracy": 0.1},
}


def test_a_summary_is_strict_json(tmp_path: Path) -> None:
    write_summary(tmp_path / "summary.json", SUMMARY)

    def refuse(word: str) -> None:
        raise AssertionError(f"{word} is not JSON")

    content = json.loads((tmp_path / "summary.json").read_text(), parse_constant=refuse)
    assert content["final"] == {"test_loss": "nan", "test_accuracy": 0.1}
    assert read_summary(tmp_path) == content


def test_a_folder_without_a_summary_has_an_empty_one(tmp_path: Path) -> None:
    assert read_summary(tmp_path) == {}


@pytest.mark.parametrize("key", sorted(REQUIRED_KEYS))
def test_missing_required_key_is_rejected(tmp_path: Path, key: str) -> None:
    with pytest.raises(AssertionError, match=key):
        write_summary(tmp_path / "summary.json", {k: v for k, v in SUMMARY.items() if k != key})


def test_unknown_status_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"^fine "):
        write_summary(tmp_path / "summary.json", SUMMARY | {"status": "fine"})


def test_failed_write_names_the_file(tmp_path: Path) -> None:
    with pytest.raises(DiskError, match=r"nowhere/summary.json: .*No such file"):
        write_summary(tmp_path / "nowhere" / "summary.json", SUMMARY)


@pytest.mark.needs("linux")
def test_peak_memory_includes_freed_memory_and_children(monkeypatch: pytest.MonkeyPatch) -> None:
    program = "x = bytearray(80_000_000); del x; print(flush=True); input()"
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert child.pid in list_process_tree(child.pid)
        assert peak_rss_bytes(child.pid) > 80_000_000
        # each is read once: the kernel's count of a living process may also fall, and other tests leave children
        peaks = {process: read_peak_memory(process) for process in (os.getpid(), child.pid)}
        monkeypatch.setattr("fedsim.metrics.peak_rss.read_peak_memory", lambda process: peaks.get(process, 0))
        assert peak_rss_bytes() == sum(peaks.values())


def test_a_process_that_is_gone_has_no_memory() -> None:
    assert peak_rss_bytes(2**22 + 1) == 0
