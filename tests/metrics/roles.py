"""A lab's PostgreSQL database, with an owner, a member who may write and a viewer who may read."""

from dataclasses import dataclass

import psycopg
import pytest
from sqlalchemy import make_url

PASSWORD = "s3cret-word"
ROLES = ("owner", "member", "viewer")


def execute(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statement)


@dataclass
class Roles:
    """The database's URL for each role."""

    owner: str
    member: str
    viewer: str

    def grant(self):
        """Give rights on the tables that exist now."""
        execute(self.owner, "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA lab TO lab_member")
        execute(self.owner, "GRANT SELECT ON ALL TABLES IN SCHEMA lab TO lab_viewer")


@pytest.fixture
def roles(postgres_server):
    admin = postgres_server.url
    for role in ROLES:
        execute(admin, f"CREATE ROLE lab_{role} LOGIN PASSWORD '{PASSWORD}'; ALTER ROLE lab_{role} SET search_path=lab")
    execute(admin, "CREATE SCHEMA lab AUTHORIZATION lab_owner; GRANT USAGE ON SCHEMA lab TO PUBLIC")
    urls = (make_url(admin).set(username=f"lab_{role}", password=PASSWORD) for role in ROLES)
    yield Roles(*(url.render_as_string(hide_password=False) for url in urls))
    execute(admin, "DROP SCHEMA lab CASCADE; DROP ROLE lab_owner, lab_member, lab_viewer")
