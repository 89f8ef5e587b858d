"""Which rows and cells of a table are data: skipped rows, quotes, JSON arrays and workbooks."""

import json
import re
import zipfile
from pathlib import Path

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.data.table import Table
from fedsim.participation.numeric_table import read_table
from tests.data import misread_files
from tests.data.misread_files import SHEET, fingerprint, write_workbook


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(keys):
    return Table(**keys).load(1)


def errors(keys):
    return dict(Table(**keys).find_problems_in("."))


def warnings(keys):
    return dict(Table(**keys).find_warnings_in(".", 1))


def write(name, content, **keys):
    Path(name).write_text(content)
    return {"path": name, "label": "y", "clients": 2, **keys}


def test_skipped_rows_are_counted_by_reason(caplog):
    rows = "1,0\n3,1\n" * 5
    keys = write("t.csv", f"Title\na,y\n{rows}# one\n# two\n\n\n\na,y\n{rows}Total,10\n\n")
    assert len(load(keys).y) == 20
    counts_and_lines = re.findall(r"(\d+) [a-z ]+\([a-z ]+(\d+)\)", warnings(keys)["path"])
    assert sorted(counts_and_lines) == [("1", "1"), ("1", "18"), ("1", "29"), ("2", "13"), ("3", "15")]
    assert len(read_table(Path("t.csv").absolute(), ("a", "y"))) == 20
    assert "line 29" in caplog.text
    assert not warnings(write("t.csv", f"a,y\n{rows}\n\n"))


def test_a_quote_does_not_swallow_rows_of_a_tsv_file():
    keys = misread_files.stray_quotes()
    assert load(keys).x[:, 0].tolist() == list(range(40))
    assert "quoting" in warnings(keys)
    for quoting, count in ((True, 20), (False, 40)):
        assert len(load(keys | {"quoting": quoting}).y) == count
        assert "quoting" not in warnings(keys | {"quoting": quoting})


def test_a_quote_that_joins_rows_of_a_csv_file_is_named():
    keys = misread_files.stray_quotes()
    text = Path("t.tsv").read_text().replace("\t", ",")
    assert "quoting" in warnings(keys | write("t.csv", text))
    assert "data.quoting" in errors(keys | write("t.csv", text.replace('ended"', '"ended"')))["path"]
    assert len(load(keys | {"path": "t.csv", "quoting": False}).y) == 40


@pytest.mark.parametrize("above", ["# settings\n", "A title\n", "\n"])
@pytest.mark.parametrize("header", ["a,y\n", ""])
def test_a_late_header_is_refused_with_the_limit(above, header):
    keys = write("t.csv", above * 200 + header + "1,0\n2,1\n" * 9, columns=() if header else ("a", "y"))
    assert ["200" in text.replace(str(Path.cwd()), "") for text in errors(keys).values()] == [True]


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("name", ["t.json", "t.jsonl", "t.txt"])
def test_a_json_array_is_read(indent, name):
    records = [{"a": k / 8 + 1, "y": "ab"[k % 2]} for k in range(10)]
    assert load(write(name, json.dumps(records, indent=indent))).x[:, 0].tolist() == [k / 8 + 1 for k in range(10)]
    records[3]["a"] = None
    assert f"line {14 if indent else 1} " in errors(write(name, json.dumps(records, indent=indent)))["missing"]


@pytest.mark.parametrize("text", ["[]", '[{"y": 1}, 2]', '[{"y": 1},', '[{"y": 1}] x', '{\n"y": 1\n}'])
def test_other_json_is_refused(text):
    assert list(errors(write("t.json", text))) == ["path"]


def test_a_json_number_keeps_its_point_and_its_spelling():
    keys = write("t.jsonl", '{"a": 1.125, "b": "2,5", "site": 0.125, "y": 1}\n' * 9, client="site", clients=None)
    assert (load(keys).x[0].tolist(), load(keys).client_ids) == ([1.125, 2.5], ("0.125",))


