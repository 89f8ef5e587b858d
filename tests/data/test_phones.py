"""`fedsim data get phones`, with two made-up phones in the publisher's format."""

import json
import shutil
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.sources import get_catalog, phones
from tests.data.test_downloads import certificate, server

__all__ = ["certificate", "server"]
pytestmark = pytest.mark.needs("openssl")

TABLE = "client,start_s,end_s\n0,0,20\n1,0,10\n1,10,30\n"
SCENARIO = {
    "name": "phones",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 2},
    "model": {"name": "linear"},
    "participation": {"kind": "trace", "dataset": "phones", "round_s": 10},
    "checkpoint": {"every": 1},
}


def publish(number, times):
    events = [(time, ("AVL_TRAIN", "UN_AVL")[k % 2]) for k, time in enumerate(times)]
    Path(f"served/trainer_{number}.json").write_text(
        json.dumps({"hyperparameters": {"avl_events_2_state": str(events)}})
    )


@pytest.fixture(autouse=True)
def _two_phones(server, monkeypatch):
    publish(1, [0, 20, 25, 25, 40])
    publish(2, [0, 10, 10, 30])
    downloads = [replace(one, mirrors=(server,)) for one in phones.SOURCE.downloads[:2]]
    files = {phones.TABLE: (phones.TABLE, sha256(TABLE.encode()).hexdigest())}
    monkeypatch.setitem(get_catalog(), "phones", replace(phones.SOURCE, downloads=downloads, files=files))


def test_the_download_is_checked_and_drives_a_run():
    publish(2, [0, 11])
    assert main(["data", "get", "phones", "--source", "publisher"]) == 2
    with pytest.raises(ScenarioError, match=r"participation\.dataset.*fedsim data get phones"):
        fedsim.run(SCENARIO, out="run")
    publish(2, [0, 10, 10, 30])
    assert main(["data", "get", "phones", "--source", "publisher"]) == 0
    fedsim.run(SCENARIO, out="run")
    assert fedsim.resume("run", rounds=3).clients["participations"].tolist() == [2, 3]


@pytest.mark.parametrize("copy", ["clone", "served", "table.csv"])
def test_a_local_copy_is_converted(copy):
    shutil.copytree("served", Path("clone", phones.FOLDER))
    Path("table.csv").write_text(TABLE)
    assert main(["data", "get", "phones", "--from", copy]) == 0
    assert Path("cache/phones/phones.csv").read_text() == TABLE
