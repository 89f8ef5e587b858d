"""The dataset `table`: target and feature columns, and errors that list the available columns."""

from __future__ import annotations

import re
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from fedsim.core import ScenarioError, TargetSpec
from fedsim.data.reading.table_parsing import parse_table
from fedsim.data.reading.targets import convert_labels_to_regression_targets
from fedsim.data.table import Table

ROWS = pd.DataFrame(
    {
        "age": np.arange(20) + 30,
        "height": np.linspace(1.5, 2.0, 20),
        "town": ["Graz", "Linz"] * 10,
        "smokes": [True, False] * 10,
        "kind": ["b", "a", "c", "a"] * 5,
        "price": np.arange(20) * 1.0,
        "stars": np.arange(20) % 5 + 1,
    }
)


def list_used_columns(config, folder):
    table = parse_table(config, folder)
    return tuple(feature.name for feature in table.features), table.dropped_columns


@pytest.fixture
def folder(tmp_path: Path) -> str:
    ROWS.to_csv(tmp_path / "t.csv", index=False)
    ROWS.to_csv(tmp_path / "t.csv.gz", index=False)
    ROWS.to_csv(tmp_path / "t.tsv", index=False, sep="\t")
    ROWS.to_parquet(tmp_path / "t.parquet")
    return str(tmp_path)


@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz", "t.tsv", "t.parquet"])
def test_every_kind_of_file_gives_the_same_examples(folder: str, name: str) -> None:
    data, wanted = (Table(path=path, label="price", clients=4).load(1, folder) for path in (name, "t.csv"))
    assert data.x.shape == (20, 4)
    np.testing.assert_array_equal(data.x, ROWS[["age", "height", "smokes", "stars"]].to_numpy(np.float32))
    np.testing.assert_array_equal(data.y, wanted.y)
    np.testing.assert_array_equal(data.order, wanted.order)


@pytest.mark.parametrize(("label", "classes"), [("kind", 3), ("smokes", 2), ("stars", 5), ("price", 0), ("height", 0)])
def test_the_label_column_selects_classification_or_regression(folder: str, label: str, classes: int) -> None:
    data = Table(path="t.csv", label=label, clients=4).load(1, folder)
    assert TargetSpec.from_data(data) == TargetSpec((), classes)
    assert data.test is not None
    assert len(data.test) == 4


def test_pixel_columns_require_divide_by(tmp_path: Path) -> None:
    pixels = np.random.default_rng(1).integers(0, 256, (40, 64))
    frame = pd.DataFrame(pixels, columns=[f"pixel{number}" for number in range(64)]).assign(label=np.arange(40) % 4)
    frame.to_csv(tmp_path / "images.csv", index=False)
    table, folder = Table(path="images.csv", label="label", clients=4), str(tmp_path)
    [(key, message)] = table.find_scale_problems_in(folder, tokens=False)
    assert key == "divide_by"
    assert re.search(r"images\.csv: 64 .*`divide_by: 255`", message)
    scaled = [replace(table, divide_by=1), replace(table, divide_by=255), replace(table, normalise="channel")]
    assert [list(one.find_scale_problems_in(folder, tokens=False)) for one in scaled] == [[], [], []]
    assert scaled[1].load(1, folder).rows(np.array([0]), np.arange(4)[None]).x.max() <= 1


def test_a_few_integer_columns_are_not_taken_for_pixels(folder: str) -> None:
    table = Table(path="t.csv", label="kind", features=("age", "stars"), clients=4)
    assert list(table.find_scale_problems_in(folder, tokens=False)) == []


def test_text_labels_are_numbered_in_sorted_order(folder: str) -> None:
    data = Table(path="t.csv", label="kind", clients=4).load(1, folder)
    assert data.y[:4].tolist() == [1, 0, 2, 0]
    with pytest.raises(ScenarioError, match=r"task.loss: .* text"):
        convert_labels_to_regression_targets(data)


def test_a_client_column_assigns_the_rows(folder: str) -> None:
    data = Table(path="t.csv", label="price", client="town", features=("height", "age")).load(1, folder)
    assert (data.num_clients, data.input_shape) == (2, (2,))
    rows = data.rows(np.array([0]), np.arange(8)[None])
    assert set(rows.y[0].tolist()) <= set(ROWS["price"][ROWS["town"] == "Graz"])


def test_client_ids_may_be_fractions(tmp_path: Path) -> None:
    ROWS.assign(dose=np.arange(20) % 2 / 2).to_csv(tmp_path / "t.csv", index=False)
    assert Table(path="t.csv", label="price", client="dose").load(1, str(tmp_path)).num_clients == 2


def test_a_saved_index_is_not_a_feature(tmp_path: Path) -> None:
    ROWS.to_csv(tmp_path / "t.csv")
    table = Table(path="t.csv", label="price", clients=4)
    assert table.load(1, str(tmp_path)).x.shape == (20, 4)
    assert list_used_columns(table, str(tmp_path))[1]["Unnamed: 0"] == "unnamed, like a saved index"
    assert replace(table, features=("Unnamed: 0",)).load(1, str(tmp_path)).x[:3].ravel().tolist() == [0, 1, 2]