@pytest.mark.parametrize(
    ("rows", "merged"),
    [
        (SHEET, ["A2:A11", "B2:B11", "B12:B21", "B22:B31"]),
        ([["Report"], *SHEET, ["Source: our study"]], ["A1:D1", "A33:D33"]),
        ([["site", "Measured", None, "y"], [None, "dose", "age"], *SHEET[1:]], ["A1:A2", "B1:C1", "D1:D2"]),
        ([*SHEET, ["Average", 37.5, 39.1, 0.5]], []),
        ([*SHEET, [], ["Mean:", None, "#DIV/0!", 1e-05], ["Max", 90.5, 60, 1], ["Total", "=SUM(B2:B31)"]], ["A33:B33"]),
    ],
    ids=["merged cells", "merged title and note", "merged header", "average", "several statistics"],
)
def test_a_workbook_is_read_as_it_looks(rows, merged):
    plain = fingerprint(load(write_workbook(SHEET, path="plain.xlsx")))
    keys = write_workbook(rows, merged)
    assert fingerprint(load(keys)) == plain
    assert ("path" in warnings(keys)) == (rows[0] == ["Report"] or rows[-1] != SHEET[-1])


def test_a_second_code_and_clients_in_two_spellings_are_refused_unless_the_run_is_stored():
    rows = "".join(f"{a},{a % 2},{site}\n" for a in [*range(20), -9999, -9999, -999, -999] for site in ("Ulm", "Bonn"))
    codes = write("codes.csv", f"a,y,site\n{rows}", missing_values=(-9999,), missing="drop")
    sites = write("sites.csv", f"a,y,site\n{rows}1,1,ulm\n", missing_values=(), client="site", clients=None)
    assert "-999 " in errors(codes)["missing_values"]
    assert not errors(codes | {"missing_values": (-9999, -999)})
    assert "'ulm'" in errors(sites)["client"]
    for keys, key in (codes, "missing_values"), (sites, "client"):
        assert [found for found, _ in Table(**keys).load(0).ambiguities] == [key]
    users = "".join(f"{k % 7},{k % 2},{user}\n" for k, user in enumerate(["aB", "Ab", *(f"u{k}" for k in range(99))]))
    assert not errors(write("users.csv", f"a,y,site\n{users}", client="site", clients=None))


def test_rows_that_may_be_data_are_kept():
    assert load(write_workbook([*SHEET, ["Max", 1, 2, 1]])).num_clients == 4
    subtotal = write_workbook([*SHEET[:11], ["s0 Average", 1.5, 40, 0], *SHEET[11:]])
    assert "line 12" in errors(subtotal)["client"]
    for name in ("Average (all sites)", "Mean of all sites"):
        assert "line 32" in errors(write_workbook([*SHEET, [name, 1.5, 40, 0]], path=f"{name}.xlsx"))["client"]
    texts = write("t.csv", "q,y\n" + "good,1\nbad,2\n" * 5 + "Total,15\n", text="q")
    assert (load(texts).texts["text"][-1], "line 12" in warnings(texts)["path"]) == ("Total", True)
    grades = write("t.csv", "y,a\n" + "good,1\nbad,2\n" * 5 + "average,3\n")
    assert load(grades | {"rename_labels": {}}).num_classes == 3
    assert "line 12" in errors(grades)["rename_labels"]


def set_results(attributes, *values):
    """Store results for the formulas in t.xlsx, as other programs do. The last value is repeated."""
    with zipfile.ZipFile("t.xlsx") as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    name, results = "xl/worksheets/sheet1.xml", iter(values)
    parts[name] = re.sub(
        r"><f>(.*?)</f><v\s*(/>|></v>)",
        lambda cell: f" {attributes}><f>{cell[1]}</f><v>{next(results, values[-1])}</v>",
        parts[name],
    )
    with zipfile.ZipFile("t.xlsx", "w") as archive:
        for name, content in parts.items():
            archive.writestr(name, content)


def test_an_uncomputed_formula_is_never_imputed():
    keys = misread_files.uncomputed_formulas()
    assert re.search(r"line 21 .*=C21\*2", errors(keys)["path"])
    assert load(keys | {"features": ("age",)}).input_shape == (1,)
    with pytest.raises(ScenarioError, match="=C21"):
        read_table(Path("t.xlsx"), ("dose", "age"))
    set_results("", 0)  # XlsxWriter's placeholder
    assert list(errors(keys)) == ["path"]


def test_computed_formulas_give_their_values():
    keys = misread_files.uncomputed_formulas()
    set_results("", 0, 7)
    assert load(keys).x[19:, 0].tolist() == [0] + [7] * 10
    misread_files.uncomputed_formulas()
    set_results('t="str"', "")  # The result is the empty text, which is a missing value.
    assert np.isin(load(keys).x[19:, 0], [1.5, 11, 20.5]).all()
