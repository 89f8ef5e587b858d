"""Version numbers of stored formats, and the migrations that upgrade older versions when they are read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from fedsim.core.errors import ScenarioError

KEY = "format"
"""The key under which a stored JSON object has its version."""

Migration = Callable[[dict[str, Any]], dict[str, Any]]


class NewerFormatError(ScenarioError):
    """A file was written by a newer fedsim. It is not damaged, and must be neither skipped nor overwritten."""


@dataclass(frozen=True)
class VersionedFormat:
    """A stored format. Its version starts at 1, and each migration raises it by one.

    Attributes
    ----------
    name : what error messages call the format.
    migrations : the first turns version 1 into version 2, the second turns 2 into 3, and so on.

    >>> table = VersionedFormat("table", (lambda old: {**old, "unit": "s"},))
    >>> table.version, table.upgrade({"format": 1}, "a.json")
    (2, {'format': 2, 'unit': 's'})
    """

    name: str
    migrations: tuple[Migration, ...] = ()

    @property
    def version(self) -> int:
        """The version that this fedsim writes."""
        return len(self.migrations) + 1

    def check(self, found: object, place: object) -> int:
        """Return the version `found` in the file at `place`, if this fedsim can read it.

        Raises
        ------
        NewerFormatError : the version is higher than `version`.
        ValueError : `found` is not a version number.
        """
        if type(found) is not int or found < 1:
            raise ValueError(f"{found!r} is not a format version")
        if found > self.version:
            raise NewerFormatError(
                f"{place}: this {self.name} has format {found}, but this fedsim reads formats up to {self.version}; "
                "upgrade fedsim to open it"
            )
        return found

    def upgrade(self, content: Mapping[str, Any], place: object) -> dict[str, Any]:
        """Return the content of a file in the current version. Content without a version has version 1.

        Raises the same errors as `check`.
        """
        upgraded = dict(content)
        for migrate in self.migrations[self.check(content.get(KEY, 1), place) - 1 :]:
            upgraded = migrate(upgraded)
        return upgraded | {KEY: self.version}
