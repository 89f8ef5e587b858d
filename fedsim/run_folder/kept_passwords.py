"""Keep the passwords that a run's folder masks and no scenario file has, so that the same user can resume the run.

Each run has one file outside its folder, which only its owner can read.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from urllib.parse import quote

from fedsim.core.addresses import hide_address_password
from fedsim.core.file_formats import KEY, VersionedFormat

log = logging.getLogger("fedsim")

PASSWORDS_FORMAT = VersionedFormat("file of passwords")


def locate_passwords(run: str) -> Path:
    """Return the file of the run with this id."""
    state = os.environ.get("XDG_STATE_HOME", "")
    home = Path(state if os.path.isabs(state) else os.path.expanduser("~/.local/state"))
    return home / "fedsim" / "secrets" / f"{quote(run, safe='')}.json"


def read_kept_addresses(run: str) -> list[str]:
    """Return a run's addresses with their passwords. A missing or damaged file has none."""
    path = locate_passwords(run)
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return [*map(str, PASSWORDS_FORMAT.upgrade(json.loads(path.read_bytes()), path)["addresses"])]
    return []


def keep_addresses(run: str, addresses: Collection[str]) -> None:
    """Add addresses to a run's file. If it cannot be written, the run goes on with a warning."""
    before = read_kept_addresses(run)
    if {*addresses} <= {*before}:
        return
    by_mask = {hide_address_password(address): address for address in (*before, *addresses)}
    path = locate_passwords(run)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # A temporary file is private from its creation on.
        with NamedTemporaryFile("w", dir=path.parent, prefix=".", delete=False) as file:
            json.dump({KEY: PASSWORDS_FORMAT.version, "addresses": [*by_mask.values()]}, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(file.name, path)
    except OSError as error:
        remedy = "to resume the run, put the whole address into any environment variable"
        log.warning("%s: cannot keep the token of %s (%s); %s", path.parent, ", ".join(by_mask), error.strerror, remedy)


def forget_addresses(run: str) -> None:
    """Remove a run's file, if it has one."""
    path = locate_passwords(run)
    if os.path.lexists(path):
        path.unlink(missing_ok=True)
