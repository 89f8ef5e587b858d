"""The heartbeats of Ray's hosts, against a real control service."""

import pytest
from ray.experimental import internal_kv

from fedsim.backends.ray.heartbeats import HeartbeatMonitor, delete_heartbeat_key
from fedsim.backends.ray.session import open_ray_session


@pytest.mark.ray
def test_silence_ends_with_a_heartbeat_and_a_run_deletes_only_its_keys(cluster, monkeypatch):
    monkeypatch.setattr("fedsim.backends.ray.heartbeats.TIMEOUT_S", 60.0)
    with open_ray_session(cluster, 1):
        own, foreign = HeartbeatMonitor("test-own-0"), HeartbeatMonitor("test-foreign-0")
        assert own.seconds_since_heartbeat() == foreign.seconds_since_heartbeat() == 0
        assert own.seconds_since_heartbeat() > 0
        delete_heartbeat_key("test-own-0")
        assert own.seconds_since_heartbeat() == 0
        delete_heartbeat_key("test-own", is_prefix=True)
        assert internal_kv._internal_kv_list("test-") == [b"test-foreign-0"]
