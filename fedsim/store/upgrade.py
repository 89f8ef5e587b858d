"""Create the tables of a new database, and those that an older one lacks."""

from __future__ import annotations

import time

from sqlalchemy import Connection, text

from fedsim.store import schema
from fedsim.store.deletion_log import begin_log
from fedsim.store.rights import Rights, read_rights, share_table


def add_missing_tables(connection: Connection, rights: Rights) -> Rights:
    """Create the tables that are missing, and return the new rights. Several processes may do this at once.

    An older database stays as it is if the role may not create tables. Raise StoreError if the database has a newer
    schema, or another program's table with the name of one of fedsim's.
    """
    if schema.version.name in rights.granted:
        schema.check_schema_version(connection)
        if not rights.may_create or all(table.name in rights.granted for table in schema.ADDED_TABLES):
            return rights
    # With SQLite, the caller's transaction already excludes other writers.
    if connection.dialect.name == "postgresql":
        connection.execute(text("SELECT pg_advisory_xact_lock(7306920)"))
        rights = read_rights(connection)
    if schema.version.name in rights.granted:
        for table in schema.ADDED_TABLES:
            if table.name not in rights.granted:
                table.create(connection)
                share_table(connection, table)
        if schema.deleted.name not in rights.granted:
            begin_log(connection, time.time())
    elif rights.granted:
        clash = min(rights.granted)
        raise schema.StoreError(f"this database already has a table {clash} that is not fedsim's; use another database")
    else:
        schema.metadata.create_all(connection, checkfirst=False)
        connection.execute(schema.version.insert().values(version=schema.VERSION))
        begin_log(connection, 0.0)
    return read_rights(connection)
