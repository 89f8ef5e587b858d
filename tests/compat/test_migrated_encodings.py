"""A stored run gets the key `encoding` for each file whose encoding its release detected."""

import gzip
import json
from pathlib import Path

import pytest

import fedsim
from fedsim.run_folder.metadata import RunMetadata
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.scenario.migrations.text_encodings import write_detected_encodings
from tests.tabular.test_encodings import FILES, describe


@pytest.mark.slow
def test_runs_on_other_encodings_and_on_dates_continue(unpack):
    unpack("0.12")
    for name, encoding in ("cp1252", "cp1252"), ("utf-16", "utf-16"), ("days", None):
        assert RunMetadata.read(Path("runs", name)).scenario["data"].get("encoding") == encoding
        assert fedsim.resume(f"runs/{name}", rounds=6).summary["rounds"] == 6


@pytest.mark.parametrize("kind", FILES)
@pytest.mark.parametrize(
    ("written", "key"), [("utf-8-sig", None), ("cp1250", "cp1252"), ("utf-16", "utf-16"), ("utf-16-be", "utf-16-be")]
)
def test_each_kind_of_file_gets_the_encoding_that_it_was_read_in(kind, written, key, tmp_path):
    scenario = describe(kind, tmp_path, written)
    (tmp_path / "scenario.yaml").write_text(json.dumps(scenario))
    write_detected_encodings(scenario, StoredRun(tmp_path, {"inputs": None, "scenario": scenario}))
    assert scenario == describe(kind, tmp_path, written, **({"encoding": key} if key else {}))


@pytest.mark.parametrize(("written", "key"), [("utf-8", None), ("cp1252", "cp1252")])
def test_a_packed_table_without_a_suffix_gets_the_encoding_of_its_text(written, key, tmp_path):
    (tmp_path / "t.csv").write_bytes(gzip.compress("âge,y\n1,sévère\n".encode(written)))
    scenario = {"folder": str(tmp_path), "data": {"dataset": "table", "path": "t.csv"}}
    (tmp_path / "scenario.yaml").write_text(json.dumps(scenario))
    write_detected_encodings(scenario, StoredRun(tmp_path, {"inputs": None, "scenario": scenario}))
    assert scenario["data"].get("encoding") == key
