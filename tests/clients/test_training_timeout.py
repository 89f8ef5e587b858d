"""A timeout interrupts training, but not an import."""

import sys
import time
from importlib import import_module

import pytest

from fedsim.clients.training_timeout import ClientTimeoutError, enforce_deadline


def test_a_timeout_waits_for_the_end_of_an_import(tmp_path, monkeypatch):
    (tmp_path / "slow_to_import.py").write_text("import time\ntime.sleep(0.2)\nis_complete = True\n")
    monkeypatch.syspath_prepend(tmp_path)

    def train():
        import_module("slow_to_import")
        time.sleep(60)

    with pytest.raises(ClientTimeoutError), enforce_deadline(0.05):
        train()
    assert sys.modules.pop("slow_to_import").is_complete
