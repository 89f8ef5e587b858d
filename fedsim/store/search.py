"""Finding runs again: by words, by tag, and by the folder that the runs of a comparison or sweep share."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from sqlalchemy import and_, select, true

from fedsim.metrics.address import file_of
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.tags import tags_of

RUNS = schema.runs.c

ARCHIVED = "archived"
"""The tag of runs that lists leave out unless they are asked for them."""


@dataclass(frozen=True)
class Filter:
    """Which runs: `text` is words that are all found in one, `beside` a run whose group is meant; the others are exact.

    None lets all through, but for archived runs: they are found by their tag alone.
    """

    text: str | None = None
    strategy: str | None = None
    status: str | None = None
    seed: str | None = None
    tag: str | None = None
    beside: str | None = None


class Found(NamedTuple):
    """A run that was found, with its tags and their notes; `home` is the folder of the store's file."""

    run: str
    folder: str = ""
    home: str = ""
    tags: Mapping[str, str] = MappingProxyType({})

    @property
    def group(self) -> str:
        """The name of the study that it belongs to; empty for one that belongs to none."""
        return os.path.basename(_study(self.folder, self.home))

    @property
    def tagged(self) -> str:
        """What a list shows of the tags."""
        return ", ".join(f"{tag} ({note})" if note else tag for tag, note in self.tags.items())


def found(store: Store, which: Filter) -> list[Found]:
    """Return the runs that a filter lets through, the latest first.

    Words are looked for in id, name, strategy, seed, status, folder, group, tags and notes, whatever their case.
    """
    exact = [RUNS[name] == value for name in ("strategy", "status", "seed") if (value := getattr(which, name))]
    query = select(RUNS.run, RUNS.name, RUNS.strategy, RUNS.seed, RUNS.status, RUNS.folder)
    query = query.where(and_(true(), *exact)).order_by(RUNS.started.desc(), RUNS.run)
    with store.reading() as connection:
        rows = connection.execute(query).cursor.fetchall()  # thousands: wrapping each would take longer than reading it
        together = connection.execute(select(RUNS.folder).where(RUNS.run == which.beside)).scalar() or ""
    tags, home, words = tags_of(store), _home(store), (which.text or "").casefold().split()
    place = _study(together, home)
    kept = []
    for row in rows:
        own = tags.get(row[0], {})
        if (which.tag is not None and which.tag not in own) or (which.tag != ARCHIVED and ARCHIVED in own):
            continue
        if which.beside is not None and row[0] != which.beside and (not place or _study(row[5], home) != place):
            continue
        one = Found(row[0], row[5], home, own)
        if words:
            text = "\n".join((*row, one.group, one.tagged)).casefold()
            if not all(word in text for word in words):
                continue
        kept.append(one)
    return kept


def _home(store: Store) -> str:
    """Return the folder of a store's file: runs beside it are nobody's members."""
    file = file_of(store.url)
    return "" if file is None else str(file.absolute().parent)


def _study(folder: str, home: str) -> str:
    """Return the folder that a run of a comparison or sweep shares with the others; nothing for a single run.

    Single runs lie beside their store, or in `runs`, where they go by default.

    Older stores hold folders as they were given: one may be relative to where its run began.

    >>> _study("/runs/digits/fedavg-1", "/runs"), _study("/runs/digits", "/runs"), _study("", "/runs")
    ('/runs/digits', '', '')
    >>> _study("runs/digits/fedavg-1", "/here/runs"), _study("runs/digits", "/here/runs")
    ('runs/digits', '')
    >>> _study("/here/runs/digits/fedavg-1", "/here/db"), _study("/here/runs/digits", "/here/db")
    ('/here/runs/digits', '')
    """
    parent = os.path.dirname(folder)
    return "" if parent == home or os.path.basename(parent) == "runs" or home.endswith(f"{os.sep}{parent}") else parent
