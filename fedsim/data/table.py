"""The dataset `table`: a CSV or Parquet file with a column to learn."""

from __future__ import annotations

import csv
import gzip
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt, MinLen

from fedsim.core import ScenarioError
from fedsim.core.config.inputs import InputPath, place_of
from fedsim.core.config.plain import LATER
from fedsim.data.partitioned import Partitioned, apart
from fedsim.data.partitions import IID, AnyDealing
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.arrays import deal
from fedsim.data.reading.frames import CLIENT, Columns, arrays_of, left_out, twice
from fedsim.data.reading.normalise import Normalise, normalised
from fedsim.plugins.suggestions import did_you_mean

if TYPE_CHECKING:
    import pandas as pd

LISTED = 12
"""Columns that a message lists."""
READ = 16_000_000
"""Bytes of a file that is read whole to see whether it can be learnt from."""
PIXELS = 49
"""So many columns of whole numbers from 0 to 255 are taken for an image: the smallest that are in use have 7 x 7."""
LOOKED_AT = 1_000
"""Rows of a CSV file that show whether its columns are pixels."""
PACKED = (".bz2", ".zip", ".xz", ".zst", ".tar")
"""Files whose lines nobody sees."""


@dataclass(frozen=True, kw_only=True)
class Table:
    """A CSV file with a header, or a Parquet file (.parquet, .pq): a row is an example, its numbers the features.

    What is learnt follows the label column: text, whole numbers and yes or no (bool) are classes; numbers with a
    decimal point are learnt as numbers, by squared error. `task: {loss: mse}` learns whole numbers as numbers too.
    """

    dataset: Literal["table"] = "table"
    path: InputPath
    """The file, relative to the scenario file."""
    label: Annotated[str, MinLen(1)]
    """The column to learn."""
    features: Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The columns to learn from, numbers; the default is every other column of numbers that has a name."""
    client: Annotated[str, MinLen(1)] | None = None
    """The column that says whose each row is: one client for each distinct value, the smallest first."""
    clients: Annotated[int, Ge(1)] | None = None
    """How many clients share the rows; with `client` they are counted."""
    partition: AnyDealing = IID
    """How the rows are dealt to them, where no column says whose they are."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """Held out for the global evaluation: at random, of each class its share; with `client`, of each client."""

    divide_by: Annotated[float, Gt(0)] | None = field(default=None, metadata=LATER)
    """Features are divided by this, e.g. 255 for pixels; null: as they are."""
    normalise: Normalise = None
    """{mean: [...], std: [...]}, one number a feature, or `channel` for those of the training rows; null: as is."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = field(default=None, metadata=LATER)
    """Share of its examples that each client holds out for itself, by key, on which `evaluate.clients` judges; null:
    none."""

    @property
    def num_clients(self) -> int | None:
        """N, or None when only the file knows it."""
        return self.clients

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that do not fit together."""
        if self.clients is None and self.client is None:
            yield "clients", "say how many clients share the rows, or which column says whose each row is (`client`)"
        if self.client is not None and not isinstance(self.partition, Iid):
            yield "partition", f"the column {self.client} says whose each row is; leave one of the two out"
        for place, name in enumerate(self.features or ()):
            if name in (self.features or ())[:place]:
                yield f"features.{place}", f"{name} is there twice"
            elif name in (self.label, self.client):
                yield f"features.{place}", f"{name} is {'the label' if name == self.label else 'the client'}"
        if self.client == self.label:
            yield "client", f"{self.client} is the label"

    def problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield (key, message) when the file is not there or cannot be read, and for columns that it has not.

        Gaps and text among numbers are told of files up to `READ` bytes; of larger ones when the run reads them.
        """
        wrong = list(self._wrong(folder))
        yield from wrong or self._unfit(place_of(self.path, folder))

    def scale_problems_in(self, folder: str, *, tokens: bool) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for columns that look like pixels of images."""
        if self.divide_by is not None or self.normalise is not None or any(self._wrong(folder)):
            return
        path = place_of(self.path, folder)
        if _is_parquet(path) and path.stat().st_size > READ:
            return
        try:
            rows = self._read(path, LOOKED_AT)
            x = arrays_of(rows, Columns(self.label, self.features, self.client), str(path), partial(_line, path))[0][
                "x"
            ]
        except ScenarioError:  # told by problems_in, or by the run
            return
        if x.shape[1] >= PIXELS and 127 < x.max() <= 255 and x.min() >= 0 and np.array_equal(x, np.floor(x)):
            text = f"{path}: {x.shape[1]} columns hold whole numbers from 0 to 255, as images do: write"
            yield "divide_by", f"{text} `divide_by: 255` to train on [0, 1], or `divide_by: 1` to leave them so"

    def _read(self, path: Path, rows: int | None = None) -> pd.DataFrame:
        """Return the first rows (None: all); columns that are asked for may be the index of a Parquet file."""
        frame = _read(path, rows)
        asked = (self.label, self.client, *(self.features or ()))
        inside = [name for name in frame.index.names if name is not None and name in asked]
        return frame.reset_index(inside) if inside else frame

    def _unfit(self, path: Path) -> Iterator[tuple[str, str]]:
        if path.stat().st_size > READ:
            return
        try:
            arrays_of(
                self._read(path), Columns(self.label, self.features, self.client), str(path), partial(_line, path)
            )
        except ScenarioError as error:
            key, _, text = str(error).removeprefix("data.").partition(": ")
            yield key, text

    def _wrong(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield what the file's columns tell."""
        path = place_of(self.path, folder)
        if not path.is_file():
            kind = "is a folder" if path.is_dir() else "is not there"
            yield "path", f"{path} {kind}; expected a CSV or Parquet file"
            return
        try:
            columns = _columns(path, Columns(self.label, self.features, self.client))
        except ScenarioError as error:
            yield "path", str(error).removeprefix("data.path: ")
            return
        named = [("label", self.label), *([("client", self.client)] if self.client else [])]
        for key, name in (*named, *((f"features.{k}", name) for k, name in enumerate(self.features or ()))):
            if name not in columns:
                hint = did_you_mean(name, columns)
                yield key, f"{path} has no column {name!r}{hint or f'; it has {listed(columns)}'}"

    def columns(self, folder: str) -> tuple[tuple[str, ...], dict[str, str]]:
        """Return the features, and why each other column is left out, of a file that `load` has read."""
        path = place_of(self.path, folder)
        frame, columns = self._read(path), Columns(self.label, self.features, self.client)
        names = arrays_of(frame, columns, str(path), partial(_line, path))[2]
        return names, left_out(frame, columns, names)

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the file and deal its rows."""
        for key, message in self._wrong(folder):
            raise ScenarioError(f"data.{key}: {message}")
        path = place_of(self.path, folder)
        columns = Columns(self.label, self.features, self.client)
        arrays, numbers, _ = arrays_of(self._read(path), columns, str(path), partial(_line, path))
        texts = None
        if arrays["y"].dtype.kind == "U":
            texts, arrays["y"] = np.unique(arrays["y"], return_inverse=True)
        pooled = deal(
            arrays,
            str(path),
            clients=self.clients,
            partition=self.partition if self.client is None else Natural(column=CLIENT),
            test_fraction=self.test_fraction,
            divisor=self.divide_by or 1.0,
            seed=seed,
            numbers=numbers,
            texts=texts,
        )
        return normalised(apart(pooled, self.test_per_client, seed), self.normalise)


def listed(names: Sequence[str]) -> str:
    """Return the first names, apart by commas."""
    return ", ".join(names[:LISTED]) + (", ..." if len(names) > LISTED else "")


def _line(path: Path, row: int) -> str:
    """Return where a row of a file stands: in a CSV file its line as an editor counts, blank ones too."""
    if _is_parquet(path) or path.suffix.lower() in PACKED:
        return f"row {row}"
    before, begins = -2, 1
    opened = gzip.open if path.suffix == ".gz" else open
    # only as far as the row: the file may be larger than the memory
    with opened(path, "rt", encoding="utf-8", errors="replace", newline="") as file, suppress(csv.Error):
        records = csv.reader(file, delimiter=_separator(path), skipinitialspace=True)
        for record in records:  # an error: a field that is too long for this reader
            before += len(record) > 1 or bool("".join(record).strip())
            if before == row:
                return f"line {begins}"
            begins = records.line_num + 1
    return f"row {row}"


def _separator(path: Path) -> str:
    return "\t" if ".tsv" in path.suffixes else ","


def _is_parquet(path: Path) -> bool:
    return path.suffix.lower() in (".parquet", ".pq")


def _columns(path: Path, asked: Columns) -> list[str]:
    if _is_parquet(path):
        import pyarrow as arrow
        from pyarrow.parquet import read_schema

        try:
            return [str(name) for name in read_schema(path).names]
        except (OSError, arrow.ArrowException) as error:
            raise ScenarioError(f"{path} cannot be read as Parquet: {_first_line(error)}") from error
    # pandas would call the second `a` a.1
    names = _csv(path, nrows=1, header=None, dtype=str, keep_default_na=False).iloc[0].tolist()
    for name in twice(names, asked):
        raise ScenarioError(f"{path} has two columns called {name!r}; rename one")
    return [str(name) for name in _csv(path, nrows=0).columns]


def _read(path: Path, rows: int | None = None) -> pd.DataFrame:
    """Return the first rows of a CSV file (None: all), or a whole Parquet file."""
    if not _is_parquet(path):
        return _csv(path, rows)
    from pandas import read_parquet

    frame: pd.DataFrame = read_parquet(path).rename(columns=str)  # which may be numbers
    return frame


def _csv(path: Path, nrows: int | None = None, **more: Any) -> pd.DataFrame:
    import pandas as pd

    try:
        frame: pd.DataFrame = pd.read_csv(path, sep=_separator(path), nrows=nrows, skipinitialspace=True, **more)
    except (OSError, ValueError, EOFError, pd.errors.ParserError) as error:
        raise ScenarioError(f"data.path: {path} cannot be read as CSV: {_first_line(error)}") from error
    return frame


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]
