"""Runs of pretrained models that release 0.3 wrote keep their tokens, padding, labels and hash."""

import json
import tarfile
from pathlib import Path

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.errors import InputsChangedError
from fedsim.models.pretrained.files import _download_from_hub
from fedsim.study.inspection.verify import verify
from tests.compat.test_stored_runs import ROUNDING
from tests.models.write_old_runs import ARCHIVE, SNAPSHOT

pytestmark = pytest.mark.slow  # Importing transformers takes seconds.

FULL = [pytest.param(name, marks=pytest.mark.full) for name in ("cut-prompts", "labels", "sees-the-answer", "hub")]


@pytest.fixture
def project(tmp_path, monkeypatch):
    with tarfile.open(ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters.
        archive.extractall(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub/hub"))
    yield lambda name: monkeypatch.chdir(tmp_path / name)
    _download_from_hub.cache_clear()


@pytest.mark.parametrize("name", ["messages", "padding", *FULL])
def test_a_stored_run_keeps_its_reading_and_a_new_run_does_not(project, name):
    project(name)
    before = json.loads(Path("run/summary.json").read_text())
    assert [line for line in verify("run").differences if not ROUNDING.match(line)] == []
    run = fedsim.resume("run", rounds=2)
    assert run.summary["scenario_hash"] == before["scenario_hash"]
    expected = pytest.approx(json.loads(Path("expected.json").read_text())["test_loss"], rel=1e-5)
    assert run.final["test_loss"] == expected
    if name == "sees-the-answer":
        with pytest.raises(ScenarioError, match=r"model\.head"):
            fedsim.run("s.yaml", out="new")
    else:
        assert fedsim.run("s.yaml", out="new", rounds=2).final["test_loss"] != expected


def test_a_stored_run_ignores_new_files_in_the_cache_but_not_changed_ones(project):
    project("hub")
    Path(SNAPSHOT, "results.json").write_text("{}")
    assert fedsim.resume("run", rounds=2).status == "completed"
    Path(SNAPSHOT, "tokenizer_config.json").write_text("{}")
    with pytest.raises(InputsChangedError, match=r"model\.path"):
        fedsim.resume("run", rounds=3)
