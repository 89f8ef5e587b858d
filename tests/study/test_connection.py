"""A study connects to its cluster once, however many parts it has."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from fedsim.study.cluster.connection import connected_to_cluster, disconnect_from_ray, keep_ray_session_open


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The log of Ray sessions being opened and closed."""
    log: list[str] = []

    @contextmanager
    def session(address: str, cpus: int) -> Iterator[None]:
        log.append(f"open {address}")
        yield
        log.append(f"close {address}")

    monkeypatch.setattr("fedsim.backends.ray.session.open_ray_session", session)
    return log


def test_stages_of_a_study_share_one_connection(events: list[str]) -> None:
    with keep_ray_session_open():
        for address in ("a", "a", "b"):
            with connected_to_cluster(address):
                events.append("work")
    assert events == ["open a", "work", "work", "close a", "open b", "work", "close b"]


def test_disconnect_allows_a_new_session(events: list[str]) -> None:
    with keep_ray_session_open():
        with connected_to_cluster("a"):
            pass
        disconnect_from_ray()
        assert events == ["open a", "close a"]
        with connected_to_cluster("a"):
            pass
    with connected_to_cluster("a"):
        pass
    assert events == ["open a", "close a"] * 3
