"""Find the rounds in rounds.csv that are missing from the results database, so that they can be written again.

The database's file or its write-ahead log may be removed, damaged or replaced during a run or before a resume.
The caller is about to finish a run or a study, so nothing here raises an error or waits without a limit.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from threading import Thread, get_ident
from typing import TypeVar

from sqlalchemy import URL
from sqlalchemy.exc import DBAPIError, OperationalError

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Event, RolledBack, RoundDone, RunEnded, RunStarted
from fedsim.metrics.passwords import describe_error, hide_address_password
from fedsim.run_folder.discovery import TUNING_FOLDER
from fedsim.run_folder.reader import read_folder
from fedsim.store.database import Store
from fedsim.store.plan_writer import record_studies
from fedsim.store.schema import StoreError

log = logging.getLogger(__name__)

T = TypeVar("T")
READ_TIMEOUT_S = 20.0
WRITE_TIMEOUT_S = 300.0


def _call_within(timeout_s: float, function: Callable[[], T]) -> T:
    """A server that has stopped still acknowledges packets, so no limit of the connection would end the wait."""
    future: Future[T] = Future()

    def call() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    thread = Thread(target=call, name="fedsim-database", daemon=True)
    thread.start()
    thread.join(timeout_s)
    if not future.done():
        raise TimeoutError(f"no answer within {timeout_s:g} s")
    return future.result()


def find_missing_rounds(address: str | Path | URL, run: str, rounds: Sequence[RoundDone]) -> list[RoundDone] | None:
    """Return the rounds of a run whose metrics are incomplete in the results database.

    Only the given `rounds` are checked. The result is None if the database is locked or unreachable.

    If the file is gone or is no longer a fedsim store, all rounds are returned.
    """
    try:
        return _call_within(READ_TIMEOUT_S, lambda: _compare_rounds(address, run, rounds))
    except OperationalError:  # locked or unreachable: the unwritten events are in the spool
        return None
    except (DBAPIError, StoreError, ScenarioError, ValueError):
        return list(rounds)
    except Exception as error:
        log.debug("the rounds of %s were not checked: %s", run, describe_error(error))
        return None


def _compare_rounds(address: str | Path | URL, run: str, rounds: Sequence[RoundDone]) -> list[RoundDone]:
    with _get_cached_database(address, get_ident()).open() as store:
        known = bool(store.runs([run]))
        expected = Counter(name for event in rounds for name in event.values)
        # The store holds only values that the run reported, so equal counts mean that nothing is missing.
        if known and expected.items() <= store.count_stored_rounds(run, len(rounds)).items():
            return []
        stored = {(metric, round) for _, round, metric, _ in store.values([run])}
    return [event for event in rounds if not known or any((name, event.round) not in stored for name in event.values)]


@lru_cache(maxsize=1)
def _get_cached_database(address: str | Path | URL, thread: int) -> Store:
    """Return the object through which this process accesses a results database. The caller has to open it.

    The object is cached, so that the runs of a comparison or sweep reuse its compiled SQL queries.
    """
    with Store(address, create=False) as store:
        return store


def format_database_gap_warning(store: str | Path, count: int) -> str:
    """Return the warning for a database that has lost some rounds of a run."""
    return (
        f"the database {hide_address_password(str(store))} had lost {count} rounds (removed, damaged or replaced?); "
        "they were restored from the run's folder"
    )


def resend_rounds_to_database(
    store: str, started: RunStarted, rounds: Sequence[RoundDone], ended: RunEnded, *, rewrite_all: bool = False
) -> int:
    """Write the rounds of a finished run that are missing from the metrics database, and return their number.

    A warning reports the missing rounds. With `rewrite_all`, all rounds are written and there is no warning. This
    option is for a run whose results were replaced by a backup of its earlier results.
    """
    missing = rounds if rewrite_all or not rounds else find_missing_rounds(store, started.run, rounds)
    if not missing:
        return 0
    try:
        record = read_folder(Path(started.folder))
        # A restored database may hold an evaluation that an extension has withdrawn.
        reset = [] if record.problems else [RolledBack(run=started.run, round=0)]
        events: list[Event] = [started, *reset, *record.describe_rounds(record.values), *record.notices.values(), ended]
        _call_within(WRITE_TIMEOUT_S, lambda: _write_events(store, events))
        if record.missing and not rewrite_all:
            log.warning("%s lacks %s", started.folder, "; ".join(record.missing))
    except Exception as error:  # No database error should fail a finished run.
        log.warning(
            "the database %s lacks %d rounds of %s and cannot be written (%s)",
            hide_address_password(store),
            len(missing),
            started.folder,
            describe_error(error),
        )
    else:
        if not rewrite_all:
            log.warning("%s", format_database_gap_warning(store, len(missing)))
    return len(missing)


def _write_events(address: str, events: Sequence[Event]) -> None:
    with Store(address, busy_s=10.0) as store:
        store.write(events)


def update_stored_plan(address: str, run_folders: Sequence[Path]) -> None:
    """Give a database the final plan of a study, which can change its labels without training a run."""
    try:
        _store_plans(address, run_folders)
    except Exception as error:
        text = "the database %s did not receive the study's labels (%s); repeat the command to send them"
        log.warning(text, hide_address_password(address), describe_error(error))


def offer_stored_plan(address: str, study: Path) -> None:
    """Give a database the plan of a study that is under way. A failure is silent, because a later plan follows."""
    with suppress(Exception):
        _store_plans(address, [study / TUNING_FOLDER])


def _store_plans(address: str, run_folders: Sequence[Path]) -> None:
    def write() -> None:
        with Store(address, busy_s=10.0) as store, store.write_transaction() as connection:
            record_studies(connection, (str(folder.absolute()) for folder in run_folders))

    _call_within(READ_TIMEOUT_S, write)
