"""Deliver the events that a finished run could not write to its database, or say how to."""

from __future__ import annotations

import logging
import shlex
from pathlib import Path

from fedsim.core.addresses import hide_address_password, is_masked, restore_password
from fedsim.core.run_files import SPOOL_FILE
from fedsim.metrics.passwords import describe_error
from fedsim.run_folder.state import has_undelivered_events
from fedsim.store.sink import write_spool_file_to_database

log = logging.getLogger("fedsim")


def catch_up(folder: Path, store: str) -> None:
    """Write a run's spool to its database, if it has one."""
    try:
        write_spool_file_to_database(folder / SPOOL_FILE, store)
    except Exception as error:  # No database error should fail a finished run.
        log.warning("the database %s cannot be written (%s)", hide_address_password(store), describe_error(error))


def warn_if_behind(folder: Path, store: str) -> None:
    """Say that a run's database lacks some of its events, and how to catch up."""
    if not has_undelivered_events(folder):
        return
    remedy = "once it can be written,"
    if is_masked(restore_password(store)):
        remedy = "the run's folder holds no password, so set PGPASSWORD and"
    text = "the database %s is behind; %s run `fedsim resume %s` to catch up"
    log.warning(text, hide_address_password(store), remedy, shlex.quote(str(folder)))
