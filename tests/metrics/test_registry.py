"""A metric is registered once, under a name that follows the conventions."""

import pytest

from fedsim.metrics import METRICS, Metric, register
from fedsim.metrics.catalog import get_process_catalog


def test_duplicate_registration_is_rejected() -> None:
    with pytest.raises(AssertionError, match=r"^train_loss: "):
        register(METRICS["train_loss"])


@pytest.mark.parametrize("name", ["Loss", "1st", "a__b", "a-b", "a.b", ""])
def test_metric_name_must_be_snake_case(name: str) -> None:
    with pytest.raises(AssertionError, match="snake_case"):
        register(Metric(name, "1", "something"))


@pytest.mark.parametrize(("name", "unit"), [("wait", "s"), ("wait_s", "1")])
def test_suffix_s_is_reserved_for_seconds(name: str, unit: str) -> None:
    with pytest.raises(AssertionError, match=f"^{name}: "):
        register(Metric(name, unit, "something"))


@pytest.mark.parametrize("name", ["los", "train_loss.fedavg", "probe_variance", "nothing.fedavg"])
def test_unregistered_name_is_rejected(name: str) -> None:
    with pytest.raises(AssertionError, match=name):
        get_process_catalog().require(name)


def test_tagged_name_resolves_to_its_metric() -> None:
    assert get_process_catalog().require("probe_variance.fedstale(beta=0.5)") is METRICS["probe_variance"]


def test_columns_start_with_round_in_a_fixed_order() -> None:
    assert get_process_catalog().list_columns(
        ["round_s", "test_loss", "cohort_size"]
    ) == get_process_catalog().list_columns(["cohort_size", "round_s", "test_loss"])
    assert get_process_catalog().list_columns([])[0] == "round"


def test_every_metric_has_a_meaning_and_a_unit() -> None:
    assert all(metric.meaning and metric.unit for metric in METRICS.values())


def test_only_wall_clock_times_may_differ_between_runs_of_one_scenario() -> None:
    assert {m.name for m in METRICS.values() if m.unit == "s" and m.reproducible} == {"virtual_s", "virtual_work_s"}
