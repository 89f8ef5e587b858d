"""The architecture page lists the calls of a round in the order in which they happen."""

import re
import sys
from pathlib import Path

import fedsim
from tests.docs.test_pages import ROOT


def test_page_follows_a_round(tmp_path):
    page = (ROOT / "docs/explanation/architecture.md").read_text()
    rows = re.findall(r"^\| \d+ \| `(\S+\.py)` \| (.*?) \|", page, re.MULTILINE)
    assert len(rows) > 10
    calls = []

    def watch(frame, event, _):
        if event == "call":
            calls.append(frame.f_code)

    def start_watching(round, metrics):
        sys.setprofile(watch if round == 0 else None)

    try:
        scenario = ROOT / "scenarios/quickstart.yaml"
        fedsim.run(scenario, out=tmp_path / "run", rounds=1, engine__kind="serial", callbacks=start_watching)
    finally:
        sys.setprofile(None)
    remaining = iter(calls)
    for file, functions in rows:
        for name in re.findall(r"`(\w+)`", functions):
            assert any(code.co_name == name and Path(code.co_filename).match(file) for code in remaining), (file, name)
