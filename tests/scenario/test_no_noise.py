"""Ordinary use gets no warning that asks for nothing."""

from dataclasses import dataclass

import pytest

import fedsim
from fedsim.scenario import find_warnings, from_dict
from fedsim.strategies.fedavg import FedAvg

BASE = {"name": "s", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
BASE["engine"] = {"kind": "serial", "nodes": 1}


@pytest.mark.parametrize(
    "changes",
    [
        {"compare": ["fedavg", "fedau"], "seeds": 3},
        {"sweep": {"client.lr": [0.1, 0.2]}},
        {"strategy": "fedstale", "memory": {"of": "gradient"}},
    ],
)
def test_a_single_run_says_nothing_of_studies_or_of_a_constant_rate(changes):
    assert not list(find_warnings(from_dict(BASE | changes), single_run=True))


@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    pass


def test_a_custom_rule_with_held_out_clients_gets_no_warning(tmp_path, caplog):
    fedsim.run(BASE, strategy=Mine(), evaluate={"clients": "all", "held_out": 0.25}, out=tmp_path / "run")
    assert "evaluate.held_out" not in caplog.text


@pytest.mark.parametrize(("column", "first", "warns"), [("trips_per_day", 3, False), ("date", 20240304, True)])
def test_a_column_of_numbers_is_not_taken_for_dates(column, first, warns, tmp_path, caplog):
    rows = "".join(f"{client},0,{100 + client},{first + client}\n" for client in range(4))
    (tmp_path / "log.csv").write_text(f"client,start_s,end_s,{column}\n{rows}")
    trace = {"kind": "trace", "file": str(tmp_path / "log.csv"), "round_s": 10}
    fedsim.run(BASE, participation=trace, out=tmp_path / "run")
    assert (column in caplog.text) == warns


@pytest.mark.parametrize(("cell", "advises"), [("2024-03-04 08:15", False), ("north", True)])
def test_timestamps_are_not_to_be_one_hot_encoded(cell, advises, tmp_path):
    rows = "".join(f"{row % 4},{row * 7 % 11},{cell},{row % 3}\n" for row in range(40))
    (tmp_path / "t.csv").write_text(f"site,a,other,y\n{rows}")
    data = {"dataset": "table", "path": str(tmp_path / "t.csv"), "client": "site", "label": "y"}
    assert ("one-hot" in str([*find_warnings(from_dict(BASE | {"data": data}))])) == advises


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_full_participation_has_no_line_about_the_label_shift(tmp_path):
    study = fedsim.compare(BASE, ["fedavg", "fedstale"], seeds=1, parallel=1, out=tmp_path / "study")
    assert "Label shift" not in str(study)
    for text in (str(study), str(fedsim.table([study.folder], format="markdown"))):
        rows = [line for line in text.splitlines() if "true p" in line and "probabilities" not in line]
        assert rows
        assert all("FedStale" in row for row in rows)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_tuned_study_says_nothing_of_probabilities_that_nobody_was_given(tmp_path):
    scenario = BASE | {"tune": {"grid": {"client.lr": [0.1, 0.2]}, "seeds": 1}}
    study = fedsim.compare(scenario, ["fedavg", "fedau"], seeds=1, parallel=1, out=tmp_path / "study")
    assert "true p" not in str(study) + (study.folder / "table.md").read_text()
