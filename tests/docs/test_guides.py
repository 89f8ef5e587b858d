"""The guides for newcomers: what they say that a command answers, it answers."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from fedsim.cli import main
from tests.docs.test_pages import ROOT, blocks

TROUBLE = (ROOT / "docs" / "how-to/troubleshooting.md").read_text()
ENDS = [
    pytest.param(int(code), text, id=code)
    for code, section in re.findall(r"^## (\d+):(.*?)(?=^## |\Z)", TROUBLE, re.MULTILINE | re.DOTALL)
    for text in re.findall(r"^```console\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
]


@pytest.mark.slow
@pytest.mark.parametrize(("code", "shown"), ENDS)
def test_the_commands_of_the_troubled_end_as_the_page_says(
    code: int, shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text(blocks(ROOT / "docs" / "how-to/troubleshooting.md", "yaml")[0])
    command, *said = shown.splitlines()
    assert main(shlex.split(command)[2:]) == code
    # how much memory and disk there is differs from machine to machine
    told = re.sub(r"[\d,]+", "#", capfd.readouterr().err)
    assert [line for line in said if re.sub(r"[\d,]+", "#", line) not in told] == []


@pytest.mark.slow
def test_fedsims_half_of_the_same_task_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = ROOT / "docs" / "how-to/migrate.md"
    monkeypatch.chdir(tmp_path)
    Path("coming.yaml").write_text(blocks(page, "yaml")[0])
    names: dict[str, object] = {}
    exec(blocks(page, "python")[0].replace("seeds=2", "seeds=2, parallel=1"), names)
    assert names["run"].final["test_accuracy"] > 0.8  # type: ignore[attr-defined]
