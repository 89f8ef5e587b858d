"""The state of a study's tuning, ready to be shown. The study keeps it up to date in its plan.

It has a key of its own there, which earlier releases ignore, and so reaches a service or a database as the plan does.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from fedsim.run_folder.discovery import EMPTY_PLAN, PLAN_FILE
from fedsim.run_folder.state import read_json
from fedsim.system.files import atomic_write

TUNING_KEY = "tuning"
TuningState = Literal["running", "interrupted", "finished"]


@dataclass(frozen=True)
class MapCell:
    """The trials at one pair of rates, of which the cell shows the best.

    Attributes
    ----------
    x, y : the indices of the rates on the map's axes.
    values : the values of the trial shown, as text.
    score : its mean over its seeds as text, or "" if it has failed or has not ended.
    strength : its rank among the map's cells, up to 1 for the best.
    runs : the ids of its runs.
    pending : the names of the folders of the cell's runs that have not ended.
    """

    x: int
    y: int
    values: str
    score: str = ""
    strength: float = 0.0
    is_leader: bool = False
    has_failed: bool = False
    runs: tuple[str, ...] = ()
    pending: tuple[str, ...] = ()


@dataclass(frozen=True)
class MapAxis:
    """A tuned key and its values as text. A method with one key has no name for the second axis."""

    name: str = ""
    ticks: tuple[str, ...] = ("",)


@dataclass(frozen=True)
class SearchMap:
    """One method's search in one setting.

    Attributes
    ----------
    done, budget, failed : numbers of runs.
    score : the name of the metric that scores the trials.
    best, leader, margin : the leading trial's score and values, and the tuning margin, as text. Each is "" if unknown.
    """

    name: str
    done: int
    budget: int
    failed: int = 0
    score: str = ""
    best: str = ""
    leader: str = ""
    margin: str = ""
    x: MapAxis = MapAxis()
    y: MapAxis = MapAxis()
    cells: tuple[MapCell, ...] = ()


@dataclass(frozen=True)
class TuningBoard:
    """All searches of the study in a folder called `study`. `updated` is a Unix time."""

    study: str
    state: TuningState
    updated: float
    searches: tuple[SearchMap, ...]


def write_board(study: Path, board: TuningBoard | None) -> None:
    """Put the state of the tuning into a study's plan, or remove it."""
    plan = read_json(study / PLAN_FILE) or json.loads(EMPTY_PLAN)
    if board is not None:
        plan[TUNING_KEY] = asdict(board)
    elif plan.pop(TUNING_KEY, None) is None:
        return
    atomic_write(study / PLAN_FILE, json.dumps(plan).encode())
