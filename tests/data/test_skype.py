"""`fedsim data get skype`, with two made-up peers in the published format."""

from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.sources import get_catalog, phones, skype
from tests.data.test_downloads import certificate, server

__all__ = ["certificate", "server"]
pytestmark = pytest.mark.needs("openssl")

PUBLISHED = b"e0f4\t1\t 0 20\nb776\t2\t 0 10 15 30\n"
TABLE = "client,start_s,end_s\n0,0,20\n1,0,10\n1,15,30\n"
SCENARIO = {
    "name": "skype",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 2},
    "model": {"name": "linear"},
    "participation": {"kind": "trace", "dataset": "skype", "round_s": 10},
}


@pytest.fixture(autouse=True)
def _two_peers(server, monkeypatch):
    download = replace(skype.SOURCE.downloads[0], mirrors=(server,), checksum=f"sha256:{sha256(PUBLISHED).hexdigest()}")
    files = {skype.TABLE: (skype.TABLE, sha256(TABLE.encode()).hexdigest())}
    monkeypatch.setitem(get_catalog(), "skype", replace(skype.SOURCE, downloads=[download], files=files))


def test_the_download_is_checked_and_drives_a_run():
    Path("served", skype.FILE).write_bytes(PUBLISHED.replace(b"30", b"31"))
    assert main(["data", "get", "skype", "--source", "publisher"]) == 2
    with pytest.raises(ScenarioError, match=r"participation\.dataset.*fedsim data get skype"):
        fedsim.run(SCENARIO, out="run")
    Path("served", skype.FILE).write_bytes(PUBLISHED)
    assert main(["data", "get", "skype", "--source", "publisher"]) == 0
    assert fedsim.run(SCENARIO, out="run").clients["participations"].tolist() == [2, 2]


@pytest.mark.parametrize("copy", ["clone", "clone/data", "clone/data/SKYPE.avt", "windows.avt", "table.csv"])
def test_a_local_copy_is_converted(copy):
    Path("clone/data").mkdir(parents=True)
    Path("clone/data", skype.FILE).write_bytes(PUBLISHED)
    Path("windows.avt").write_bytes(PUBLISHED.replace(b"\n", b"\r\n"))
    Path("table.csv").write_text(TABLE)
    assert main(["data", "get", "skype", "--from", copy]) == 0
    assert Path("cache/skype/skype.csv").read_text() == TABLE


@pytest.mark.parametrize("content", [PUBLISHED[:-4], PUBLISHED.replace(b"30", b"31"), b"<p>not found here</p>", None])
def test_another_file_is_refused(content):
    if content is not None:
        Path("other.avt").write_bytes(content)
    assert main(["data", "get", "skype", "--from", "other.avt"]) == 2
    assert not Path("cache/skype").exists()


def test_both_logs_credit_their_authors():
    assert "FLASH" in phones.SOURCE.license
    assert "Guha" in skype.SOURCE.license
