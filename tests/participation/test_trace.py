"""Availability traces: half-open windows, round start times and invalid files."""

from pathlib import Path

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.numeric_table import read_table
from fedsim.participation.processes.trace import Trace

HEADER = "client,start_s,end_s\n"


def write(folder: Path, rows: str, header: str = HEADER) -> EnvironmentInfo:
    (folder / "trace.csv").write_text(header + rows)
    return EnvironmentInfo(1, 4, folder=str(folder))


def cohorts(world: EnvironmentInfo, rounds: int, round_s: float = 10, **options: float | bool) -> list[list[int]]:
    process = Trace(file="trace.csv", round_s=round_s, **options).process(world)
    return [process.cohort(r).tolist() for r in range(1, rounds + 1)]


def test_client_is_available_if_round_starts_in_its_window(tmp_path: Path) -> None:
    world = write(tmp_path, "0,0,25\n2,10,11\n2,30,40\n")
    assert cohorts(world, 4) == [[0], [0, 2], [0], [2]]


def test_windows_include_start_and_exclude_end(tmp_path: Path) -> None:
    world = write(tmp_path, "1,10,20\n3,0,40\n")
    assert cohorts(world, 3) == [[3], [1, 3], [3]]


def test_adjacent_windows_are_merged(tmp_path: Path) -> None:
    world = write(tmp_path, "1,0,10\n1,10,20\n1,20,30\n3,0,40\n")
    assert cohorts(world, 4) == [[1, 3], [1, 3], [1, 3], [3]]


def test_overlapping_windows_are_merged(tmp_path: Path) -> None:
    world = write(tmp_path, "1,0,35\n1,5,8\n1,6,12\n3,0,40\n")
    assert cohorts(world, 4) == [[1, 3], [1, 3], [1, 3], [1, 3]]


def test_the_order_of_lines_and_columns_does_not_matter(tmp_path: Path) -> None:
    world = write(tmp_path, "25,3,10\n5,1,0\n 30 ,0, 20\n\n40,0,30\n", header="\ufeffend_s, client ,start_s\n")
    assert cohorts(world, 4) == [[1], [3], [0, 3], [0]]


def test_a_trace_starts_again_after_its_last_window(tmp_path: Path) -> None:
    world = write(tmp_path, "0,0,10\n1,10,20\n")
    assert cohorts(world, 5) == [[0], [1], [0], [1], [0]]


def test_the_length_of_a_cycle_can_be_given(tmp_path: Path) -> None:
    world = write(tmp_path, "0,0,10\n1,10,20\n")
    assert cohorts(world, 5, length_s=30) == [[0], [1], [], [0], [1]]


def test_without_cycle_no_client_is_available_after_trace_ends(tmp_path: Path) -> None:
    world = write(tmp_path, "0,0,10\n1,10,20\n")
    assert cohorts(world, 4, cycle=False) == [[0], [1], [], []]


def test_the_first_round_may_start_later_in_the_trace(tmp_path: Path) -> None:
    world = write(tmp_path, "0,0,10\n1,10,20\n")
    assert cohorts(world, 2, offset_s=10) == [[1], [0]]


def test_trace_in_unix_time_restarts_at_its_own_beginning(tmp_path: Path) -> None:
    world = write(tmp_path, "0,1700000010,1700000020\n1,1700000020,1700000030\n")
    assert cohorts(world, 6, offset_s=1.7e9) == [[], [0], [1], [], [0], [1]]
    assert cohorts(world, 3, offset_s=1.7e9 + 20) == [[1], [0], [1]]


def test_trace_has_no_known_probabilities(tmp_path: Path) -> None:
    assert Trace(file="trace.csv", round_s=1).process(write(tmp_path, "0,0,10\n")).probabilities is None


def test_binary_search_matches_linear_scan(tmp_path: Path) -> None:
    rng = np.random.default_rng(5)
    starts = rng.uniform(0, 900, 300).round(2)
    lengths = rng.uniform(0.5, 40, 300).round(2)
    owners = rng.integers(0, 4, 300)
    rows = "".join(f"{c},{s},{s + n}\n" for c, s, n in zip(owners, starts, lengths, strict=True))
    process = Trace(file="trace.csv", round_s=7.3, cycle=False).process(write(tmp_path, rows))
    for round in range(1, 140):
        now = (round - 1) * 7.3
        available = sorted({int(c) for c, s, n in zip(owners, starts, lengths, strict=True) if s <= now < s + n})
        assert process.cohort(round).tolist() == available


