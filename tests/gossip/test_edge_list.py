"""Edge list files: each line is an edge, or is rejected with its line number."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.graphs.edge_list import read_edges
from fedsim.graphs.topology import EdgeList


def write(folder: Path, text: str) -> Path:
    (folder / "graph.txt").write_text(text, encoding="utf-8")
    return folder / "graph.txt"


@pytest.mark.parametrize(
    "text",
    [
        "0 1\n1 2\n",
        "0 1 {}\n1 2 {}\n",
        "# from a\n0\t1\n\n1\t2 # last\n",
        "0,1\r\n1 , 2\r\n",
        "0; 1\n1;2",
        "\ufeff0 1\n1   2",
        '"0","1"\n"1","2"\n',
    ],
    ids=["blanks", "networkx", "remarks and tabs", "commas", "semicolons", "byte order mark", "quoted"],
)
def test_common_edge_list_formats_are_read(tmp_path: Path, text: str) -> None:
    assert read_edges(write(tmp_path, text), 3).tolist() == [[0, 1], [1, 2]]


@pytest.mark.parametrize(
    ("line", "pattern"),
    [
        ("1", "'1'"),
        ("source,target", "'source target'"),
        ("1.5 2", "'1.5 2'"),
        ("-1 2", "'-1 2'"),
        ("1,,2", "'1  2'"),
        ("1 2 0.5", "'1 2 0.5'.*weights"),
        ("1 2 {'weight': 0.5}", "'1 2 {'weight': 0.5}'.*weights"),
        ("1 3", "0 to 2.*'1 3'"),
        ("2 2", "'2 2'"),
    ],
)
def test_invalid_line_is_rejected_with_line_number(tmp_path: Path, line: str, pattern: str) -> None:
    path = write(tmp_path, f"0 1\n{line}\n")
    with pytest.raises(ScenarioError) as error:
        read_edges(path, 3)
    assert re.match(f"{re.escape(str(path))}:2:1: .*{pattern}", str(error.value).replace('"', "'"))


def test_validation_reports_all_invalid_lines(tmp_path: Path) -> None:
    write(tmp_path, "0 1\nx y\n1 2 3\n")
    found = list(EdgeList(path="graph.txt").find_problems_in(EnvironmentInfo(0, 3, folder=str(tmp_path))))
    assert [(key, message.split(": ")[0]) for key, message in found] == [
        ("path", f"{tmp_path}/graph.txt:2:1"),
        ("path", f"{tmp_path}/graph.txt:3:1"),
    ]


def test_title_comment_and_header_lines_are_skipped(tmp_path: Path) -> None:
    path = tmp_path / "edges.csv"
    path.write_text("Export, 3 May 2024\n\n# a path\nsource,target\n0,1\n1,2\n")
    assert read_edges(path, 3).tolist() == [[0, 1], [1, 2]]


@pytest.mark.parametrize(
    ("text", "counts"),
    [
        ("0 1\n1 2\n\n", []),
        ("a b\n0 1\n1 2\n", []),
        ("# ring\n0 1\n#0 2\n\n1 2\n", [("3", "1")]),
        ("Our ring\nof three\na b\n0 1\n1 2\n", [("2", "1")]),
        ("source,target\n0,1\nsource,target\n1,2\n", [("1", "3")]),
    ],
    ids=["trailing blank", "header", "comments", "titles", "repeated header"],
)
def test_skipped_rows_are_counted_once(tmp_path, caplog, text, counts):
    for _ in range(2):
        assert read_edges(write(tmp_path, text), 3).tolist() == [[0, 1], [1, 2]]
    assert re.findall(r"skipped rows: (\d+) .*line (\d+)", caplog.text) == counts
