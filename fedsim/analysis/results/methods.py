"""The one description of a method: its name, its style, the folders of its runs, and how it was prepared.

Programs look an entry up by its *label*, such as `fedstale:beta=0.3`. Every view shows its *name*, such as
FedStale (β = 0.3). `facts.py` derives its caveats.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import chain, count
from typing import Any

from fedsim.scenario import slugify

NUM_COLORS = 8
_SALT = 489191
"""With this salt, the methods that are compared most often prefer different styles."""
COLLAPSED = "collapsed"
"""The verdict on a tuning whose choice collapsed or diverged on a compared seed."""


@dataclass(frozen=True)
class Preparation:
    """How one method was prepared in one setting.

    Attributes
    ----------
    chosen_by : the metric and the data that chose its values.
    trials : the `values` and `score` as text, and the ids of the `runs`, of each trial. The best comes first.
    """

    knows_probabilities: bool = False
    chosen_by: str = ""
    verdict: str = "not tuned"
    trials: tuple[Mapping[str, Any], ...] = ()
    caveats: Sequence[str] = ()


@dataclass(frozen=True)
class TuningMargin:
    """An allowance for what more tuning could still gain, in the unit of the `metric` that scored the trials."""

    metric: str
    value: float


@dataclass(frozen=True)
class Method:
    """A method as every view shows it.

    Attributes
    ----------
    style : the number that selects its color and dash.
    preparation : None if no comparison has recorded one.
    conditions : what it does not share with its rivals, such as "different data".
    margin : None if it is unknown.
    """

    name: str
    style: int = 0
    preparation: Preparation | None = None
    conditions: str = ""
    margin: TuningMargin | None = None

    @property
    def smaller_rate(self) -> str | None:
        """The rate to try instead, as in "client.lr=0.1", if its tuned settings have collapsed."""
        if self.preparation is None or self.preparation.verdict != COLLAPSED:
            return None
        return str(self.preparation.trials[0].get("smaller", ""))

    @property
    def title(self) -> str:
        """The name in a table's row."""
        return f"{self.name} [{self.conditions}]" if self.conditions else self.name


def add_setting(name: str, setting: str) -> str:
    """Name a method in one of several settings."""
    return f"{name}, {setting}" if setting else name


def name_run_folder(label: str) -> str:
    """Return the start of a run folder's name. A long label is cut, but keeps the seed at its end.

    >>> name_run_folder("fedstale:beta=0.3-seed1"), name_run_folder("x" * 99 + "-seed12")[-9:]
    ('fedstale-beta-0.3-seed1', 'xx-seed12')
    """
    name = slugify(label)
    seed = re.search(r"seed\d+$", label)
    return name if seed is None or name.endswith(seed[0]) else f"{slugify(label[: seed.start()])}-{seed[0]}"


def assign_styles(names: Iterable[str], taken: Mapping[str, int] | None = None) -> dict[str, int]:
    """Add a style for each new name to `taken`: the one that its hash selects, or else the next free one.

    >>> assign_styles(["SCAFFOLD", "FedAvg"])["FedAvg"] == assign_styles(["FedAvg"])["FedAvg"]
    True
    """
    styles = dict(taken or {})
    for name in sorted({*names} - styles.keys(), key=lambda name: (len(name), name)):
        preferred = sha256(f"{_SALT}{name.partition(' (')[0]}".encode(errors="replace")).digest()[0]
        candidates = chain(((preferred + step) % NUM_COLORS for step in range(NUM_COLORS)), count(NUM_COLORS))
        used = {*styles.values()}
        styles[name] = next(style for style in candidates if style not in used)
    return styles
