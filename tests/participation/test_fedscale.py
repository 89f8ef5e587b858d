"""FedScale's device traces, with generated files: windows, per-device cycles, capacities and errors."""

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.devices import Devices
from fedsim.participation.processes.trace import Trace
from fedsim.participation.trace_fitting import read_trace_availability

BEHAVIOR = {
    3: {"duration": 20, "inactive": [10, 30], "finish_time": 40, "active": [0, 25], "model": "A"},
    "b": {"duration": 5, "inactive": [15], "finish_time": 20, "active": [10], "model": "B"},
}
CAPACITY = {1: {"computation": 5.0, "communication": 8.0}, 2: {"computation": np.float64(10), "communication": 16}}


def build_trace_process(folder: Path, content: Any, clients: int = 2, **options: Any) -> Any:
    (folder / "trace").write_bytes(content if isinstance(content, bytes) else pickle.dumps(content))
    return Trace(file="trace", round_s=5, **options).process(EnvironmentInfo(1, clients, folder=str(folder)))


def is_active_in_fedscale(now: float, trace: dict[str, Any]) -> bool:
    """Return whether a device is available at a time, as FedScale's `ClientMetadata.is_active` decides it."""
    time = now % trace["finish_time"]
    return any(a <= time <= b for a, b in zip(trace["active"], trace["inactive"], strict=True))


def test_availability_matches_fedscale_with_per_device_cycles(tmp_path: Path) -> None:
    process = build_trace_process(tmp_path, BEHAVIOR, clients=5)
    for round in range(1, 60):
        now = (round - 1) * 5
        expected = [i for i in range(5) if is_active_in_fedscale(now, list(BEHAVIOR.values())[i % 2])]
        assert process.cohort(round).tolist() == expected, now


def test_capacity_file_is_converted_to_speeds(tmp_path: Path) -> None:
    """3 x 5 ms x 20 examples are 0.3 s a step; 8 kbit/s are 1,024 bytes/s."""
    (tmp_path / "capacity").write_bytes(pickle.dumps(CAPACITY))
    clock = Devices(file="capacity", batch_size=20).build_clock(EnvironmentInfo(1, 3, folder=str(tmp_path)))
    assert clock.steps_per_s == pytest.approx([1 / 0.3, 1 / 0.6, 1 / 0.3], rel=1e-12)
    assert clock.up_bytes_per_s.tolist() == clock.down_bytes_per_s.tolist() == [1024, 2048, 1024]


def test_fedscale_trace_can_be_read_for_fitting(tmp_path: Path) -> None:
    build_trace_process(tmp_path, BEHAVIOR)
    presence, description = read_trace_availability(tmp_path / "trace")
    assert (presence.shape, description) == ((8, 2), "8 rounds of 5 s")


@pytest.mark.parametrize(
    ("content", "expected_text"),
    [
        (b"\x80\x04broken", "trace: cannot be read"),
        (pickle.dumps([1]), "trace: .*mapping"),
        (pickle.dumps(Path("a")), "pathlib"),
        ({7: {"active": [1], "finish_time": 4}}, "entry '7' .*`active`, `inactive` and `finish_time`"),
        ({7: {"active": [3], "inactive": [1], "finish_time": 4}}, "entry '7': .*`inactive`"),
        ({7: {"active": [], "inactive": [], "finish_time": 4}}, "no device is ever available"),
    ],
)
def test_invalid_trace_files_are_rejected(tmp_path: Path, content: Any, expected_text: str) -> None:
    with pytest.raises(ScenarioError, match=expected_text):
        build_trace_process(tmp_path, content)


@pytest.mark.parametrize(
    ("devices", "expected_text"),
    [
        (Devices(file="capacity"), "batch_size: is required"),
        (Devices(batch_size=3), "batch_size: "),
        (Devices(file="trace", batch_size=3), "`computation` and `communication`"),
    ],
)
def test_invalid_capacity_settings_are_rejected(tmp_path: Path, devices: Devices, expected_text: str) -> None:
    (tmp_path / "capacity").write_bytes(pickle.dumps(CAPACITY))
    (tmp_path / "trace").write_bytes(pickle.dumps(BEHAVIOR))
    result = [f"{key}: {text}" for key, text in devices.find_problems_in(EnvironmentInfo(0, 2, folder=str(tmp_path)))]
    assert result
    assert all(expected_text in line for line in result)
