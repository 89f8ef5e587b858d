"""The dataset `table`: a CSV, Excel, JSON, JSON Lines or Parquet file with one example per row or per window."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.table_options import TableOptions


@dataclass(frozen=True, kw_only=True)
class Table(TableOptions):
    """A table with one example per row: CSV or other delimited text, Excel (.xlsx), JSON, JSON Lines or Parquet.

    The delimiter, decimal mark and header row are detected. By default, the features are the
    columns of numbers. Text, booleans and whole numbers in the label column are classes, and other numbers are
    regression targets. `task: {loss: mse}` makes whole numbers regression targets too. For the model `huggingface`,
    the input is the column `text`, or the columns `prompt` and `response`. With `window`, an example is a window of
    consecutive rows.
    """

    dataset: Literal["table"] = "table"

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for conflicting options of a tabular dataset."""
        from fedsim.data.reading.table_checks import find_option_problems

        yield from find_option_problems(self)

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the files of each key that names a folder, so that the scenario hash covers them."""
        from fedsim.data.reading.table_folder import list_table_files
        from fedsim.data.reading.table_parsing import resolve_paths

        folders = {key: path for key, path in resolve_paths(self, folder).items() if path.is_dir()}
        return {key: {file.name: file for file in list_table_files(path)} for key, path in folders.items()}

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Read the table files, and yield a (scenario key, error message) pair if they cannot be used."""
        from fedsim.data.reading.table_checks import find_file_problems
        from fedsim.data.reading.table_parsing import list_ambiguities, parse_table

        yield from list(find_file_problems(self, folder)) or list_ambiguities(self, parse_table(self, folder))[:1]

    def find_scale_problems_in(self, folder: str, *, tokens: bool) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the features look like unscaled pixels."""
        from fedsim.data.reading.table_checks import find_unscaled_pixels

        yield from find_unscaled_pixels(self, folder)

    def find_warnings_in(self, folder: str, seed: int, answers: str | None = None) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, warning) pairs for a table's dropped columns and rows, and for likely mistakes in it.

        Parameters
        ----------
        folder : the folder where relative paths start.
        seed : the seed of the split into training and test rows.
        answers : the kind of model output that the loss expects, such as `classes`. None if the scenario names no loss.
        """
        from fedsim.data.reading.table_checks import find_table_warnings

        yield from find_table_warnings(self, folder, seed, answers)

    def load(self, seed: int, folder: str = ".", answers: str | None = None) -> Partitioned:
        """Read the table, hold out a test set, partition the rows among the clients, and encode the features.

        Parameters
        ----------
        seed : determines the test split and the partition.
        folder : where relative paths start.
        answers : the kind of output that the scenario's loss expects, such as `classes`, if it names a loss. This
            decides whether labels such as 1.0 are classes.

        Raises
        ------
        ScenarioError : a file cannot be read, or its columns cannot be used.
        """
        from fedsim.data.reading.table_loading import load_table

        return load_table(self, seed, folder, answers, None)
