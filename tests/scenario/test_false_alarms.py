"""Messages name the real mistake, and the shipped scenarios cause none."""

from pathlib import Path

import pytest

from fedsim.core import ScenarioError
from fedsim.participation.numeric_table import read_table
from fedsim.scenario import find_warnings, load
from fedsim.scenario.checks.warnings import explain_equal_client_weights

SCENARIOS = Path(__file__).parents[2] / "scenarios"
NEEDS_DOWNLOAD = SCENARIOS / "traces/extrasensory.yaml"
QUICKSTART = SCENARIOS / "quickstart.yaml"


@pytest.mark.parametrize("typo", ["data.dataset=digit", "participation.kind=bernouli", "data.partition.kind=dirichle"])
def test_a_misspelled_kind_is_the_only_error(typo):
    with pytest.raises(ScenarioError) as caught:
        load(QUICKSTART, [typo])
    assert [problem.key for problem in caught.value.problems] == [typo.partition("=")[0]]


@pytest.mark.parametrize(
    "line",
    [
        "average_rounds: 5",
        "compare: [{name: mine, average_rounds: 5}]",
        "sweep: {average_rounds: [5]}",
        "across: {average_rounds: [5]}",
    ],
)
def test_a_key_at_the_top_is_sent_to_its_section(line, tmp_path):
    (tmp_path / "s.yaml").write_text(f"{QUICKSTART.read_text()}{line}\n")
    with pytest.raises(ScenarioError, match=r"server\.average_rounds"):
        load(tmp_path / "s.yaml")


@pytest.mark.parametrize("method", ["local", "fedper"])
def test_a_proximal_term_needs_a_global_model(method):
    scenario = load(QUICKSTART, ["strategy=fedavg", f"personal={method}", "client.proximal_mu=0.1"])
    assert ("client.proximal_mu" in [warning.key for warning in find_warnings(scenario)]) == (method == "local")


def test_a_table_of_clients_takes_the_column_names_of_a_log(tmp_path):
    (tmp_path / "devices.csv").write_text("steps_per_s,Device_ID\n3,a\n4,b\n")
    assert read_table(tmp_path / "devices.csv", ("steps_per_s",), label="client").labels == ("a", "b")


@pytest.mark.slow
def test_no_shipped_scenario_gets_the_note_on_weights():
    for path in {*SCENARIOS.rglob("*.yaml")} - {*SCENARIOS.glob("cards/**/*.yaml"), NEEDS_DOWNLOAD}:
        scenario = load(path)
        sizes = scenario.data.load(scenario.seed, scenario.folder).num_examples
        assert explain_equal_client_weights(scenario, sizes) is None, path
