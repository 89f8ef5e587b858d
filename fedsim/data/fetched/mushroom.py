"""The dataset `mushroom`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.data.fetched.tables import FetchedTable


@dataclass(frozen=True, kw_only=True)
class Mushroom(FetchedTable):
    """Mushrooms: 22 one-hot encoded categorical features, 5,644 rows, edible or poisonous; from KEEL.

    Schlimmer, "Mushroom", UCI 1981; KEEL leaves out the rows that have missing values.
    """

    dataset: Literal["mushroom"] = "mushroom"
    rows: ClassVar[int] = 5_644
