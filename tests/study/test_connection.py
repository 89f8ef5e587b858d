"""A study connects to its cluster once, however many parts it has."""

from contextlib import contextmanager

import pytest

from fedsim.study.execution.cluster.connection import connected_to_cluster, disconnect_from_ray, keep_ray_session_open


class Log(list):
    @contextmanager
    def connect(self, address):
        self.append(f"open {address}")
        yield address
        self.append(f"close {address}")


def test_stages_of_a_study_share_one_connection():
    log = Log()
    with keep_ray_session_open():
        for address in ("a", "a", "b"):
            with connected_to_cluster(address, log.connect) as connection:
                log.append(connection)
    assert log == ["open a", "a", "a", "close a", "open b", "b", "close b"]


def test_disconnect_or_an_error_allows_a_new_session():
    log = Log()
    with keep_ray_session_open():
        with connected_to_cluster("a", log.connect):
            pass
        disconnect_from_ray()
        assert log == ["open a", "close a"]
        with pytest.raises(KeyError), connected_to_cluster("a", log.connect):
            raise KeyError
        assert log == ["open a", "close a"] * 2
    with connected_to_cluster("a", log.connect):
        pass
    assert log == ["open a", "close a"] * 3
