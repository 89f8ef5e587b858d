"""All times in a list of contacts have one number format."""

import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.graphs.topology import EdgeList, list_edges


@pytest.fixture
def read_start(tmp_path):
    """Return a function that gives the round, from 0, in which the second of two contacts begins."""

    def read(end, start):
        path = tmp_path / "contacts.csv"
        path.write_text(f"source;target;start;end\n0;1;0;{end}\n1;2;{start};9000\n")
        world = EnvironmentInfo(0, 3)
        return list_edges(EdgeList(path=str(path), round_s=100), world).first.max()

    return read


@pytest.mark.parametrize(
    ("end", "start", "round"),
    [("1.200,5", "1.300", 13), ("0,5", "1,300", 0), ("1,200.5", "1,300", 13), ("0.5", "1.300", 0), ("9", "1.300", 0)],
)
def test_one_time_shows_the_format_of_all(end, start, round, read_start, caplog):
    assert read_start(end, start) == round
    assert ("is ambiguous" in caplog.text) == (end == "9")


@pytest.mark.parametrize(("end", "start"), [("0,5", "1.5"), ("9", "1,300")])
def test_unclear_format_is_rejected(end, start, read_start):
    with pytest.raises(ScenarioError, match=r"contacts\.csv:3.*decimal"):
        read_start(end, start)
