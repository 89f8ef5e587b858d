"""Keep the passwords that a run's folder masks and no scenario file has, so that the same user can resume the run.

Each run has one file outside its folder, which only its owner can read.
"""

from __future__ import annotations

import errno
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
from fedsim.core.secret_options import describe_address

log = logging.getLogger("fedsim")

PASSWORDS_FORMAT = VersionedFormat("file of passwords")


def locate_passwords(run: str) -> Path:
    """Return the file of the run with this id. The path is relative if the user has no home."""
    state = os.environ.get("XDG_STATE_HOME", "")
    home = Path(state if os.path.isabs(state) else os.path.expanduser("~/.local/state"))
    return home / "fedsim" / "secrets" / f"{quote(run, safe='')}.json"


def read_kept_addresses(run: str) -> list[str]:
    """Return a run's addresses with their passwords. A missing or damaged file has none."""
    path = locate_passwords(run)
    if not path.is_absolute():
        return []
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
        if not path.is_absolute():
            raise OSError(errno.ENOENT, "there is no home folder; set XDG_STATE_HOME")
        # `parents=True` would create the folders above with the umask's mode.
        for folder in reversed(path.parents):
            if not folder.is_dir():
                folder.mkdir(mode=0o700, exist_ok=True)
        # A temporary file is private from its creation on.
        with NamedTemporaryFile("w", dir=path.parent, prefix=".", delete=False) as file:
            json.dump({KEY: PASSWORDS_FORMAT.version, "addresses": [*by_mask.values()]}, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(file.name, path)
    except OSError as error:
        names = ", ".join(map(describe_address, by_mask))
        remedy = "`resume` will ask for it in an environment variable"
        log.warning("%s: cannot keep the secret of %s (%s); %s", path.parent, names, error.strerror, remedy)


def forget_addresses(run: str) -> None:
    """Remove a run's file, if it has one."""
    path = locate_passwords(run)
    try:
        if path.is_absolute() and os.path.lexists(path):
            path.unlink(missing_ok=True)
    except OSError as error:
        log.warning("%s: holds the secrets of a run that is gone, and cannot be removed (%s)", path, error.strerror)
