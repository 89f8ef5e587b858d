"""pyarrow's path for clean files gives the result of the row-by-row reader, including warnings and errors."""

from dataclasses import asdict
from random import Random

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.data.reading.column_parser import TableParser
from fedsim.data.reading.table_file import open_table
from fedsim.tabular import cells
from fedsim.tabular.arrow_reader import ArrowColumn
from fedsim.tabular.formats import TableFormatOptions
from fedsim.tabular.numbers import NumberParser

pytestmark = pytest.mark.slow

KINDS = [
    lambda rng: repr(rng.gauss(0, 1) * 10 ** rng.randint(-9, 9)),
    lambda rng: str(rng.randint(-3, 3)),
    lambda rng: f"{rng.uniform(1, 999):.3f}",
    lambda rng: f"{rng.uniform(-999, -1):.3f}".replace(".", ","),
    lambda rng: f"{rng.uniform(0, 9):.2f}".replace(".", ","),
    lambda rng: f"{rng.uniform(0, 1e5):,.1f}",
    lambda rng: rng.choice(["True", "false"]),
    lambda rng: rng.choice(["Nord", "Süd", "none", "a b", "2024-01-31", "y1", "#f00"]),
]
ODD_CELLS = [
    "",
    " ",
    "?",
    "NA",
    "n/a",
    "nan",
    "-inf",
    "1e999",
    "+1",
    " 2 ",
    ".5",
    "5.",
    "1_0",
    "0x1f",
    "１",
    "nan(1)",
    "1 234",
]
ODD_CELLS += ["+nan", "-nan", "NaN", "NAN", "1e+3"]
ODD_CELLS += ["0.125", "01.250", "1234.567", "1.234e2", "1,5", "-0", '5"', "two\nlines", "word", "1e-5", "\u00a0"]
ODD_LINES = ["", "{gaps}", "# a comment", "# a{gaps}", "{header}", "1", '"open', "Total{gaps}", "Average{gaps}1"]


def write_random_table(path, rng):
    delimiter, kinds = rng.choice(",;\t|"), rng.choices(KINDS, k=3)
    rows = [[kind(rng) for kind in kinds] for _ in range(12)]
    for _ in range(rng.choice([0, 1, 3])):
        rng.choice(rows)[rng.randrange(3)] = rng.choice(ODD_CELLS)
    quote_all = rng.random() < 0.2
    lines = [
        delimiter.join('"' + c.replace('"', '""') + '"' if quote_all or {delimiter, "\n"} & set(c) else c for c in row)
        for row in [rng.sample(["a", "site", "y"], 3), *rows]
    ]
    if rng.random() < 0.3:
        lines.insert(rng.choice([0, 1, 5, 13]), rng.choice(ODD_LINES).format(gaps=delimiter * 2, header=lines[0]))
    newline = rng.choice(["\n", "\r\n", "\r"])
    path.write_bytes((newline.join(lines) + newline * rng.randrange(3)).encode())


def attempt(read):
    try:
        return asdict(read())
    except ScenarioError as error:
        return str(error)


def read_everything(path, texts):
    dialect = TableFormatOptions(text_columns=tuple(texts.values()))
    try:
        table = cells.read_cells(path, ["y"], dialect)
    except ScenarioError as error:
        return str(error), False
    found = [table.lines, table.skipped, table.quote_warning, table.irregular]
    for index, column in enumerate(table.columns):
        found += [column.tolist(), attempt(lambda index=index: NumberParser(table).parse(index))]

    def parse():
        files = [open_table(path, "y", "site", (), dialect, None)] * 2
        return TableParser(files, "y", "site", "all", "impute", {}, texts).parse()

    return [*found, attempt(parse)], isinstance(table.columns[0], ArrowColumn)


@pytest.mark.parametrize("seeds", [range(100), pytest.param(range(100, 500), marks=pytest.mark.full)])
def test_both_paths_read_random_tables_alike(seeds, tmp_path, monkeypatch):
    path, fast_reads = tmp_path / "t.csv", 0
    for seed in seeds:
        write_random_table(path, Random(seed))
        texts = {"text": "a"} if seed % 4 == 0 else {}
        monkeypatch.setattr(cells, "MIN_FAST_CHARACTERS", 1 << 60)
        slow, _ = read_everything(path, texts)
        monkeypatch.setattr(cells, "MIN_FAST_CHARACTERS", 0)
        fast, is_fast = read_everything(path, texts)
        np.testing.assert_equal(fast, slow, err_msg=f"seed {seed}: {path.read_bytes()!r}")
        fast_reads += is_fast
    assert fast_reads > len(seeds) / 2


@pytest.mark.parametrize("last", ["n/a,s9,", pytest.param("Total,,3", marks=pytest.mark.full)])
def test_both_paths_read_a_file_of_several_blocks_alike(last, tmp_path, monkeypatch):
    path, rng = tmp_path / "t.csv", Random(0)
    path.write_text("a,site,y\n" + "".join(f"{rng.random():.99f},s{k // 4000},{k % 3}\n" for k in range(11_000)) + last)
    fast, is_fast = read_everything(path, {})
    monkeypatch.setattr(cells, "MIN_FAST_CHARACTERS", 1 << 60)
    assert is_fast
    np.testing.assert_equal(fast, read_everything(path, {})[0])


def test_columns_that_are_parsed_on_demand_equal_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(cells, "MIN_FAST_CHARACTERS", 0)
    monkeypatch.setattr(cells, "_MIN_WIDE_COLUMNS", 3)
    path, lazy_reads = tmp_path / "t.csv", 0

    def read(**options):
        table = cells.read_cells(path, ["y"], **options)
        is_lazy = "_UnparsedColumn" in {type(column).__name__ for column in table.columns}
        return [table.lines.tolist(), table.skipped, [column.tolist() for column in table.columns]], is_lazy

    for seed in range(200):
        write_random_table(path, Random(seed))
        if b'"open' not in path.read_bytes():
            found, is_lazy = read(needs_all=False)
            assert found == read()[0], f"seed {seed}"
            lazy_reads += is_lazy
    assert lazy_reads > 20
