"""The software versions of the machines that train are compared with the driver's and with each other's."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from ray.exceptions import GetTimeoutError, TaskUnschedulableError

from fedsim.backends.ray import version_check
from fedsim.backends.ray.version_check import (
    VersionCheck,
    check_versions,
    read_installed_versions,
    read_software_versions,
)
from fedsim.core import ClusterLostError


def test_another_version_is_reported_with_machine_package_and_both_versions() -> None:
    with pytest.raises(ClusterLostError, match=r"10\.0\.0\.2 .*torch 2\.8\.0.* 2\.9\.0") as error:
        VersionCheck({"torch": "2.9.0"}).check("a", "10.0.0.2", {"torch": "2.8.0"})
    assert error.value.exit_code == 5


def test_the_driver_may_have_another_build_but_training_machines_may_not() -> None:
    versions = VersionCheck({"torch": "2.9.0+cpu"})
    versions.check("a", "10.0.0.2", {"torch": "2.9.0+cu128"})
    versions.check("b", "10.0.0.3", {"torch": "2.9.0+cu128"})
    with pytest.raises(ClusterLostError, match=r"10\.0\.0\.4 .*2\.9\.0\+cpu.*10\.0\.0\.2 .*2\.9\.0\+cu128"):
        versions.check("c", "10.0.0.4", {"torch": "2.9.0+cpu"})
    assert versions.passed == {"a", "b"}


def test_edited_source_files_change_the_digest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "twin").mkdir()
    (tmp_path / "twin" / "__init__.py").write_text("x = 1\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    before = read_installed_versions({"no-such-package": "no-such-package"}, "twin")
    (tmp_path / "twin" / "__init__.py").write_text("x = 2\n")
    after = read_installed_versions({"no-such-package": "no-such-package"}, "twin")
    assert before["no-such-package"] == "missing"
    assert {name for name in before if before[name] != after[name]} == {"fedsim source digest"}


DRIVER, GOOD, OTHER = (letter * 56 for letter in "abc")


def mock_cluster(patch: pytest.MonkeyPatch, machines: dict[str, dict[str, float]], answer: Any) -> None:
    """Mock a cluster with the given resources per machine. `answer()` is the reply of the machine `OTHER`."""
    task = Mock(options=lambda scheduling_strategy: Mock(remote=lambda _: scheduling_strategy.node_id))
    patch.setattr("ray.remote", lambda **_: lambda _: task)
    patch.setattr("ray.get", lambda node, timeout: answer() if node == OTHER else read_software_versions())
    patch.setattr("ray.get_runtime_context", lambda: Mock(get_node_id=lambda: DRIVER))
    patch.setattr(
        "ray.nodes",
        lambda: [
            {"NodeID": node, "NodeManagerAddress": node[0], "Alive": True, "Resources": resources}
            for node, resources in machines.items()
        ],
    )


def test_only_machines_that_can_run_a_host_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    machines = {DRIVER: {}, GOOD: {"CPU": 1.0, "big": 1.0}, OTHER: {"CPU": 8.0}}
    mock_cluster(monkeypatch, machines, lambda: read_software_versions() | {"torch": "1.0"})
    assert check_versions([{"CPU": 1.0, "GPU": 0.0, "big": 1.0}]).passed == {GOOD}
    with pytest.raises(ClusterLostError, match=r"\bc\b.*torch 1\.0"):
        check_versions()


def test_driver_build_is_checked_if_its_machine_can_train(monkeypatch: pytest.MonkeyPatch) -> None:
    other_build = read_software_versions() | {"torch": read_software_versions()["torch"].partition("+")[0] + "+other"}
    machines = {DRIVER: {}, OTHER: {"CPU": 1.0}}
    mock_cluster(monkeypatch, machines, lambda: other_build)
    assert check_versions().passed == {OTHER}
    machines[DRIVER] = {"CPU": 1.0}
    with pytest.raises(ClusterLostError, match=r"\+other"):
        check_versions()


@pytest.mark.parametrize("error", [TaskUnschedulableError("gone"), GetTimeoutError()], ids=["fails", "hangs"])
def test_a_machine_that_leaves_during_the_check_is_skipped(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    machines = {OTHER: {"CPU": 1.0}, GOOD: {"CPU": 1.0}}

    def leave() -> None:
        del machines[OTHER]
        raise error

    mock_cluster(monkeypatch, machines, leave)
    assert check_versions().passed == {GOOD}


def test_unresponsive_machine_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_cluster(monkeypatch, {OTHER: {"CPU": 1.0}}, Mock(side_effect=GetTimeoutError()))
    monkeypatch.setattr(version_check, "REPORT_TIMEOUT_S", 0.0)
    with pytest.raises(ClusterLostError, match="machine c "):
        check_versions()
