"""The plans of studies whose folders are on another machine. A plan applies only to the runs of its own sender."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence

from sqlalchemy import Connection, delete, select

from fedsim.run_folder.discovery import get_tuned_folder, is_study
from fedsim.store import schema
from fedsim.store.database import RunRow, Store
from fedsim.store.plan_writer import DIRECT_SENDER, identify_study
from fedsim.store.rights import DELETE, READ, may
from fedsim.store.run_ownership import ANONYMOUS_SENDER

_PLANS = schema.plans.c
_SENDERS = schema.senders.c


def find_recorded_studies(connection: Connection, folders: Collection[str]) -> set[str]:
    """Return those of these folders that the database knows as studies."""
    if not folders or not may(connection, READ, schema.plans):
        return set()
    by_key = {identify_study(folder): folder for folder in folders}
    query = select(_PLANS.study).where(schema.is_among(connection, _PLANS.study, by_key))
    return {by_key[key] for key in connection.scalars(query)}


def read_plan_text(store: Store, hash: str) -> str:
    """Return the plan with this hash, or "" if it has just been replaced."""
    with store.read_connection() as connection:
        return connection.scalar(select(_PLANS.text).where(_PLANS.hash == hash).limit(1)) or ""


def find_plan_hashes(store: Store, rows: Sequence[RunRow]) -> dict[str, str]:
    """Return the hash of the stored plan by run id, for the runs that have one."""
    if not rows or schema.plans.name not in store.tables:
        return {}
    parents = {row.run: row.folder.rpartition(os.sep)[0] for row in rows}
    folders = {identify_study(folder): folder for folder in {*parents.values()}}
    owners: dict[str, str] = {}
    with store.read_connection() as connection:
        query = select(_PLANS.study, _PLANS.sender, _PLANS.hash)
        found = connection.execute(query.where(schema.is_among(connection, _PLANS.study, folders)))
        hashes = {(folders[study], sender): hash for study, sender, hash in found}
        if hashes and may(connection, READ, schema.senders):
            owned = connection.execute(select(schema.senders).where(schema.is_among(connection, _SENDERS.run, parents)))
            owners = {row.run: row.sender for row in owned}
    for (folder, sender), hash in [*hashes.items()]:
        # Where the study's folder is at hand, it has the latest plan.
        if sender == DIRECT_SENDER and not is_study(folder):
            hashes.setdefault((folder, ANONYMOUS_SENDER), hash)
    keys = {run: (folder, owners.get(run, ANONYMOUS_SENDER)) for run, folder in parents.items()}
    return {run: hashes[key] for run, key in keys.items() if key in hashes}


def delete_unused_plans(connection: Connection, run_folders: Sequence[str]) -> None:
    """Delete the plans of the studies around these folders that have no run left."""
    if may(connection, DELETE, schema.plans):
        remaining = connection.scalars(select(schema.runs.c.folder)).all()
        unused = [*map(identify_study, _list_parents(run_folders) - _list_parents(remaining))]
        connection.execute(delete(schema.plans).where(schema.is_among(connection, _PLANS.study, unused)))


def _list_parents(run_folders: Sequence[str]) -> set[str]:
    return {folder.rpartition(os.sep)[0] for folder in run_folders} | {*map(get_tuned_folder, run_folders)}
