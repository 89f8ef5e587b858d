"""Availability matrices, as people and programs write them."""

import gzip

import numpy as np
import pandas as pd
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_names import ClientNames
from fedsim.participation.processes.schedule import Schedule

MATRIX = np.array([[1, 0, 1, 1, 0], [0, 1, 1, 0, 0], [1, 1, 0, 1, 1], [0, 0, 0, 1, 1]])
SITES = ("Belgium", "France", "Long Beach", "Sweden")


def read(path, count=4, names=None, rounds=5, **keys):
    world = EnvironmentInfo(0, count, client_names=ClientNames(names))
    process = Schedule(file=str(path), **keys).process(world)
    assert process.saved.rounds == rounds
    return [[int(client in process.cohort(round + 1)) for round in range(rounds)] for client in range(count)]


@pytest.mark.parametrize("shape", [(4, 5), (4, 2), (2, 5), (2, 2), (3, 3), (4, 1), (1, 5)])
@pytest.mark.parametrize("dtype", [int, bool, float])
def test_pandas_frames_keep_every_round(tmp_path, shape, dtype):
    expected = MATRIX[: shape[0], : shape[1]]
    frame = pd.DataFrame(expected.astype(dtype))
    named = frame.rename(columns=lambda round: f"round_{round + 1}")
    for table in (frame, named, named.rename_axis("client"), frame.set_axis(SITES[: shape[0]])):
        for index, header in ((True, True), (False, True), (False, False)):
            for options in ({}, {"sep": ";", "decimal": ","}, {"sep": "\t"}):
                if shape[1] == 1 and not index and options.get("decimal") and dtype is float:
                    continue  # "1,0" is as well two rounds.
                table.to_csv(tmp_path / "m.csv", index=index, header=header, **options)
                found = read(tmp_path / "m.csv", shape[0], rounds=shape[1])
                assert found == expected.tolist(), (tmp_path / "m.csv").read_text()


@pytest.mark.parametrize("options", [{}, {"delimiter": ","}, {"fmt": "%d", "header": "who is there"}])
def test_numpy_text_is_read(tmp_path, options):
    np.savetxt(tmp_path / "m.txt", MATRIX, **options)
    assert read(tmp_path / "m.txt") == MATRIX.tolist()


def test_named_rows_go_to_their_clients_in_any_format(tmp_path):
    frame = pd.DataFrame(MATRIX, SITES).iloc[[3, 0, 2, 1]]
    frame.to_excel(tmp_path / "m.xlsx")
    frame.to_csv(tmp_path / "bare.csv", header=False)
    frame.add_prefix("V").to_csv(tmp_path / "r.txt", sep=" ", index_label=False)
    (tmp_path / "m.csv.gz").write_bytes(gzip.compress(f"Availability\n\n{frame.to_csv()}Total,2,2,2,3,2\n".encode()))
    for path in tmp_path.iterdir():
        assert read(path, names=SITES) == MATRIX.tolist(), path
    assert read(tmp_path / "bare.csv", names=SITES, client_ids="positions") == frame.to_numpy().tolist()
    assert read(tmp_path / "bare.csv") == frame.to_numpy().tolist()


@pytest.mark.parametrize("first", [0, 1])
def test_numbered_rows_may_be_in_any_order(tmp_path, first):
    pd.DataFrame(MATRIX, range(first, first + 4)).iloc[[3, 0, 2, 1]].to_csv(tmp_path / "m.csv")
    assert read(tmp_path / "m.csv") == MATRIX.tolist()


def test_rows_without_names_cause_a_warning_if_the_clients_have_some(tmp_path, caplog):
    np.savetxt(tmp_path / "m.csv", MATRIX)
    assert read(tmp_path / "m.csv", names=SITES, client_ids="positions") == MATRIX.tolist()
    assert not caplog.messages
    assert read(tmp_path / "m.csv", names=SITES) == MATRIX.tolist()
    assert "client_ids" in caplog.text


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ("a,1,0\nb,0,2\n", ":2:"),
        ("a,1,0\nb,0\n", ":2:"),
        ("a,1,0,1\nb,0,,1\n", ":2:"),
        ("a,1,0\nc,0,1\n", ":2:"),
        ("a,1,0\nA,0,1\n", ":2:"),
        ("a,1,0\n", "m.csv.*'b'"),
        ("a,1,0\nc,1,1\nb,0,1\n", "'c' in line 2"),
        ("a,1,0\nb,1,1\na,0,1\n", "'a' in line 3"),
        ("a,b\n1,0\n0,1\n", "transpose"),
        ("", "m.csv"),
    ],
)
def test_a_bad_matrix_is_rejected_with_its_line(tmp_path, text, where):
    (tmp_path / "m.csv").write_text(text)
    with pytest.raises(ScenarioError, match=where):
        read(tmp_path / "m.csv", 2, ("a", "b"))


@pytest.mark.parametrize("names", [None, SITES])
@pytest.mark.parametrize("rounds", ["22,23,0,1,2", "0,0.5,1,1.5,2", "M,T,W,T,F", "4,3,2,1,0", "1,1,1,1,2", "0,0,1,1,0"])
def test_rounds_may_have_any_names(tmp_path, rounds, names, caplog):
    pd.DataFrame(MATRIX, SITES, rounds.split(",")).to_csv(tmp_path / "m.csv", index_label="who")
    assert read(tmp_path / "m.csv", names=names) == MATRIX.tolist()
    assert ("line 1" in caplog.text) == (rounds == "0,0,1,1,0")


@pytest.mark.parametrize("options", [{"index": False}, {"index": True}, {"index": False, "sep": ";"}])
@pytest.mark.parametrize("place", [0, 1, 3, 5])
@pytest.mark.parametrize(("title", "labels"), [("country", SITES), ("who", range(4)), ("Client ID", range(2))])
def test_the_column_of_clients_may_stand_anywhere(tmp_path, title, labels, place, options):
    expected = MATRIX[: len(labels)]
    frame = pd.DataFrame(expected).add_prefix("round ")
    frame.insert(place, title, labels)
    (tmp_path / "m.csv").write_text("Availability\n\n" + frame[::-1].reset_index(drop=True).to_csv(**options))
    assert read(tmp_path / "m.csv", len(labels), SITES if labels is SITES else None) == expected.tolist()


def test_a_wrong_cell_in_the_first_row_does_not_make_it_a_header(tmp_path):
    (tmp_path / "m.csv").write_text("a,1,x,0\nb,0,1,1\n")
    with pytest.raises(ScenarioError, match=":1:"):
        read(tmp_path / "m.csv", 2, ("a", "b"))
