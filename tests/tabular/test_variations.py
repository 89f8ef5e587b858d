"""Every reader against every ordinary way of saving a file: the result equals that of the clean file, bit for bit."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import re
import tarfile
import zipfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import openpyxl
import pyarrow
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.data.table import Table
from fedsim.data.text import Text
from fedsim.graphs.edge_list import read_edges
from fedsim.participation.devices import Devices
from fedsim.participation.processes.trace import Trace
from fedsim.tabular.cells import find_matching_columns, read_cells

Rows = list[list[Any]]


@dataclass(frozen=True)
class Saved:
    """One way of saving rows. The first row is the header."""

    suffix: str = ".csv"
    encoding: str = "utf-8"
    delimiter: str = ","
    newline: str = "\n"
    quoting: int = csv.QUOTE_MINIMAL
    decimal: str = "."
    thousands: str = ""
    whole: str = ""
    padding: str = ""
    above: tuple[str, ...] = ()
    between: tuple[str, ...] = ()
    below: tuple[str, ...] = ()
    header: Callable[[str], str] = str
    extra: tuple[str, str] | None = None
    sep_line: bool = False
    pack: Callable[[bytes], bytes] = bytes

    def cell(self, value: Any) -> str:
        if isinstance(value, str):
            return self.padding + value
        digits = f"{value:,}" + (self.whole if isinstance(value, int) else "")
        return self.padding + digits.translate({ord(","): self.thousands, ord("."): self.decimal})

    def line(self, cells: list[str]) -> str:
        buffer = io.StringIO()
        csv.writer(buffer, delimiter=self.delimiter, quoting=self.quoting).writerow(cells)
        return buffer.getvalue().removesuffix("\r\n")

    def write(self, folder: Path, rows: Rows) -> Path:
        path = folder / f"file{self.suffix}"
        header, *body = rows
        if self.suffix == ".xlsx":
            book = openpyxl.Workbook()
            book.active.append(["Notes on the next sheet"])
            sheet = book.create_sheet("Data")
            for row in ([[title] for title in self.above] + rows) if self.above else rows:
                sheet.append(row)
            book.save(path)
            return path
        if ".jsonl" in self.suffix:
            lines = [json.dumps(dict(zip(header, row, strict=True))) for row in body]
        else:
            name, value = ([one] for one in self.extra) if self.extra else ([], [])
            first, *others = (self.line([*map(self.cell, row), *value]) for row in body)
            lines = [*self.above, self.line([*map(self.header, header), *name]), first, *self.between, *others]
            lines = [*([f"sep={self.delimiter}"] if self.sep_line else []), *lines, *self.below]
        path.write_bytes(self.pack((self.newline.join(lines) + self.newline).encode(self.encoding)))
        return path


def zipped(content: bytes) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("file.csv", content)
        archive.writestr("__MACOSX/._file.csv", b"\0")
    return buffer.getvalue()


def tarred(content: bytes) -> bytes:
    buffer, member = io.BytesIO(), tarfile.TarInfo("file.csv")
    member.size = len(content)
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


VARIATIONS = {
    "byte order mark": Saved(encoding="utf-8-sig"),
    "CRLF": Saved(newline="\r\n"),
    "CR": Saved(newline="\r"),
    "semicolons": Saved(delimiter=";"),
    "tabs": Saved(delimiter="\t"),
    "commas in a .tsv": Saved(suffix=".tsv"),
    "bars": Saved(delimiter="|"),
    "all quoted": Saved(quoting=csv.QUOTE_ALL),
    "spaces after delimiters": Saved(padding=" "),
    "decimal commas": Saved(delimiter=";", decimal=","),
    "quoted decimal commas": Saved(decimal=","),
    "thousands commas": Saved(thousands=","),
    "thousands points": Saved(delimiter=";", decimal=",", thousands="."),
    "thousands spaces": Saved(delimiter=";", decimal=",", thousands="\u00a0"),
    "thousands apostrophes": Saved(delimiter=";", thousands="'"),
    "sep line": Saved(delimiter=";", sep_line=True),
    "1.0 for 1": Saved(whole=".0"),
    "1,0 for 1": Saved(whole=".0", delimiter=";", decimal=","),
    "title rows": Saved(above=("Report of 2024,,", "")),
    "comments": Saved(above=('# Exported by "a tool, today', "# Source: here"), between=("# checked",)),
    "empty rows": Saved(between=("", "  "), below=(",,", "")),
    "trailing delimiters": Saved(extra=("", "")),
    "extra column": Saved(extra=("Remarks", "checked, twice")),
    "header in capitals": Saved(header=str.upper),
    "header with spaces": Saved(header=lambda name: f" {name.replace('_', ' ').title()} "),
    "suffix in capitals": Saved(suffix=".CSV"),
    "workbook": Saved(suffix=".xlsx"),
    "workbook with a title": Saved(suffix=".xlsx", above=("Report", "")),
    "JSON Lines": Saved(suffix=".jsonl"),
    "compressed JSON Lines": Saved(suffix=".jsonl.gz", pack=gzip.compress),
    "gzip": Saved(suffix=".csv.gz", pack=gzip.compress),
    "bzip2": Saved(suffix=".csv.bz2", pack=bz2.compress),
    "xz": Saved(suffix=".csv.xz", pack=lzma.compress),
    "Zstandard": Saved(suffix=".csv.zst", pack=lambda content: pyarrow.compress(content, "zstd", asbytes=True)),
    "zip": Saved(suffix=".zip", pack=zipped),
    "tar": Saved(suffix=".tar.gz", pack=tarred),
    "gzip without its suffix": Saved(pack=gzip.compress),
    "zip without its suffix": Saved(pack=zipped),
    "tar without its suffix": Saved(pack=tarred),
    "unpacked by a browser": Saved(suffix=".csv.gz"),
}


def read_data(path: Path, label: str = "result") -> list[Any]:
    data = Table(path=str(path), label=label, client="site", features=("dose", "income", "kind")).load(1)
    assert data.test is not None
    return [data.x, data.y, data.order, data.offsets, data.test.x, data.test.y, data.values]


def read_trace(path: Path) -> list[Any]:
    process = Trace(file=str(path), round_s=60).build_unmodified_process(EnvironmentInfo(0, 3))
    return [process.clients, process.start_s, process.end_s]


def read_speeds(path: Path) -> list[Any]:
    clock = Devices(file=str(path)).build_clock(EnvironmentInfo(0, 2))
    return [clock.steps_per_s, clock.up_bytes_per_s, clock.down_bytes_per_s]


TABLE: Rows = [["site", "dose", "income", "kind", "stage", "result"]] + [
    [["Nord", "Süd"][k % 2], k / 4 - 2, 1200 * k + 7, "ab"[k % 3 == 0], [2, 10, 1][k % 3], ["good", "mäßig"][k % 5 < 2]]
    for k in range(20)
]
TRACE: Rows = [["client", "start_s", "end_s"], [0, 0, 1500.5], [2, 600.25, 2400], [1, 1200, 1234567.125]]
SPEEDS: Rows = [["client", "steps_per_s", "up_bytes_per_s", "down_bytes_per_s"], [1, 2.5, 125000, 1000], [0, 4, 9, 8]]
READERS: dict[str, tuple[Rows, Callable[[Path], list[Any]]]] = {
    "table": (TABLE, read_data),
    "table with numeric labels": (TABLE, lambda path: read_data(path, "stage")),
    "trace": (TRACE, read_trace),
    "device speeds": (SPEEDS, read_speeds),
    "edge list": ([["source", "target"], [0, 1], [1, 2], [2, 10]], lambda path: [read_edges(path, 11)]),
}


def assert_identical(found: list[Any], expected: list[Any]) -> None:
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_array_equal(one, other, strict=True)


@pytest.mark.parametrize("variation", VARIATIONS)
@pytest.mark.parametrize("reader", READERS)
@pytest.mark.slow
def test_a_saved_file_reads_like_the_clean_one(reader: str, variation: str, tmp_path: Path) -> None:
    rows, read = READERS[reader]
    clean = read(Saved().write(tmp_path, rows))
    assert_identical(read(VARIATIONS[variation].write(tmp_path, rows)), clean)


def test_the_clean_files_give_the_values_that_were_written(tmp_path: Path) -> None:
    x, y, *_, classes = read_data(Saved().write(tmp_path, TABLE))
    assert x.tolist() == [[row[1], row[2], row[3] == "a", row[3] == "b"] for row in TABLE[1:]]
    assert classes[y].tolist() == [row[5] for row in TABLE[1:]]
    assert read_trace(Saved().write(tmp_path, TRACE))[2].tolist() == [1500.5, 1234567.125, 2400]
    assert [one.tolist() for one in read_speeds(Saved().write(tmp_path, SPEEDS))] == [[4, 2.5], [9, 125000], [8, 1000]]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "cp1252"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_text_file_gives_the_same_tokens_in_every_encoding(encoding: str, newline: str, tmp_path: Path) -> None:
    text = "Ein Kahn fuhr flußabwärts – und zurück.\n" * 9
    (tmp_path / "clean.txt").write_bytes(text.encode())
    (tmp_path / "saved.txt").write_bytes(text.replace("\n", newline).encode(encoding))
    clean, saved = (
        Text(path=name, window=8, clients=2, encoding=stated).load(1, str(tmp_path))
        for name, stated in (("clean.txt", None), ("saved.txt", encoding))
    )
    assert_identical([saved.x, saved.y, saved.num_classes], [clean.x, clean.y, len(set(text))])


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_an_ambiguous_number_is_an_error_that_decimal_resolves(delimiter: str, tmp_path: Path) -> None:
    rows: Rows = [["client", "start_s", "end_s"], *([k % 2, k, f"{k + 10},234"] for k in range(10))]
    path = str(Saved(delimiter=delimiter).write(tmp_path, rows))
    table, trace = Table(path=path, label="client", features=("end_s",), clients=1), Trace(file=path, round_s=1)
    assert [key for key, _ in table.find_problems_in(".")] == ["decimal"]
    with pytest.raises(ScenarioError, match=r":2:1: '10,234'.*`decimal"):
        trace.build_unmodified_process(EnvironmentInfo(0, 2))
    for mark, first, last in (("point", 10234, 19234), ("comma", 10.234, 19.234)):
        assert replace(table, decimal=mark).load(1).x[0, 0] == np.float32(first)
        assert replace(trace, decimal=mark).build_unmodified_process(EnvironmentInfo(0, 2)).end_s.max() == last


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a,b,y\n1.234,2,0\n", 1.234),
        ("a;b;y\n1.234;2,5;0\n", 1234),
        ("a;b;y\n1.234;2.5;0\n", 1.234),
        ("a;b;y\n1,234;2,5;0\n", 1.234),
        ('a,b,y\n"1,234",2.5,0\n', 1234),
        ("a;b;y\n0,234;2;0\n", 0.234),
        ("a;b;y\n1.234;2;0\n", None),
        ('a,b,y\n1.234,"1,2",0\n', None),
    ],
)
def test_other_columns_show_the_decimal_mark(text: str, expected: float | None, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text + text.partition("\n")[2] * 9)
    table = Table(path="t.csv", label="y", clients=1)
    if expected is None:
        assert [key for key, _ in table.find_problems_in(str(tmp_path))] == ["decimal"]
    else:
        assert table.load(1, str(tmp_path)).x[0, 0] == np.float32(expected)


@pytest.mark.parametrize(
    ("content", "key"),
    [
        ("a,y\n1,привет\n".encode("cp1251"), "encoding"),
        ("a,y\n1,Süd\n".encode() + "2,Süd\n".encode("cp1252"), "encoding"),
        (b'a,y\n1,"open\n2,b\n', "path"),
        (b"a,y\n1,b\n3,5,b\n", "path"),
        (b"a,y\n", "path"),
        (b"\x00\x01\x02\xff\xfe\x03", "encoding"),
        (b"PK\x03\x04xl/workbook.xml", "path"),
        (b'{"a": 1, "y": 2}\n{"a": \n', "path"),
        (b"a,b,Y2\n1.5,2,n\n2.5,3,y\n3.5,4,n\n", "label"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_file_that_would_be_misread_is_rejected(content: bytes, key: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_bytes(content)
    assert [found for found, _ in Table(path="t.csv", label="y", clients=1).find_problems_in(str(tmp_path))] == [key]


def test_encoding_delimiter_and_sheet_can_be_given(tmp_path: Path) -> None:
    (tmp_path / "t.dat").write_bytes(("a   y\n" + " 1  привет\n" * 9).encode("cp1251"))
    table = Table(path="t.dat", label="y", clients=1, encoding="cp1251", delimiter=" ")
    assert table.load(1, str(tmp_path)).values.tolist() == ["привет"]
    book = openpyxl.Workbook()
    for sheet, label in ((book.active, "first"), (book.create_sheet("Other"), "second")):
        for row in [["a", "y"], *[[1, label]] * 9]:
            sheet.append(row)
    book.save(tmp_path / "t.xlsx")
    table = Table(path="t.xlsx", label="y", clients=1)
    assert [key for key, _ in table.find_problems_in(str(tmp_path))] == ["sheet"]
    assert replace(table, sheet="Other").load(1, str(tmp_path)).values.tolist() == ["second"]


@pytest.mark.parametrize("suffix", [".csv.gz", ".csv.bz2", ".csv.xz", ".csv.zst", ".zip", ".tgz"])
def test_a_damaged_archive_is_rejected(suffix: str, tmp_path: Path) -> None:
    path = tmp_path / f"t{suffix}"
    path.write_bytes(gzip.compress(b"a,y\n1,2\n")[:-12])
    assert [key for key, _ in Table(path=str(path), label="y", clients=1).find_problems_in(".")] == ["path"]


@pytest.mark.parametrize(
    "text",
    [
        "# a,y\n1,b\n2,c\n",
        '"a","y"\n"r1",1,"b"\n"r2",2,"c"\n',
        "a,y\n1,b,\n2,c,\n",
        "a,y\n1,b\na,y\n2,c\n",
        "a,y\n1,b\n2,c\nTotal,\n",
    ],
    ids=["NumPy", "R", "delimiters only after data", "concatenated", "totals"],
)
def test_layouts_of_other_programs(text: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text)
    cells = read_cells(tmp_path / "t.csv", ["y"], row_names=True)
    assert [cells.get_column(find_matching_columns(cells.names, name)[0]) for name in "ay"] == [["1", "2"], ["b", "c"]]


@pytest.mark.parametrize("form", ["%.18e", "%f", "%d"])
def test_an_edge_list_that_numpy_saved(form: str, tmp_path: Path) -> None:
    np.savetxt(tmp_path / "edges.txt", [[0, 1], [1, 123]], form)
    assert read_edges(tmp_path / "edges.txt", 124).tolist() == [[0, 1], [1, 123]]


@st.composite
def dialects(draw: st.DrawFn) -> Saved:
    def one_of(*values: Any) -> Any:
        return draw(st.sampled_from(values))

    decimal = one_of(".", ",")
    suffix, pack = one_of((".csv", bytes), (".csv.gz", gzip.compress), (".zip", zipped))
    return Saved(
        encoding=one_of("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "cp1252"),
        delimiter=one_of(",", ";", "\t", "|"),
        newline=one_of("\n", "\r\n", "\r"),
        quoting=one_of(csv.QUOTE_MINIMAL, csv.QUOTE_ALL),
        decimal=decimal,
        thousands=one_of("", " ", "'", "," if decimal == "." else "."),
        whole=one_of("", ".0"),
        padding=one_of("", " "),
        above=one_of((), ("Title",), ("Title", ""), ("# one, two", "# three")),
        between=one_of((), ("",), ("# a comment",)),
        header=one_of(str, str.upper, " {} ".format),
        extra=one_of(None, ("", "")),
        sep_line=draw(st.booleans()),
        suffix=suffix,
        pack=pack,
    )


WORDS = st.sampled_from(["None", "NA", "#ff0", "Süd", "a,b", "a;b", 'say "hi"', "two\nlines", "a|b", "y", "€ x", "n/a"])
NUMBERS = st.integers(-(10**7), 10**7) | st.integers(-(10**7), 10**7).map(lambda number: number / 1000)


@settings(max_examples=60, derandomize=True, deadline=None, database=None)
@given(dialects(), st.lists(st.tuples(WORDS, NUMBERS, NUMBERS), min_size=1, max_size=6), st.permutations(range(3)))
@pytest.mark.slow
def test_a_table_in_a_random_dialect_is_read_back(saved: Saved, body: list[Any], order: list[int]) -> None:
    """The only allowed error is an ambiguous decimal mark, and `decimal` must resolve it."""
    body = [*body, ("other", 0, 0)] * 5
    with TemporaryDirectory() as folder:
        path = saved.write(Path(folder), [[row[index] for index in order] for row in [("y", "a", "b"), *body]])
        table = Table(path=str(path), label="y", features=("a", "b"), clients=1, encoding=saved.encoding)
        # NA is a class here, and a repeated number is no code.
        table = replace(table, rename_labels={}, missing_values=())
        if problems := dict(table.find_problems_in(".")):
            assert list(problems) == ["decimal"]
            assert re.search(r"'-?[1-9]\d{0,2}[.,]\d{3}'", problems["decimal"])
            table = replace(table, decimal="point" if saved.decimal == "." else "comma")
        data = table.load(1)
    assert_identical([data.x], [np.array([row[1:] for row in body], np.float32)])
    assert data.values[data.y].tolist() == [row[0] for row in body]


@settings(max_examples=60, derandomize=True, deadline=None, database=None)
@given(st.sampled_from(list(READERS)), st.lists(st.tuples(st.integers(0, 999), st.binary(max_size=3)), max_size=5))
def test_a_damaged_file_is_read_or_rejected_but_never_crashes(reader: str, damages: list[tuple[int, bytes]]) -> None:
    rows, read = READERS[reader]
    with TemporaryDirectory() as folder:
        path = Saved().write(Path(folder), rows)
        content = path.read_bytes()
        for place, new in damages:
            start = place % len(content)
            content = content[:start] + new + content[start + 1 :]
        path.write_bytes(content)
        try:
            outcome = bool(read(path))
        except ScenarioError as error:
            outcome = error.exit_code == 2
    assert outcome
