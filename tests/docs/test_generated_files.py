"""Generated JSON has one record to a line, and Git knows which files are generated."""

import json
from pathlib import Path

import pytest

from fedsim.system.json_records import format_json_records
from tests.docs.test_pages import PAGES

ROOT = Path(__file__).parents[2]
DOCUMENTS = [ROOT / "scenarios/schema.json", *sorted(ROOT.glob("docs/cards/*.json"))]


def test_records_keep_their_content_and_get_a_line_each():
    runs = [{"name": f'é,\n"{k}]', "values": (k / 7, None), "empty": {}} for k in range(30)]
    document = {"settings": {1: {"runs": runs, "none": []}}}
    text = format_json_records(document)
    assert json.dumps(json.loads(text)) == json.dumps(document)
    assert len(text.splitlines()) == len(runs) + 9


@pytest.mark.slow
def test_saved_documents_are_as_their_generators_write_them():
    texts = {path.name: path.read_text("utf-8") for path in DOCUMENTS}
    assert [name for name, text in texts.items() if text != format_json_records(json.loads(text))] == []


def test_generated_files_are_marked():
    lines = (ROOT / ".gitattributes").read_text().splitlines()
    patterns = [line.split()[0] for line in lines if line.endswith(" linguist-generated")]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []
    marked = {path for pattern in patterns for path in ROOT.glob(pattern)}
    pages = {path for path in PAGES if "Do not edit" in path.read_text("utf-8")[:400]}
    assert {path for path in marked if path.suffix == ".md"} == pages
    assert marked >= set(DOCUMENTS)
