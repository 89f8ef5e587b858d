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
    """A file format with a version number, and the functions that upgrade files of older versions.

    Attributes
    ----------
    name : the name of the format in error messages.
    migrations : the upgrade functions. The first converts version 1 to version 2, the second converts version 2 to
        version 3, and so on.

    >>> table = VersionedFormat("table", (lambda old: {**old, "unit": "s"},))
    >>> table.version, table.upgrade({"format": 1}, "a.json")
    (2, {'format': 2, 'unit': 's'})
    """

    name: str
    migrations: tuple[Migration, ...] = ()

    @property
    def version(self) -> int:
        """The version number of the file format that this release of fedsim writes."""
        # The first version is 1, and each migration adds one version.
        return len(self.migrations) + 1

    def check_version(self, version: object, path: object) -> int:
        """Check that this release can read the format version of the file at `path`, and return that version.

        Raises
        ------
        NewerFormatError : a newer release wrote the file.
        ValueError : `version` is not a version number.
        """
        if type(version) is not int or version < 1:
            raise ValueError(f"the file's format version must be a positive integer, got {version!r}")
        if version > self.version:
            raise NewerFormatError(
                f"{path}: this {self.name} has format {version}, but this fedsim reads formats up to {self.version}; "
                "upgrade fedsim to open it"
            )
        return version

    def upgrade(self, content: Mapping[str, Any], path: object) -> dict[str, Any]:
        """Migrate the content of a file to the current format version. Content without a version has version 1.

        Raises
        ------
        NewerFormatError : a newer release wrote the file.
        ValueError : the file's version is not a positive integer.
        """
        upgraded = dict(content)
        for migrate in self.migrations[self.check_version(content.get(KEY, 1), path) - 1 :]:
            upgraded = migrate(upgraded)
        return upgraded | {KEY: self.version}
