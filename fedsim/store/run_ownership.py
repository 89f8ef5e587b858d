"""Ownership of the runs that are sent to `fedsim serve`: only the token that started a run may write to it."""

from __future__ import annotations

from collections.abc import Collection
from hashlib import sha256

from sqlalchemy import Connection, delete, select, update

from fedsim.store import schema
from fedsim.store.rights import ALL, may

ANONYMOUS_SENDER = ""
"""The sender of a request without a token. It has the same rights as a local process."""


class RunOwnershipError(Exception):
    """A request tried to write to a run that was started with a different access token. The message names the run."""


def hash_token(token: str | None) -> str:
    """Return a short hash that identifies an access token without revealing it.

    >>> hash_token("a"), hash_token(None)
    ('ca978112ca1bbdca', '')
    """
    return ANONYMOUS_SENDER if token is None else sha256(token.encode("utf-8", "surrogatepass")).hexdigest()[:16]


def record_run_ownership(connection: Connection, wanted: Collection[str], sender: str) -> None:
    """Record that new runs belong to the access token that sent them, so that no other token can overwrite them.

    `sender` is the token's hash, and `wanted` holds the ids of the runs to be written. The rows are written inside the
    caller's database transaction. Raise RunOwnershipError if one of the runs belongs to another token.
    """
    runs = schema.runs
    table = schema.senders
    known = set(connection.scalars(select(runs.c.run).where(runs.c.run.in_(wanted))))
    new_runs = sorted(set(wanted) - known)
    if sender != ANONYMOUS_SENDER and new_runs:
        rows = [{"run": run, "sender": sender} for run in new_runs]
        connection.execute(schema.get_insert_statement(connection.dialect.name, table).on_conflict_do_nothing(), rows)
    check_run_ownership(connection, wanted, sender)


def check_run_ownership(connection: Connection, wanted: Collection[str], sender: str) -> None:
    """Raise RunOwnershipError unless the sender owns all these runs."""
    table = schema.senders
    owner_rows = connection.execute(select(table).where(schema.is_among(connection, table.c.run, wanted))).mappings()
    owners = {row["run"]: row["sender"] for row in owner_rows}
    for run in sorted(wanted):
        if owners.get(run, ANONYMOUS_SENDER) != sender:
            raise RunOwnershipError(
                f"the run {run} was started by another sender (a different token), so nothing was changed"
            )


def transfer_runs(connection: Connection, sender: str, heir: str) -> None:
    """Give one sender's runs and plans to another."""
    connection.execute(update(schema.senders).where(schema.senders.c.sender == sender).values(sender=heir))
    if may(connection, ALL, schema.plans):
        plans = schema.plans.c
        taken = [*connection.scalars(select(plans.study).where(plans.sender == heir))]
        is_taken = schema.is_among(connection, plans.study, taken)
        connection.execute(delete(schema.plans).where(plans.sender == sender, is_taken))
        connection.execute(update(schema.plans).where(plans.sender == sender).values(sender=heir))
