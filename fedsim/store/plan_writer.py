"""Record studies in the database, so that a reader knows their trials and labels without their folders."""

from __future__ import annotations

import os
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

from sqlalchemy import Connection, select

from fedsim.run_folder.discovery import EMPTY_PLAN, get_tuned_folder, is_study, is_trial
from fedsim.store import schema
from fedsim.store.event_writer import build_upsert, sanitize_text
from fedsim.store.rights import WRITE, may
from fedsim.store.sync import find_plan, hash_plan

DIRECT_SENDER = "direct"
"""The sender of a study that writes to the database itself."""
_PLANS = schema.plans.c


def identify_study(folder: str) -> str:
    """Return a study's key. Its path may be too long for PostgreSQL's index."""
    return sha256(sanitize_text(folder).encode()).hexdigest()


def store_plan(connection: Connection, sender: str, folder: str, text: str) -> None:
    """Add or replace the plan of the study in a sender's folder."""
    row = {"study": identify_study(folder), "sender": sender, "hash": hash_plan(text), "text": sanitize_text(text)}
    connection.execute(build_upsert(connection, schema.plans), row)


def read_plan_hash(connection: Connection, sender: str, folder: str) -> str | None:
    """Return the hash of the plan of the study in a sender's folder."""
    query = select(_PLANS.hash).where(_PLANS.study == identify_study(folder), _PLANS.sender == sender)
    found: str | None = connection.scalar(query)
    return found


def record_studies(connection: Connection, run_folders: Iterable[str]) -> None:
    """Store the current plans of the studies on this machine that these runs or trials belong to."""
    if not may(connection, WRITE, schema.plans):
        return
    parents = {get_tuned_folder(folder) if is_trial(folder) else os.path.dirname(folder) for folder in run_folders}
    for study in sorted(filter(is_study, parents - {""})):
        plan = find_plan(Path(study))
        text = EMPTY_PLAN if plan is None else plan.text
        if read_plan_hash(connection, DIRECT_SENDER, study) != hash_plan(text):
            store_plan(connection, DIRECT_SENDER, study, text)
