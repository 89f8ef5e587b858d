"""The dataset `mushroom`: tabular classification of mushrooms as edible or poisonous."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.data.fetched.tables import DownloadedTable


@dataclass(frozen=True, kw_only=True)
class Mushroom(DownloadedTable):
    """A table of 5,644 mushrooms, labeled edible or poisonous, with 22 one-hot encoded categorical features.

    Schlimmer, "Mushroom", UCI 1981. This copy, from the KEEL repository, omits the rows that have missing values.
    """

    dataset: Literal["mushroom"] = "mushroom"
    num_rows: ClassVar[int] = 5_644
