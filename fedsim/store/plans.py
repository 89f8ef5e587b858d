"""The plans of studies whose folders are on another machine. A plan applies only to the runs of its own sender."""

from __future__ import annotations

import os
from collections.abc import Sequence
from hashlib import sha256

from sqlalchemy import Connection, delete, func, select

from fedsim.run_folder.discovery import get_tuned_folder, is_study
from fedsim.store import schema
from fedsim.store.database import RunRow, Store
from fedsim.store.event_writer import build_upsert, sanitize_text
from fedsim.store.run_ownership import ANONYMOUS_SENDER
from fedsim.store.sync import hash_plan

_PLANS = schema.plans.c
_SENDERS = schema.senders.c


def _identify_study(folder: str) -> str:
    # A path may be too long for PostgreSQL's index.
    return sha256(sanitize_text(folder).encode()).hexdigest()


def store_plan(connection: Connection, sender: str, folder: str, text: str) -> None:
    """Add or replace the plan of the study in a sender's folder."""
    row = {"study": _identify_study(folder), "sender": sender, "hash": hash_plan(text), "text": text}
    connection.execute(build_upsert(connection, schema.plans), row)


def read_plan_hash(connection: Connection, sender: str, folder: str) -> str | None:
    """Return the hash of the plan of the study in a sender's folder."""
    query = select(_PLANS.hash).where(_PLANS.study == _identify_study(folder), _PLANS.sender == sender)
    found: str | None = connection.scalar(query)
    return found


def is_known_study(store: Store, folder: str) -> bool:
    """Return whether a folder is a study on this machine, or one that has sent its plan."""
    if not folder or is_study(folder):
        return bool(folder)
    query = select(_PLANS.hash).where(_PLANS.study == _identify_study(folder)).limit(1)
    with store.read_connection() as connection:
        return schema.plans.name in store.tables and connection.scalar(query) is not None


def read_plan_text(store: Store, hash: str) -> str:
    """Return the plan with this hash, or "" if it has just been replaced."""
    with store.read_connection() as connection:
        return connection.scalar(select(_PLANS.text).where(_PLANS.hash == hash).limit(1)) or ""


def find_plan_hashes(store: Store, rows: Sequence[RunRow]) -> dict[str, str]:
    """Return the hash of the stored plan by run id, for the runs that have one."""
    if not rows or schema.plans.name not in store.tables:
        return {}
    parents = {row.run: row.folder.rpartition(os.sep)[0] for row in rows}
    folders = {_identify_study(folder): folder for folder in {*parents.values()}}
    hashes: dict[tuple[str, str], str] = {}
    owners: dict[str, str] = {}
    with store.read_connection() as connection:
        for part in schema.split_parameters([*folders]):
            found = connection.execute(select(_PLANS.study, _PLANS.sender, _PLANS.hash).where(_PLANS.study.in_(part)))
            hashes |= {(folders[study], sender): hash for study, sender, hash in found}
        for part in schema.split_parameters([*parents] if hashes else []):
            owned = connection.execute(select(schema.senders).where(_SENDERS.run.in_(part)))
            owners |= {row.run: row.sender for row in owned}
    keys = {run: (folder, owners.get(run, ANONYMOUS_SENDER)) for run, folder in parents.items()}
    return {run: hashes[key] for run, key in keys.items() if key in hashes}


def delete_unused_plans(connection: Connection, run_folders: Sequence[str]) -> None:
    """Delete the plans of the studies around these folders that have no run left."""
    runs = schema.runs.c
    for study in {folder.rpartition(os.sep)[0] for folder in run_folders} | {*map(get_tuned_folder, run_folders)}:
        if not connection.scalar(select(func.count()).where(runs.folder.startswith(study + os.sep, autoescape=True))):
            connection.execute(delete(schema.plans).where(_PLANS.study == _identify_study(study)))
