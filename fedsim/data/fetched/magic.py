"""The dataset `magic`: tabular binary classification of events in the MAGIC gamma telescope."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.data.fetched.tables import DownloadedTable


@dataclass(frozen=True, kw_only=True)
class Magic(DownloadedTable):
    """The MAGIC gamma telescope dataset: 19,020 events with 10 features each, labeled gamma or hadron.

    The table comes from the KEEL repository.

    Bock et al., "Methods for multidimensional event classification", Nuclear Instruments and Methods A 516, 2004.
    """

    dataset: Literal["magic"] = "magic"
    num_rows: ClassVar[int] = 19_020
