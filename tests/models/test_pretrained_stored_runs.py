"""Runs of pretrained models that release 0.3 wrote open, and continue unless they are now read differently."""

import tarfile
from pathlib import Path

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.errors import InputsChangedError
from fedsim.models.pretrained.files import _download_from_hub
from tests.models.write_old_runs import ARCHIVE, SNAPSHOT

pytestmark = pytest.mark.slow  # Importing transformers takes seconds.

FULL = [pytest.param(name, marks=pytest.mark.full) for name in ("cut-prompts", "labels", "sees-the-answer", "hub")]
REFUSED = {"labels": "classes", "sees-the-answer": r"model\.head"}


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
def test_a_stored_run_opens_and_continues_or_names_the_release_that_can(project, name):
    project(name)
    run = fedsim.open_run("run")
    # Describing this model needs its data, and preparing them rejects the model.
    assert run.client_params(0) if name == "sees-the-answer" else run.load_model().state_dict()
    if name in REFUSED:
        with pytest.raises(ScenarioError, match=rf"(?s){REFUSED[name]}.*fedsim 0\.12"):
            fedsim.resume("run", rounds=2)
    else:
        assert len(fedsim.resume("run", rounds=2).summary["trained_by"]) == 2


def test_a_stored_run_ignores_new_files_in_the_cache_but_not_changed_ones(project):
    project("hub")
    Path(SNAPSHOT, "results.json").write_text("{}")
    assert fedsim.resume("run").status == "completed"
    Path(SNAPSHOT, "tokenizer_config.json").write_text("{}")
    with pytest.raises(InputsChangedError, match=r"model\.path"):
        fedsim.resume("run", rounds=3)
