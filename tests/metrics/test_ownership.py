"""Ownership of runs in each kind of store: new runs, old runs and two concurrent senders."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import select

from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.run_ownership import ANONYMOUS_SENDER, RunOwnershipError, hash_token
from tests.metrics.conftest import done, started

ALICE, BOB = hash_token("alice"), hash_token("bob")


def owners(store: Store) -> dict[str, str]:
    with store.read_connection() as connection:
        return {row["run"]: row["sender"] for row in connection.execute(select(schema.senders)).mappings()}


def without_senders(address: str) -> None:
    """Remove the table of owners, which stores from older releases do not have."""
    with Store(address) as store, store._engine.begin() as connection:
        schema.senders.drop(connection)


def test_first_sender_owns_the_run(address: str) -> None:
    with Store(address) as store:
        store.write([started("a")], ALICE)
        store.write([done(1, "a")], ALICE)
        with pytest.raises(RunOwnershipError, match=r"run a\b"):
            store.write([started("b"), done(2, "a")], BOB)
        assert owners(store) == {"a": ALICE}
        assert [(row.run, row.round) for row in store.runs()] == [("a", 1)]


def test_local_process_may_write_any_run_and_owns_none(address: str) -> None:
    with Store(address) as store:
        store.write([started("a")], ALICE)
        store.write([done(1, "a"), started("b")])
        assert owners(store) == {"a": ALICE}
        for sender in (ALICE, BOB):
            with pytest.raises(RunOwnershipError):
                store.write([done(1, "b")], sender)
        store.write([done(1, "b")], ANONYMOUS_SENDER)
        assert [row.round for row in store.runs()] == [1, 1]


def test_an_old_store_gains_the_table_when_it_is_opened(address: str) -> None:
    with Store(address) as store:
        store.write([started("a"), done(1, "a")])
    without_senders(address)
    with Store(address) as store:
        store.write([started("b")], ALICE)
        assert owners(store) == {"b": ALICE}
        assert len(store.values()) == 1


def test_old_store_is_readable_without_the_table(address: str) -> None:
    with Store(address) as store:
        store.write([started("a"), done(1, "a")])
    without_senders(address)
    with Store(address, create=False) as store:
        assert [row.run for row in store.runs()] == ["a"]


def test_only_one_of_two_concurrent_senders_owns_the_run(address: str) -> None:
    with Store(address, busy_s=10.0) as one, Store(address, busy_s=10.0) as other, ThreadPoolExecutor(2) as pool:
        both = [pool.submit(store.write, [started("a")], sender) for store, sender in ((one, ALICE), (other, BOB))]
        refused = [begun.exception(60) for begun in both]
        assert [type(error) for error in refused if error is not None] == [RunOwnershipError]
        assert owners(one) == {"a": BOB if refused[0] is not None else ALICE}
