"""The dataset `mushroom`: tabular classification of mushrooms as edible or poisonous."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.data.fetched.tables import FetchedTable


@dataclass(frozen=True, kw_only=True)
class Mushroom(FetchedTable):
    """A table of 5,644 mushrooms, labeled edible or poisonous, with 22 one-hot encoded categorical features.

    Schlimmer, "Mushroom", UCI 1981. This copy, from the KEEL repository, omits the rows that have missing values.
    """

    dataset: Literal["mushroom"] = "mushroom"
    rows: ClassVar[int] = 5_644
