"""The database of a service of release 0.7 opens whole."""

import sqlite3
from contextlib import closing

import pytest

import fedsim
from fedsim.cli import main
from fedsim.store.database import Store
from tests.compat.conftest import unpack
from tests.compat.write_files import TOKEN
from tests.service.conftest import AccessRules, listening

__all__ = ["unpack"]
pytestmark = pytest.mark.slow


def test_its_database_opens_whole_and_its_token_still_owns_the_runs(unpack, monkeypatch):
    def dump():
        with closing(sqlite3.connect("service.db")) as connection:
            return {*connection.iterdump()}

    unpack("0.7")
    monkeypatch.setenv("FEDSIM_TOKEN", TOKEN)
    before, frame = dump(), fedsim.load("service.db")
    with Store("service.db") as store, listening(store, AccessRules(TOKEN)) as url:
        assert dump() >= before
        assert frame["run"].nunique() == 5
        assert fedsim.load(url).equals(frame)
        assert main(["tag", "fleet", "paper", "--remove", "--store", url]) == 0
