"""Who a client is. Every file that mentions clients finds them here.

A client has a position, from 0, which is its ID everywhere in a run. It also has a name if the data give it one. A
label is what a file writes for a client.

A split can leave a user of the data without a training row, and so no client. A file may still name that user. The key
`validation` can remove further clients, so a file is read as in the run without it.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Literal

from fedsim.core.errors import ScenarioError

ClientIds = Literal["names", "positions"]
"""What the labels of a file are."""
UNKNOWN = -1
UNTRAINED = -2
"""Stands for the position of a user without a training row."""
_NUMBER = re.compile(r"[-+]?[0-9]{1,40}(?![.,]000$)([.,][0-9]{0,40})?([eE][-+]?[0-9]{1,2})?")
"""1.000 is left out, because it may mean a thousand."""


@dataclass(frozen=True)
class ClientMatch:
    """The position of each label, UNKNOWN or UNTRAINED; the valid labels, for an error; a warning; the reading.

    `is_ambiguous` says that the labels fit as names and as positions, and mean other clients in each reading.
    """

    positions: list[int]
    allowed: str
    warning: str | None = None
    ids: ClientIds = "positions"
    is_ambiguous: bool = False

    def confirm(self, source: object) -> str | None:
        """Return the warning, if any. Raise ScenarioError, which names `source`, if the labels are ambiguous."""
        if self.is_ambiguous:
            raise ScenarioError(f"{source}: {self.warning}")
        return self.warning


@dataclass(frozen=True)
class DataUsers:
    """The users of data in which some have no training row: the `clients` without `validation`, and the `others`."""

    clients: tuple[str, ...]
    others: tuple[str, ...]


@dataclass(frozen=True)
class ClientNames:
    """The names of a dataset's clients.

    Attributes
    ----------
    names : the name of each position, or None if the clients have none.
    users : all users of the data, if not all of them are clients.
    prefers_names : whether labels that fit both readings are names, as in a run that has begun with them.

    Examples
    --------
    >>> clients = ClientNames(("1", "2", "3"))
    >>> clients.find(["3"], 3).positions, clients.find(["0", "2"], 3).positions
    ([2], [0, 2])
    >>> clients.find(["1"], 3).positions, clients.find(["1"], 3, "positions").positions
    ([0], [1])
    >>> ClientNames(("1", "3"), users=DataUsers(("1", "2", "3"), ("0",))).find(["0", "1", "2", "3"], 2).positions
    [-2, 0, -2, 1]
    """

    names: tuple[str, ...] | None = None
    users: DataUsers | None = None
    prefers_names: bool = False

    @classmethod
    def create(cls, names: Sequence[str] | None, users: DataUsers | None = None) -> ClientNames:
        """Return the clients' names. Names that only repeat the positions count as none."""
        return cls(_keep_unless_positions(names), users)

    def select(self, clients: Sequence[int]) -> ClientNames:
        """Return the names of a group, whose files number its members from 0."""
        if self.names is None:
            return replace(self, users=None)
        names = tuple(self.names[client] for client in clients)
        if self.users is None:
            return replace(self, names=names)
        current = set(self.names)
        held_out = (name for name in self.users.clients if name not in current)
        return replace(self, names=names, users=DataUsers(names, (*held_out, *self.users.others)))

    def undo_validation(self, count: int) -> tuple[ClientNames, list[int]]:
        """Return the clients of the run without `validation`, and the position here of each, or UNTRAINED."""
        if self.users is None or len(self.users.clients) == count:
            return self, list(range(count))
        position_of = {name: position for position, name in enumerate(self.names or map(str, range(count)))}
        positions = [position_of.get(name, UNTRAINED) for name in self.users.clients]
        return replace(self, names=_keep_unless_positions(self.users.clients)), positions

    def find(
        self, labels: Sequence[str], count: int, ids: ClientIds | None = None, *, needs_all: bool = False
    ) -> ClientMatch:
        """Find some of `count` clients. Without `ids`, the labels are names, unless more of them fit as positions.

        `needs_all` says that the file must list every client.
        """
        whole, positions = self.undo_validation(count)
        match = whole._match(labels, len(positions), ids)
        if whole is self:
            return match
        here = [position if position < 0 else positions[position] for position in match.positions]
        # A table may have been written for the positions that `validation` leaves.
        if needs_all and match.ids == "positions" and whole.names is not None and not set(range(count)) <= set(here):
            alone = replace(self, users=None)._match(labels, count, ids)
            if sorted(alone.positions) == list(range(count)):
                return alone
        return replace(match, positions=here)

    def _match(self, labels: Sequence[str], count: int, ids: ClientIds | None) -> ClientMatch:
        by_name = self.find_by_name(labels) if self.names or self.users else [UNKNOWN] * len(labels)
        by_position = []
        for number, named in zip(map(parse_whole_number, labels), by_name, strict=True):
            if number is not None and 0 <= number < count:
                by_position.append(number)
            else:
                # Such a user fits both readings, and so favors neither.
                by_position.append(UNTRAINED if named == UNTRAINED else UNKNOWN)
        numbered = f"clients are numbered 0 to {count - 1}"
        if self.names is None:
            has_text = any(parse_whole_number(label) is None and re.search(r"[^\W\d]", label) for label in labels)
            hint = "; if the data name them, remove data.clients" if has_text and self.users is None else ""
            return ClientMatch(by_position, numbered + hint)
        if ids == "positions":
            return ClientMatch(by_position, numbered)
        if ids is None and by_position.count(UNKNOWN) < by_name.count(UNKNOWN):
            return ClientMatch(by_position, numbered, self._describe_positions(labels, by_position))
        warning = None
        if ids is None and not self.prefers_names and UNKNOWN not in by_position and by_position != by_name:
            row = next(row for row, position in enumerate(by_position) if position != by_name[row])
            other = f"counted from 0, {labels[row].strip()} would be the client {self.names[by_position[row]]}"
            advice = "set `client_ids: names` or `client_ids: positions`"
            warning = f"its numbers fit as the data's client names and as positions: {other}; {advice}"
        return ClientMatch(by_name, f"the data's clients are {self.describe()}", warning, "names", warning is not None)

    def find_rows(self, labels: Sequence[str] | None, count: int, ids: ClientIds | None = None) -> ClientMatch:
        """Find the clients of a file with one row for each. If no label is of use, the rows' order counts."""
        in_order = list(range(count))
        if labels is not None:
            match = self.find(labels, count, ids)
            is_named = self.names is not None and ids != "positions" and max(self.find_by_name(labels)) >= 0
            if UNKNOWN not in match.positions or (self.names is not None and ids == "names"):
                return match
            # R and spreadsheets count from 1.
            from_one = [(parse_whole_number(label) or 0) - 1 for label in labels]
            if sorted(from_one) == in_order and not is_named:
                in_order = from_one
            elif is_named:
                return match
        warning = None
        if self.names is not None and ids != "positions":
            order = f"its rows go to the clients in their order: {self.describe()}"
            warning = f"{order}; begin each row with its client's name, or set `client_ids: positions` to confirm"
        return ClientMatch(in_order, "", warning)

    def find_by_name(self, labels: Sequence[str]) -> list[int]:
        """Return the position of each name, UNKNOWN or UNTRAINED.

        Case and a number's spelling count only to tell names apart.
        """
        exact = {}
        if self.users is not None:
            numbered = () if self.names is None else self.users.clients
            exact = dict.fromkeys(map(_strip, (*numbered, *self.users.others)), UNTRAINED)
        exact |= {_strip(name): position for position, name in enumerate(self.names or ())}
        loose: dict[str, int] = {}
        for name, position in exact.items():
            if loose.setdefault(_fold(name), position) != position:
                loose[_fold(name)] = UNKNOWN
        return [exact.get(_strip(label), loose.get(_fold(label), UNKNOWN)) for label in labels]

    def describe(self) -> str:
        """List the first names."""
        names = self.names or ()
        return ", ".join(name[:40] for name in names[:8]) + (", ..." if len(names) > 8 else "")

    def _describe_positions(self, labels: Sequence[str], positions: Sequence[int]) -> str:
        row = next(row for row, position in enumerate(positions) if position >= 0)
        example = f"{labels[row].strip()} is the client {(self.names or ())[positions[row]]}"
        return f"its numbers are read as positions from 0, so {example}; `client_ids: names` reads them as names"


def parse_whole_number(label: str) -> int | None:
    """Return the whole number that a label spells, or None.

    >>> [parse_whole_number(label) for label in (" 07", "7,0", "7.000000e+00", "7.5", "Oslo")]
    [7, 7, 7, None, None]
    """
    if not _NUMBER.fullmatch(label := label.strip()):
        return None
    number = Decimal(label.replace(",", "."))
    return int(number) if number == int(number) else None


def _keep_unless_positions(names: Sequence[str] | None) -> tuple[str, ...] | None:
    if names is None or all(name == str(position) for position, name in enumerate(names)):
        return None
    return tuple(names)


def _strip(label: str) -> str:
    return unicodedata.normalize("NFC", label.strip())


def _fold(label: str) -> str:
    number = parse_whole_number(label)
    return _strip(label).casefold() if number is None else str(number)