def test_the_seed_determines_the_test_set(folder: str) -> None:
    table = Table(path="t.csv", label="price", clients=4)
    tests = [table.load(seed, folder).test for seed in (1, 1, 2)]
    parts = [sorted(test.y.tolist()) for test in tests if test is not None]
    assert parts[0] == parts[1] != parts[2]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"label": "prize"}, "label: {path} has no column 'prize'; did you mean 'price'?"),
        ({"label": "zzz"}, "it has age, height, town, smokes, kind, price, stars"),
        ({"features": ("age", "agee")}, "features.1: {path} has no column 'agee'; did you mean 'age'?"),
        ({"client": "citizen"}, "client: {path} has no column 'citizen'"),
        ({"path": "no.csv"}, "path: {folder}/no.csv does not exist"),
    ],
)
def test_missing_files_and_columns_are_reported(folder: str, options: dict[str, Any], expected: str) -> None:
    given = {"path": "t.csv", "label": "price", "clients": 4} | options
    with pytest.raises(ScenarioError) as error:
        Table(**given).load(1, folder)
    assert expected.format(path=f"{folder}/t.csv", folder=folder) in str(error.value)


def test_missing_values_are_reported_by_column_and_line(tmp_path: Path) -> None:
    (tmp_path / "m.csv").write_text("a,b,y\n1,2,0.5\n3,,1.5\n5,6,\n")
    for label, expected in (("y", "data.label: the column 'y'"), ("a", "data.missing: the column 'b'")):
        with pytest.raises(ScenarioError, match=rf"{expected} .*\b1\b.*line"):
            Table(path="m.csv", label=label, clients=1).load(1, str(tmp_path))
        ((key, message),) = Table(path="m.csv", label=label, clients=1).find_problems_in(str(tmp_path))
        assert f"data.{key}: {message}".startswith(expected)


def test_options_that_exclude_each_other_are_reported() -> None:
    from fedsim.data.partitions.shards import Shards

    wrong = Table(path="t", label="y", features=("a", "a", "y"), client="c", partition=Shards())
    assert {key for key, _ in wrong.find_problems()} == {"partition", "features.1", "features.2"}
    assert {key for key, _ in Table(path="t.csv", label="y").find_problems()} == {"clients"}


def test_a_text_among_numbers_is_reported_and_not_left_out(tmp_path: Path) -> None:
    rows = "\n".join(f"{k},{'oops' if k == 7 else 2 * k},red,{k % 2}" for k in range(20))
    (tmp_path / "t.csv").write_text(f"a,b,colour,y\n{rows}\n")
    (problem,) = Table(path="t.csv", label="y", clients=2).find_problems_in(str(tmp_path))
    assert problem[0] == "path"
    assert "the column 'b'" in problem[1]
    assert "'oops' in line 9" in problem[1]
    assert not [*Table(path="t.csv", label="y", clients=2, features=("a",)).find_problems_in(str(tmp_path))]
    (tmp_path / "t.csv").write_text("a,b,y\n" + "\n".join(f"{k},{'' if k == 7 else k > 3},{k % 2}" for k in range(20)))
    (problem,) = Table(path="t.csv", label="y", clients=2).find_problems_in(str(tmp_path))
    assert "the column 'b'" in problem[1]
    assert re.search(r"\b1\b.*line 9\b", problem[1])


def test_decimals_are_numbers(tmp_path: Path) -> None:
    prices = [Decimal(k) / 4 for k in range(20)]
    pd.DataFrame({"a": prices, "price": prices}).to_parquet(tmp_path / "t.parquet")
    data = Table(path="t.parquet", label="price", clients=2).load(1, str(tmp_path))
    assert (data.num_classes, data.input_shape) == (0, (1,))
    assert np.array_equal(data.x[:, 0], data.y)


def test_a_column_may_be_the_index_of_a_parquet_file(tmp_path: Path) -> None:
    ROWS.set_index("town").to_parquet(tmp_path / "t.parquet")
    table = Table(path="t.parquet", label="kind", client="town")
    assert not [*table.find_problems_in(str(tmp_path))]
    assert table.load(1, str(tmp_path)).num_examples.tolist() == [8, 8]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            'a,b,y\n1,"1,501",0\n2,"2,502",1\n',
            "decimal: line 2 .* '1,501' in the column 'b'",
        ),
        ("a,b,y\n1,12%,0\n2,5 %,1\n", "path: the column 'b' .* written as text, first '12%' in line 2"),
        ("a,a,y\n1,2,0\n3,4,1\n", "path: .* has two columns called 'a'; rename one"),
        ("a,b,y\n1,2,0\n\n \n3,,1\n", "missing: the column 'b' has 1 missing values, the first in line 5"),
        ('a,t,y\n1,"two\nlines",0\n,b,1\n', "missing: the column 'a' has 1 missing values, the first in line 4"),
        ("", "path: .* is empty"),
    ],
    ids=["thousands", "percent", "two of a name", "blank lines", "broken lines", "empty"],
)
def test_unreadable_cells_are_reported_with_their_line(text: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text)
    ((key, message),) = Table(path="t.csv", label="y", clients=1).find_problems_in(str(tmp_path))
    assert re.match(expected, f"{key}: {message}"), message


def test_text_of_other_kinds_is_left_out_with_the_reason(tmp_path: Path) -> None:
    dates = [f"{day:02}.05.2024" for day in range(1, 21)]
    ROWS.assign(day=dates, code=[f"A{k}" for k in range(20)]).to_csv(tmp_path / "t.csv", index=False)
    names, others = list_used_columns(
        Table(path="t.csv", label="kind", client="town", split_by="random"), str(tmp_path)
    )
    assert names == ("age", "height", "smokes", "price", "stars")
    assert others == {"day": "text, as '01.05.2024'", "code": "text, as 'A0'"}
    named = list_used_columns(Table(path="t.csv", label="kind", features=("age",), clients=2), str(tmp_path))
    assert named[1]["height"] == "not among `features`"
