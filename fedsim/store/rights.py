"""Which tables a database has, and what the connected role may do with them.

A later release adds tables that a lab's roles have no rights on, and may not create. fedsim works without those.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from sqlalchemy import Connection, Table, inspect, text

from fedsim.store import schema

READ = ("SELECT",)
WRITE = ("SELECT", "INSERT", "UPDATE")
DELETE = ("SELECT", "DELETE")
ALL = ("SELECT", "INSERT", "UPDATE", "DELETE")

_GRANTED = text("""
    SELECT relname, ARRAY(SELECT name FROM unnest(CAST(:rights AS text[])) name WHERE has_table_privilege(oid, name))
    FROM pg_class WHERE relname = ANY(:tables) AND relkind IN ('r', 'p') AND pg_table_is_visible(oid)
""")
_ROLE = text("""
    SELECT quote_ident(current_user), quote_ident(current_schema()),
        has_schema_privilege(current_schema(), 'CREATE'), current_setting('transaction_read_only') = 'on'
""")
_GRANTS_OF_RUNS = text("""
    SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END
    FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) WHERE oid = CAST('runs' AS regclass)
""")


@dataclass(frozen=True)
class Rights:
    """`granted` has an entry for each of fedsim's tables that exists. `role` and `namespace` are SQL identifiers."""

    granted: Mapping[str, frozenset[str]] = field(default_factory=dict)
    may_create: bool = True
    role: str = ""
    namespace: str = ""

    def allow(self, needed: tuple[str, ...], table: Table) -> bool:
        """Return whether a table exists, and the role has these rights on it."""
        return self.granted.get(table.name, frozenset()).issuperset(needed)

    def suggest_grant(self, needed: tuple[str, ...]) -> str:
        """Return the statement that gives the role these rights on all tables, or "" if it has them."""
        tables = sorted(name for name, granted in self.granted.items() if not granted.issuperset(needed))
        return f"GRANT {', '.join(needed)} ON {', '.join(tables)} TO {self.role};" if tables else ""

    def suggest_creation(self) -> str:
        """Return the statement that lets the role create the missing tables, or "" if it may."""
        return "" if self.may_create else f"GRANT USAGE, CREATE ON SCHEMA {self.namespace} TO {self.role};"


def read_rights(connection: Connection) -> Rights:
    """Ask the database. SQLite has no roles."""
    names = [*schema.metadata.tables]
    if connection.dialect.name != "postgresql":
        return Rights(dict.fromkeys({*names} & {*inspect(connection).get_table_names()}, frozenset(ALL)))
    role, namespace, may_create, is_read_only = connection.execute(_ROLE).one()
    rows = connection.execute(_GRANTED, {"rights": list(READ if is_read_only else ALL), "tables": names})
    granted = {name: frozenset(rights) for name, rights in rows}
    return Rights(granted, bool(may_create) and not is_read_only, role, namespace or "public")


def may(connection: Connection, needed: tuple[str, ...], table: Table) -> bool:
    """Return `Rights.allow` for a connection of a `Store`."""
    rights: Rights = connection.get_execution_options()["fedsim_rights"]
    return rights.allow(needed, table)


def share_table(connection: Connection, table: Table) -> None:
    """Give each role the rights on a new table that it has on the table of runs."""
    if connection.dialect.name == "postgresql":
        for right, role in connection.execute(_GRANTS_OF_RUNS).all():
            # The driver would take a percent sign in the role's name for a parameter.
            connection.exec_driver_sql(f"GRANT {right} ON {table.name} TO {role}".replace("%", "%%"))
