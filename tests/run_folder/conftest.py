import shutil
from pathlib import Path

import pytest

from fedsim.store.database import Store
from tests.service.conftest import listening
from tests.service.test_sync import command, empty

__all__ = ["command"]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDSIM_TOKEN", raising=False)


@pytest.fixture(scope="module")
def shared_service(tmp_path_factory):
    with Store(tmp_path_factory.mktemp("lab") / "lab.db", busy_s=10.0) as store, listening(store) as url:
        yield store, url


@pytest.fixture
def service(shared_service):
    empty(shared_service[0])
    return shared_service


class Kill:
    """Leaves a folder as SIGKILL would at the moment of `now`, without the cost of a process."""

    def __init__(self, folder, after_round=None):
        self.folder, self.after_round = Path(folder), after_round

    def on_phase(self, phase, round):
        if round > self.after_round:
            self.now()

    def now(self, *_, **__):
        shutil.copytree(self.folder, ".killed")
        raise RuntimeError("killed")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        shutil.rmtree(self.folder)
        Path(".killed").rename(self.folder)
        return True
