"""client_values.csv: the values that a rule reports for each client, in the rounds with an evaluation."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids
from fedsim.core.run_files import CLIENT_VALUES
from fedsim.metrics.csv_escaping import escape_spreadsheet_formula
from fedsim.run_folder.formats.scalars import RoundLog

if TYPE_CHECKING:
    import pandas as pd

_ORDERINGS = ("cluster_leaves",)
"""Arrays that list the clients in some order, instead of giving a value to each."""


class ClientValuesWriter(RoundLog):
    """Writes one line per round, client and name."""

    header = "round,client,metric,value\n"

    def add(self, round: int, vectors: Mapping[str, npt.NDArray[Any]], num_clients: int, cohort: Ids) -> None:
        """Append the arrays with one value per client or per participant. Others go only to the database."""
        owners: dict[tuple[int, ...], Ids | range] = {(len(cohort),): cohort, (num_clients,): range(num_clients)}
        text = io.StringIO()
        for name, vector in vectors.items():
            if (shape := np.shape(vector)) in owners and name not in _ORDERINGS:
                metric = escape_spreadsheet_formula(" ".join(name.split()))
                pairs = zip(np.asarray(owners[shape]).tolist(), np.asarray(vector, np.float64).tolist(), strict=True)
                csv.writer(text, lineterminator="\n").writerows(
                    (round, client, metric, value) for client, value in pairs
                )
        self.append(text.getvalue())


def read_client_values(folder: Path) -> pd.DataFrame:
    """Return a run folder's values as a frame, which is empty if the rule reported none."""
    import pandas as pd

    path = folder / CLIENT_VALUES
    source = path if path.is_file() else io.StringIO(ClientValuesWriter.header)
    # The parser of pandas 2 may get the last bit wrong.
    return pd.read_csv(source, converters={"metric": str, "value": float})
