"""Check and renew the outputs that the quickstart and the walk-throughs show.

Usage: python -m tests.docs.walkthroughs [NAME ...]    (or ./check --outputs [NAME ...])

A page shows output in `text` blocks. A comment above a block, `<!-- lines: ... -->`, selects the lines; see
`select_lines`. The whole commands take minutes, so the gate runs short versions. A renewal runs both. It pastes the
whole output into the page, and records the short output with a hash of the page's examples. The gate then fails if the
short output or the examples change.
"""

from __future__ import annotations

import hashlib
import json
import re
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.docs.pasted_output import find_changes, select_lines

ROOT = Path(__file__).parents[2]
PAGES = {
    "first": "docs/start/first-comparison.md",
    "quickstart": "docs/quickstart.md",
    "paper": "docs/start/compare-strategies.md",
    "plan": "docs/start/plan-a-deployment.md",
    "flower": "docs/start/improve-a-flower-app.md",
    "method": "docs/start/test-your-method.md",
    "notebook": "docs/start/compare-from-python.md",
}
OUTPUT = re.compile(r"^(?:<!-- lines: ([^\n]*) -->\n)?```text\n(.*?)^```", re.DOTALL | re.MULTILINE)
EXAMPLE = re.compile(r"^```(?:yaml|python)\n.*?^```|^fedsim [^\n]*", re.DOTALL | re.MULTILINE)


def list_commands(text: str) -> list[list[list[str]]]:
    """Return the arguments of the `fedsim` commands before each output of a page, and of those after the last."""
    groups = []
    for part in OUTPUT.split(text)[::3]:
        lines = "".join(re.findall(r"(?s)```sh\n(.*?)```", part)).splitlines()
        groups.append([shlex.split(line, comments=True)[1:] for line in lines if line.startswith("fedsim ")])
    return groups


@dataclass
class Renewal:
    """The pytest plugin whose presence makes the tests write. It keeps each short output until the whole one is in."""

    __name__ = "renewal"
    short: dict[str, list[str]] = field(default_factory=dict)


@dataclass
class Walkthrough:
    name: str
    page: Path
    record: Path
    is_whole: bool
    renewal: Renewal | None = None

    def check(self, printed: Sequence[str]) -> None:
        """Compare what was printed for each of the page's outputs with what is expected, or renew it."""
        blocks = OUTPUT.findall(self.page.read_text())
        outputs = [select_lines(text, selection) for text, (selection, _) in zip(printed, blocks, strict=True)]
        if self.renewal:
            self._renew(outputs, self.renewal)
            return
        remedy = f"run ./check --outputs {self.name}, and then read the text around the outputs"
        record = json.loads(self.record.read_text())
        assert record["examples"] == self._hash_examples(), f"the examples in {self.page.name} changed; {remedy}"
        expected = [shown for _, shown in blocks]
        if not self.is_whole:
            expected = ["\n".join(lines) for lines in record["short"]]
        changes = [line for old, new in zip(expected, outputs, strict=True) for line in find_changes(old, new)]
        assert not changes, "\n".join([f"the output for {self.page.name} changed; {remedy}", *changes])

    def _renew(self, outputs: list[str], renewal: Renewal) -> None:
        if not self.is_whole:
            renewal.short[self.name] = outputs
            return
        short = [output.splitlines() for output in renewal.short[self.name]]
        new = iter(outputs)
        text = self.page.read_text()
        self.page.write_text(OUTPUT.sub(lambda block: f"{text[block.start() : block.start(2)]}{next(new)}\n```", text))
        record = {"examples": self._hash_examples(), "short": short}
        self.record.write_text(json.dumps(record, indent=1, ensure_ascii=False) + "\n")

    def _hash_examples(self) -> str:
        text = self.page.read_text()
        *_, last = OUTPUT.finditer(text)
        text = text[: last.end()]
        return hashlib.sha256(json.dumps([EXAMPLE.findall(text), OUTPUT.findall(text)]).encode()).hexdigest()[:16]


def renew(names: Sequence[str]) -> int:
    """Renew the named pages, and return pytest's exit code. The files that their commands wrote stay in runs/pages."""
    if unknown := [name for name in names if name not in PAGES]:
        sys.stderr.write(f"no page is named {unknown[0]!r}; choose from {', '.join(PAGES)}\n")
        return 2
    file = Path(__file__).with_name("test_walkthroughs.py")
    tests = [f"{file}::test_{name}[{size}]" for name in names for size in ("short", "whole")]
    (ROOT / "runs").mkdir(exist_ok=True)
    options = ["-n0", "-m", "", "-v", "--tb=short", "--show-capture=no", f"--basetemp={ROOT / 'runs/pages'}"]
    return pytest.main([*options, *tests], plugins=[Renewal()])


if __name__ == "__main__":
    sys.exit(renew(sys.argv[1:] or [*PAGES]))
