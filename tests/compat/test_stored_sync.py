"""The synced database that the releases since 0.8 wrote."""

import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.store.database import Store
from tests.compat.write_files import SYNCED, TOKEN
from tests.engine.matrix import full_except
from tests.service.conftest import AccessRules, listening

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", full_except(["0.8", "0.9", "0.10", "0.11", "0.12", "0.13"], "0.8"))
def test_its_synced_database_opens_and_loses_nothing_in_a_sync(release, unpack, monkeypatch):
    unpack(release)
    monkeypatch.setenv("FEDSIM_TOKEN", TOKEN)
    before = fedsim.load("synced.db")
    assert {"trace", "windows", "exact"} <= set(before["name"])
    with Store("synced.db") as store, listening(store, AccessRules(TOKEN)) as url:
        for folder in SYNCED:
            assert main(["sync", folder, "--service", url]) == 0
    pd.testing.assert_frame_equal(fedsim.load("synced.db"), before)