@pytest.mark.parametrize(
    ("rows", "expected_text"),
    [
        ("4,0,10\n", "trace.csv:2:1: client: 4 does not exist (clients are numbered 0 to 3)"),
        ("-1,0,10\n", "trace.csv:2:1: client: -1 does not exist"),
        ("0.5,0,10\n", "trace.csv:2:1: client: 0.5 does not exist"),
        ("0,-5,10\n", "trace.csv:2:1: start_s: must be at least 0, got -5"),
        ("0,0,inf\n", "trace.csv:2:1: end_s: 'inf'"),
        ("0,zero,10\n", "trace.csv:2:1: start_s: 'zero'"),
        ("\n0,0,10\n\n0,20,10\n", "trace.csv:5:1: end_s: 10"),
        ("0,1\n", "trace.csv:2:1: has 2 fields instead of 3"),
        ("0\n", "trace.csv:2:1: has 1 fields instead of 3"),
        ("0,1,2,3\n", "trace.csv:2:1: has 4 fields instead of 3"),
        ("", "trace.csv:1:1: has no rows below its header"),
    ],
)
def test_invalid_row_is_reported_with_line(tmp_path: Path, rows: str, expected_text: str) -> None:
    world = write(tmp_path, rows)
    with pytest.raises(ScenarioError) as error:
        Trace(file="trace.csv", round_s=1).process(world)
    assert expected_text in str(error.value)


@pytest.mark.parametrize(
    "content",
    [
        "client;start_s;end_s\n0;0;10\n1;5;20\n",
        "client\tstart_s\tend_s\n0\t0\t10\n1\t5\t20\n",
        "Client,Start_s,End_s\n0,0,10\n1,5,20\n",
        '"","client","start_s","end_s"\n"a",0,0,10\n"b",1,5,20\n',
        '"client","start_s","end_s"\n"0","0","10"\n"1","5","20"\n',
        ",client,start_s,end_s\n0,0,0,10\n1,1,5,20\n",
        "client,start_s,end_s,\n0,0,10,\n1,5,20,\n",
    ],
    ids=["semicolons", "tabs", "capitals", "R", "quoted", "pandas", "a separator at the end"],
)
def test_tables_from_other_programs_are_read(tmp_path: Path, content: str) -> None:
    (tmp_path / "trace.csv").write_text(content)
    table = read_table(tmp_path / "trace.csv", ("client", "start_s", "end_s"))
    table.raise_if_rows_invalid([])
    assert {name: column.tolist() for name, column in table.columns.items()} == {
        "client": [0, 1],
        "start_s": [0, 5],
        "end_s": [10, 20],
    }


def test_all_invalid_rows_are_reported_together(tmp_path: Path) -> None:
    world = write(tmp_path, ",0,1\n0,5,1\n1,-1,3\n")
    with pytest.raises(ScenarioError) as error:
        Trace(file="trace.csv", round_s=1).process(world)
    assert [problem.line for problem in error.value.problems] == [2, 3, 4]


def test_long_error_list_is_truncated(tmp_path: Path) -> None:
    world = write(tmp_path, "0,9,1\n" * 500)
    with pytest.raises(ScenarioError) as error:
        Trace(file="trace.csv", round_s=1).process(world)
    assert len(error.value.problems) == 6
    assert "... and 495 more" in str(error.value)


def test_a_window_beyond_the_given_length_is_rejected(tmp_path: Path) -> None:
    world = write(tmp_path, "0,0,10\n0,20,40\n")
    with pytest.raises(ScenarioError, match=r"trace\.csv:3:1: end_s: must not exceed length_s \(30\), got 40"):
        Trace(file="trace.csv", round_s=1, length_s=30).process(world)


@pytest.mark.parametrize(
    ("content", "expected_text"),
    [
        (b"", "trace.csv:1:1: is empty; it needs the columns client, start_s, end_s"),
        (b"\n \n", "trace.csv:1:1: is empty"),
        (b"0,0,10\n", "trace.csv:1:1: the header '0,0,10'"),
        (b"client,came,went\n0,0,1\n", "`columns`"),
        (b"\x89PNG\x00\x01", "is not text in UTF-8"),
    ],
)
def test_file_that_is_not_a_trace_is_rejected(tmp_path: Path, content: bytes, expected_text: str) -> None:
    (tmp_path / "trace.csv").write_bytes(content)
    with pytest.raises(ScenarioError) as error:
        Trace(file="trace.csv", round_s=1).process(EnvironmentInfo(1, 4, folder=str(tmp_path)))
    assert expected_text in str(error.value)


@pytest.mark.parametrize(("file", "words"), [("missing.csv", "cannot be read"), (".", "without tables")])
def test_a_missing_file_or_an_empty_folder_is_rejected(tmp_path: Path, file: str, words: str) -> None:
    problems = list(Trace(file=file, round_s=1).find_problems_in(EnvironmentInfo(1, 4, folder=str(tmp_path))))
    assert [key for key, _ in problems] == ["file"]
    assert words in problems[0][1]
