"""Notice that a database has lost what a sender has delivered, as after a restore from a backup."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection, select

from fedsim.metrics.events import Event, Notice, RunStarted
from fedsim.store import schema
from fedsim.store.event_writer import build_upsert
from fedsim.store.rights import WRITE, may


class MissingEventsError(Exception):
    """The database lacks earlier events of a run, so it could not show the run whole."""

    def __init__(self, run: str) -> None:
        super().__init__(f"the service lacks earlier events of the run {run}; send its folder with `fedsim sync`")


def check_receipt(connection: Connection, run: str, receipt: int) -> int:
    """Return the number of a run's stored batches. Raise MissingEventsError if the sender was told a larger one."""
    if not may(connection, WRITE, schema.receipts):
        return receipt
    receipts = schema.receipts.c
    batches: int = connection.scalar(select(receipts.batches).where(receipts.run == run)) or 0
    if batches < receipt:
        raise MissingEventsError(run)
    return batches


def issue_receipt(connection: Connection, events: Sequence[Event], receipt: int) -> int:
    """Count a batch for the run of its first event. Raise MissingEventsError unless it continues what is stored."""
    runs = schema.runs.c
    known = {*connection.scalars(select(runs.run).where(runs.run.in_({event.run for event in events})))}
    for event in events:
        if isinstance(event, RunStarted):
            known.add(event.run)
        # A run that resumes reports on its checkpoints before it starts.
        elif event.run not in known and not isinstance(event, Notice):
            raise MissingEventsError(event.run)
    if not may(connection, WRITE, schema.receipts):
        return receipt
    batches = check_receipt(connection, events[0].run, receipt) + 1
    connection.execute(build_upsert(connection, schema.receipts), {"run": events[0].run, "batches": batches})
    return batches
