"""The table reader of release 0.2. It is used only to resume and verify the runs of that release.

It lets pandas infer the types. For example, it reads the clients 1.1 and 1.10 as one client. Do not change it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedsim.core import ScenarioError
from fedsim.data.reading.dataframes import ColumnNames, convert_dataframe_to_arrays
from fedsim.data.reading.table_file import is_parquet


def read_table_as_in_version_0_2(path: Path, columns: ColumnNames) -> tuple[dict[str, Any], bool]:
    """Read a data table with the parsing rules of fedsim 0.2, so that runs saved by that release load the same data.

    Return the arrays x, y and client, and whether y holds regression targets.
    """
    import pandas as pd

    try:
        if is_parquet(path):
            frame = pd.read_parquet(path).rename(columns=str)
        else:
            frame = pd.read_csv(path, sep="\t" if ".tsv" in path.suffixes else ",", skipinitialspace=True)
    except (OSError, ValueError, EOFError) as error:
        raise ScenarioError(f"data.path: {path} cannot be read: {error}") from error
    wanted = (columns.label, columns.client, *(columns.features or ()))
    in_index = [name for name in frame.index.names if name is not None and name in wanted]
    frame = frame.reset_index(in_index) if in_index else frame
    return convert_dataframe_to_arrays(frame, columns, str(path), lambda row: f"row {row}")[:2]
