"""The dataset `letter`: tabular letter recognition with 26 classes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.data.fetched.tables import DownloadedTable


@dataclass(frozen=True, kw_only=True)
class Letter(DownloadedTable):
    """Letter recognition: a table of 20,000 capital letters with 16 integer features each, from the KEEL repository.

    Frey and Slate, "Letter recognition using Holland-style adaptive classifiers", Machine Learning 6, 1991.
    """

    dataset: Literal["letter"] = "letter"
    num_rows: ClassVar[int] = 20_000
