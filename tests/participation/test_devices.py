"""Simulated time, deadlines, over-selection, and device speeds from lists, distributions and files."""

from pathlib import Path

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.clock import VirtualClock
from fedsim.participation.devices import Devices, build_process_and_clock
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.speeds import LogNormalSpeeds, TwoSpeeds, UniformSpeeds

WORLD = EnvironmentInfo(1, 4)
LADDER = Devices(steps_per_s=(1.0, 2.0, 4.0, 8.0), up_bytes_per_s=10.0, down_bytes_per_s=20.0)
ALL = np.arange(4)


def test_completion_time_sums_download_training_and_upload() -> None:
    seconds = LADDER.build_clock(WORLD).compute_completion_seconds(1, ALL, steps=8, bytes_down=40, bytes_up=30)
    assert seconds.tolist() == [2 + 8 + 3, 2 + 4 + 3, 2 + 2 + 3, 2 + 1 + 3]


def test_completion_time_accepts_per_client_steps_and_bytes() -> None:
    seconds = LADDER.build_clock(WORLD).compute_completion_seconds(
        1, np.array([0, 3]), np.array([1, 16]), 0, np.array([10, 20])
    )
    assert seconds.tolist() == [1 + 1, 2 + 2]


def test_a_round_lasts_as_long_as_its_slowest_client() -> None:
    arrived = LADDER.build_clock(WORLD).simulate_client_reply_times(1, np.array([1, 3]), 8, 0, 0)
    assert arrived.accepted.tolist() == [1, 3]
    assert arrived.seconds == 4.0
    assert arrived.late.size == arrived.surplus.size == 0


def test_a_deadline_turns_late_clients_into_absences() -> None:
    clock = Devices(steps_per_s=(1.0, 2.0, 4.0, 8.0), up_bytes_per_s=1e9, down_bytes_per_s=1e9, deadline_s=4.0)
    arrived = clock.build_clock(WORLD).simulate_client_reply_times(1, ALL, 8, 0, 0)
    assert arrived.accepted.tolist() == [1, 2, 3]  # A reply exactly at the deadline is accepted.
    assert arrived.late.tolist() == [0]
    assert arrived.seconds == 4.0


def test_round_lasts_until_deadline_if_all_clients_are_late() -> None:
    arrived = Devices(steps_per_s=1.0, deadline_s=2.0).build_clock(WORLD).simulate_client_reply_times(1, ALL, 8, 0, 0)
    assert arrived.accepted.size == 0
    assert arrived.late.tolist() == [0, 1, 2, 3]
    assert arrived.seconds == 2.0


def test_round_without_invited_clients_takes_no_time() -> None:
    arrived = Devices(deadline_s=2.0, invite=1.5).build_clock(WORLD).simulate_client_reply_times(1, ALL[:0], 8, 0, 0)
    assert (arrived.accepted.size, arrived.seconds) == (0, 0.0)


def test_over_selection_ends_round_with_fastest_replies() -> None:
    clock = VirtualClock(1, np.array([1.0, 2.0, 4.0, 8.0]), np.ones(4), np.ones(4), over_selection=2.0)
    arrived = clock.simulate_client_reply_times(1, ALL, 8, 0, 0)
    assert arrived.accepted.tolist() == [2, 3]
    assert arrived.surplus.tolist() == [0, 1]
    assert arrived.seconds == 2.0


def test_a_lot_decides_ties_in_time() -> None:
    clock = VirtualClock(1, np.ones(4), np.ones(4), np.ones(4), over_selection=4.0)
    winners = [clock.simulate_client_reply_times(round, ALL, 8, 0, 0).accepted.item() for round in range(400)]
    assert np.bincount(winners, minlength=4) / 400 == pytest.approx([0.25] * 4, abs=0.07)


