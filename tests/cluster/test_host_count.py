"""`hosts: auto` counts the hosts that fit, and requests the missing ones from an autoscaler. Ray is mocked here."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, count, repeat
from types import SimpleNamespace
from typing import Any

import pytest

from fedsim.backends.ray import autoscaler, cluster, private
from fedsim.backends.ray.autoscaler import AutoscalerStatus
from fedsim.backends.ray.cluster import choose_number_of_hosts
from fedsim.core import CapacityError
from fedsim.scenario import HostGroup


class MockCluster:
    """Replays sequences of cluster sizes and autoscaler states, and records requests."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.patch = patch
        self.requests: list[Any] = []
        self.busy_cores = 0
        patch.setattr(cluster, "time", SimpleNamespace(monotonic=time.monotonic, sleep=self.advance))
        patch.setattr(cluster, "list_live_machines", lambda: {"a": {"Resources": self.total}})
        patch.setattr(private, "read_free_resources", lambda: {"a": self.free})
        patch.setattr(autoscaler, "requesting_resources", self.requested)
        patch.setattr(autoscaler, "read_autoscaler_status", lambda: None)

    def resources(self, *totals: dict[str, float]) -> None:
        """Set the resources of the only machine: now, and after each wait."""
        self.totals = chain(totals, repeat(totals[-1]))
        self.advance(0)

    def advance(self, _: float) -> None:
        self.total = next(self.totals)

    @property
    def free(self) -> dict[str, float]:
        return self.total | {"CPU": self.total.get("CPU", 0) - self.busy_cores}

    def find_machine(self, count: int, bundle: Any) -> str | None:
        return "a" if all(self.free.get(name, 0) >= count * amount for name, amount in bundle.items()) else None

    def launching(self, *states: bool) -> None:
        self.patch.setattr(
            autoscaler,
            "read_autoscaler_status",
            partial(next, map(AutoscalerStatus, count(), chain(states, repeat(states[-1])))),
        )

    @contextmanager
    def requested(self, bundles: Sequence[Any]) -> Iterator[Any]:
        self.requests.append(bundles)
        try:
            yield [SimpleNamespace(find_machine=partial(self.find_machine, *pair)) for pair in enumerate(bundles, 1)]
        finally:
            self.requests.append("withdrawn")


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> MockCluster:
    return MockCluster(monkeypatch)


@pytest.mark.parametrize(
    ("total", "gpus", "resources", "expected"),
    [
        ({"CPU": 3.0}, 0.0, {}, 3),
        ({"CPU": 64.0}, 0.0, {}, 8),
        ({"CPU": 64.0, "GPU": 2.0}, 1.0, {}, 2),
        ({"CPU": 64.0, "GPU": 2.0}, 0.5, {}, 4),
        ({"CPU": 6.0, "big": 2.0}, 0.0, {"big": 1.0}, 2),
    ],
)
def test_the_scarcest_resource_limits_the_hosts_on_a_fixed_cluster(
    total: Any, gpus: float, resources: Any, expected: int, ray: MockCluster
) -> None:
    ray.resources(total)
    assert choose_number_of_hosts("auto", 8, gpus, resources, capacity_timeout_s=1.0, notice=pytest.fail) == expected
    assert ray.requests == []


def test_the_resources_of_host_classes_are_not_available_to_other_hosts(ray: MockCluster) -> None:
    ray.resources({"CPU": 6.0, "phones": 4.0})
    phones = HostGroup(nodes=(0, 1, 2), hosts=2, resources={"phones": 1.0})
    hosts = partial(choose_number_of_hosts, "auto", classes=[phones], capacity_timeout_s=0.0, notice=pytest.fail)
    assert (hosts(8, 0.0, {}), hosts(8, 0.0, {"phones": 1.0}), hosts(0, 0.0, {})) == (4, 2, 0)


def test_missing_resource_is_requested_then_reported_and_withdrawn(ray: MockCluster) -> None:
    ray.resources({"CPU": 4.0})
    with pytest.raises(CapacityError, match=r"0\.5 GPU.*engine\.capacity_timeout_s") as error:
        choose_number_of_hosts("auto", 4, 0.5, {}, capacity_timeout_s=0.0, notice=pytest.fail)
    assert error.value.exit_code == 4
    assert ray.requests == [[{"CPU": 1.0, "GPU": 0.5}] * 4, "withdrawn"]


def test_without_an_autoscaler_the_wait_ends_with_the_first_machine(
    ray: MockCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    notices: list[str] = []
    ray.resources({}, {"CPU": 0.0}, {"CPU": 2.0}, {"CPU": 2.0}, {"CPU": 4.0})
    monkeypatch.setattr(cluster, "WAIT_NOTICE_S", 0.0)
    assert (
        choose_number_of_hosts("auto", 4, 0.0, {}, capacity_timeout_s=60.0, notice=lambda _, kind: notices.append(kind))
        == 2
    )
    assert notices == ["waiting"] * 2


@pytest.mark.parametrize("at_start", [0.0, 1.0])
def test_with_an_autoscaler_the_wait_ends_when_it_stops_launching(at_start: float, ray: MockCluster) -> None:
    ray.resources(*[{"CPU": at_start}] * 3, *[{"CPU": 2.0}] * 3, {"CPU": 3.0})
    ray.launching(False, False, *[True] * 6, False)
    assert choose_number_of_hosts("auto", 8, 0.0, {}, capacity_timeout_s=60.0, notice=None) == 3
    assert ray.requests == [[{"CPU": 1.0, "GPU": 0.0}] * 8, "withdrawn"]


def test_machines_that_never_arrive_delay_the_start_only_until_the_time_limit(ray: MockCluster) -> None:
    ray.resources({"CPU": 2.0})
    ray.launching(True)
    assert choose_number_of_hosts("auto", 8, 0.0, {}, capacity_timeout_s=0.01, notice=None) == 2


def test_an_autoscaler_that_has_stopped_is_not_waited_for(ray: MockCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ray.resources({"CPU": 2.0})
    monkeypatch.setattr(autoscaler, "read_autoscaler_status", lambda: AutoscalerStatus(1, launching=True))
    monkeypatch.setattr(autoscaler, "STATUS_TIMEOUT_S", 0.01)
    assert choose_number_of_hosts("auto", 8, 0.0, {}, capacity_timeout_s=60.0, notice=pytest.fail) == 2


@pytest.mark.parametrize(("idle", "at_most", "expected"), [(32, 100, 32), (32, 20, 20), (10, 100, 10), (1, 100, 1)])
def test_auto_uses_the_idle_cores(idle, at_most, expected, ray):
    ray.resources({"CPU": 32.0})
    ray.busy_cores = 32 - idle
    assert choose_number_of_hosts("auto", 4, 0.0, {}, capacity_timeout_s=0.0, notice=None, at_most=at_most) == expected


@pytest.mark.parametrize(("gpus", "expected"), [(1, ["waiting"]), (0, ["waiting", "device"])])
def test_device_auto_asks_the_autoscaler_for_a_gpu_and_reports_a_refusal(gpus, expected, ray):
    notices = []
    ray.resources({"CPU": 2}, {"CPU": 2}, {"CPU": 4, "GPU": gpus})
    ray.launching(False, True, True, False)
    assert cluster.find_gpus({}, 60.0, lambda _, kind: notices.append(kind)) == bool(gpus)
    assert (notices, ray.requests) == (expected, [[{"CPU": 1.0, "GPU": 1.0}], "withdrawn"])
