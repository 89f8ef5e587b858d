"""A study connects to its cluster once, however many parts it has."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from fedsim.study.cluster.connection import connected_to_cluster, disconnect, keeping_session_open


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What opens and closes."""
    found: list[str] = []

    @contextmanager
    def session(address: str, cpus: int) -> Iterator[None]:
        found.append(f"open {address}")
        yield
        found.append(f"close {address}")

    monkeypatch.setattr("fedsim.backends.ray.session.open_ray_session", session)
    return found


def test_parts_of_a_study_share_a_connection(told: list[str]) -> None:
    with keeping_session_open():
        for address in ("a", "a", "b"):
            with connected_to_cluster(address):
                told.append("work")
    assert told == ["open a", "work", "work", "close a", "open b", "work", "close b"]


def test_what_comes_after_it_may_open_a_session_of_its_own(told: list[str]) -> None:
    with keeping_session_open():
        with connected_to_cluster("a"):
            pass
        disconnect()
        assert told == ["open a", "close a"]
        with connected_to_cluster("a"):
            pass
    with connected_to_cluster("a"):
        pass
    assert told == ["open a", "close a"] * 3