def test_a_deadline_and_over_selection_work_together() -> None:
    speeds = np.array([1.0, 2.0, 4.0, 8.0])
    clock = VirtualClock(1, speeds, np.ones(4), np.ones(4), deadline_s=1.5, over_selection=2.0)
    arrived = clock.simulate_client_reply_times(1, ALL, 8, 0, 0)
    assert (arrived.accepted.tolist(), arrived.late.tolist(), arrived.surplus.tolist()) == ([3], [0, 1, 2], [])
    assert arrived.seconds == 1.5


@pytest.mark.parametrize(("factor", "size"), [(1.3, 10), (1.1, 10), (1.3, 7), (1.5, 1), (1.25, 37), (3.0, 33)])
def test_over_selection_preserves_uniform_cohort_size(factor: float, size: int) -> None:
    process, clock = build_process_and_clock(Uniform(size=size), Devices(invite=factor), EnvironmentInfo(1, 100))
    invited = process.cohort(1)
    assert clock is not None
    assert invited.size == int(np.ceil(round(factor * size, 9)))
    assert clock.simulate_client_reply_times(1, invited, 5, 100, 100).accepted.size == size


def test_over_selection_keeps_target_size_when_few_are_available() -> None:
    available = [list(range(count)) for count in (20, 12, 10, 4)]
    chosen = Schedule(cohorts=tuple(map(tuple, available)), select=ClientSelection(size=10))
    process, clock = build_process_and_clock(chosen, Devices(invite=1.5), EnvironmentInfo(1, 20))
    assert clock is not None
    kept = [
        clock.simulate_client_reply_times(round, process.cohort(round), 5, 100, 100).accepted.size
        for round in range(1, 5)
    ]
    assert kept == [10, 10, 10, 4]  # 15, 12, 10 and 4 are invited


def test_over_selection_invites_superset_of_original_cohort() -> None:
    world = EnvironmentInfo(1, 100)
    more, _ = build_process_and_clock(Uniform(size=20), Devices(invite=1.3), world)
    plain, none = build_process_and_clock(Uniform(size=20), None, world)
    assert none is None
    assert set(plain.cohort(3).tolist()) < set(more.cohort(3).tolist())


def test_over_selection_without_fixed_size_keeps_fastest_fraction() -> None:
    process, clock = build_process_and_clock(Full(), Devices(invite=2.0), EnvironmentInfo(1, 10))
    assert clock is not None
    assert clock.simulate_client_reply_times(1, process.cohort(1), 5, 0, 0).accepted.size == 5


def test_over_selection_beyond_the_population_is_rejected() -> None:
    with pytest.raises(ScenarioError, match=r"devices\.invite: .*1\.3.*\b80\b.*\b104\b.*\b100\b"):
        build_process_and_clock(Uniform(size=80), Devices(invite=1.3), EnvironmentInfo(1, 100))


def test_deadline_and_over_selection_can_drop_clients() -> None:
    assert not Devices().build_clock(WORLD).can_drop_clients
    assert Devices(deadline_s=1.0).build_clock(WORLD).can_drop_clients
    assert Devices(invite=1.5).build_clock(WORLD).can_drop_clients


def test_jitter_depends_on_round_and_client_only() -> None:
    clock = Devices(jitter=0.5).build_clock(EnvironmentInfo(1, 5000))
    everyone = clock.compute_completion_seconds(3, np.arange(5000), 100, 0, 0)
    some = np.array([7, 90, 4000])
    np.testing.assert_array_equal(clock.compute_completion_seconds(3, some, 100, 0, 0), everyone[some])
    assert (clock.compute_completion_seconds(4, some, 100, 0, 0) != everyone[some]).all()
    logs = np.log(everyone)
    assert abs(logs.mean()) < 5 * 0.5 / np.sqrt(5000)
    assert logs.std() == pytest.approx(0.5, rel=0.05)


def test_speed_distributions_have_expected_statistics() -> None:
    devices = Devices(
        steps_per_s=LogNormalSpeeds(median=50, sigma=0.8),
        up_bytes_per_s=TwoSpeeds(share=0.25, high=100, low=1),
        down_bytes_per_s=UniformSpeeds(low=5, high=6),
    )
    clock = devices.build_clock(EnvironmentInfo(2, 20_000))
    assert np.median(clock.steps_per_s) == pytest.approx(50, rel=0.03)
    assert np.log(clock.steps_per_s).std() == pytest.approx(0.8, rel=0.03)
    assert (clock.up_bytes_per_s == 100).sum() == 5000
    assert 5 <= clock.down_bytes_per_s.min() < clock.down_bytes_per_s.max() <= 6


