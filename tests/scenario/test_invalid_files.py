"""Each file in corpus/ is an invalid scenario, and corpus/expected.txt lists exactly the errors that it must give.

An expected error starts with its line, column and key. Values that must follow are separated by " ... ".
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import load

CORPUS = Path(__file__).parent / "corpus"


def expected() -> dict[str, list[str]]:
    blocks = re.split(r"^(?=\S)", (CORPUS / "expected.txt").read_text(), flags=re.MULTILINE)
    lines = [block.splitlines() for block in blocks if block]
    return {file: [line.strip() for line in problems] for file, *problems in lines}


def test_every_file_of_the_corpus_is_listed() -> None:
    assert sorted(expected()) == sorted(path.name for path in CORPUS.glob("*.yaml"))
    assert len(expected()) >= 60


@pytest.mark.parametrize("file", expected())
def test_invalid_file_is_reported_with_location_and_key(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(CORPUS)
    with pytest.raises(ScenarioError) as error:
        load(file)
    assert error.value.exit_code == 2
    given = str(error.value).splitlines()
    wanted = [text if text.startswith("wrong_base.yml:") else f"{file}:{text}" for text in expected()[file]]
    for line, pattern in zip(given, wanted, strict=True):
        assert re.match(".*".join(map(re.escape, pattern.split(" ... "))), line)
