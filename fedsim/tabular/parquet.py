"""Read a Parquet file, as a frame or as columns of text."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.tabular.cells import TableCells
from fedsim.tabular.errors import ReadError
from fedsim.tabular.header import strip_and_normalize_unicode

if TYPE_CHECKING:
    import pandas as pd


def is_parquet(path: Path) -> bool:
    """Return whether the file name ends in .parquet or .pq."""
    return path.suffix.lower() in (".parquet", ".pq")


def read_frame(path: Path) -> pd.DataFrame:
    """Read a Parquet file. Raise ReadError if it is none."""
    import pandas as pd
    import pyarrow

    try:
        return pd.read_parquet(path).rename(columns=str)
    except (OSError, ValueError, pyarrow.ArrowException) as error:
        raise ReadError(path, f"cannot be read as Parquet: {error}") from error


def read_parquet_cells(path: Path, partition: Mapping[str, str]) -> TableCells:
    """Return the columns, any named index and the keys of `partition` as text. The `lines` count the rows from 1."""
    from fedsim.tabular.arrow_reader import ArrowColumn

    frame = read_frame(path)
    if named := [name for name in frame.index.names if isinstance(name, str) and name not in frame.columns]:
        frame = frame.reset_index(named)
    frame = frame.assign(**{key: value for key, value in partition.items() if key not in frame.columns})
    cells = TableCells(path, tuple(map(strip_and_normalize_unicode, frame.columns)), 0, None)
    cells.columns = [ArrowColumn(_format_column(series)) for _, series in frame.items()]
    cells.lines = np.arange(len(frame)) + 1
    cells.float_columns = {index for index, dtype in enumerate(frame.dtypes) if dtype.kind == "f"}
    return cells


def _format_column(series: pd.Series[Any]) -> Any:
    import pyarrow as pa
    import pyarrow.compute as pc

    # As text, pyarrow gives a duration no unit, and cannot write lists.
    if series.dtype.kind == "m" or series.dtype == object:
        series = series.astype(object).map(str, na_action="ignore")
    values = pa.Table.from_pandas(series.to_frame("values"), preserve_index=False).column(0)
    texts = values.cast(pa.string())
    if pa.types.is_temporal(values.type):
        texts = pc.replace_substring_regex(texts, r"\.0+$", "")
    return texts.fill_null("")