def test_one_more_client_changes_no_other_clients_speed() -> None:
    devices = Devices(steps_per_s=LogNormalSpeeds(median=1), up_bytes_per_s=UniformSpeeds(low=1, high=2))
    few, more = devices.build_clock(EnvironmentInfo(1, 50)), devices.build_clock(EnvironmentInfo(1, 51))
    np.testing.assert_array_equal(few.steps_per_s, more.steps_per_s[:50])
    np.testing.assert_array_equal(few.up_bytes_per_s, more.up_bytes_per_s[:50])


HEADER = "client,steps_per_s,up_bytes_per_s,down_bytes_per_s\n"


def test_speed_file_rows_can_be_in_any_order(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text(HEADER + "1,4,5,6\n0,1,2,3\n")
    clock = Devices(file="d.csv").build_clock(EnvironmentInfo(1, 2, folder=str(tmp_path)))
    assert clock.steps_per_s.tolist() == [1, 4]
    assert clock.up_bytes_per_s.tolist() == [2, 5]
    assert clock.down_bytes_per_s.tolist() == [3, 6]


@pytest.mark.parametrize(
    ("rows", "expected_text"),
    [
        ("0,1,2,3\n", "d.csv: has no line for client 1 "),
        ("0,1,2,3\n1,1,2,3\n0,1,2,3\n", "d.csv:4:1: client: 0 "),
        ("0,1,2,3\n1,0,2,3\n", "d.csv:3:1: steps_per_s: must be positive"),
        ("0,1,2,3\n7,1,2,3\n", "d.csv:3:1: client: 7 does not exist"),
        ("0,1,2,3\n1,nan,2,3\n", "d.csv:3:3: steps_per_s: must be a finite number, got 'nan'"),
    ],
)
def test_invalid_speed_file_is_reported_with_line(tmp_path: Path, rows: str, expected_text: str) -> None:
    (tmp_path / "d.csv").write_text(HEADER + rows)
    world = EnvironmentInfo(1, 2, folder=str(tmp_path))
    problems = list(Devices(file="d.csv").find_problems_in(world))
    assert all(key == "file" for key, _ in problems)
    assert any(expected_text in message for _, message in problems)
    with pytest.raises(ScenarioError):
        Devices(file="d.csv").build_clock(world)


@pytest.mark.parametrize(
    ("devices", "expected_text"),
    [
        (Devices(steps_per_s=(1.0, 2.0)), "devices.steps_per_s: the list has 2 "),
        (Devices(steps_per_s=-1.0), "devices.steps_per_s: must be positive"),
        (Devices(up_bytes_per_s=UniformSpeeds(low=3, high=2)), "devices.up_bytes_per_s.low: must not exceed high"),
        (Devices(file="d.csv", steps_per_s=5.0), "devices.steps_per_s: cannot be combined with `file`"),
        (Devices(file="d.csv", steps_per_s=100.0), "devices.steps_per_s: cannot be combined with `file`"),
    ],
)
def test_invalid_device_options_are_reported_with_key(devices: Devices, expected_text: str) -> None:
    with pytest.raises(ScenarioError) as error:
        devices.build_clock(WORLD)
    assert expected_text in str(error.value)


def test_devices_do_not_change_participation_draws() -> None:
    world = EnvironmentInfo(1, 100)
    with_devices, _ = build_process_and_clock(
        Bernoulli(probabilities=0.3), Devices(steps_per_s=LogNormalSpeeds(median=3)), world
    )
    without, _ = build_process_and_clock(Bernoulli(probabilities=0.3), None, world)
    assert with_devices.cohort(5).tolist() == without.cohort(5).tolist()
