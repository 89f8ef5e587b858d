"""`law: table` joins probabilities to clients by their identity, however the table was saved."""

import pytest

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict

EXPECTED = {"Cork": 0.05, "Malmö": 0.007, "Zug": 1.0}
PLAIN = "client,uptime\nCork,0.05\nMalmö,0.007\nZug,1\n"
LAW = {"law": "table", "file": "clients.csv", "column": "uptime"}
PROCESS = {"kind": "bernoulli", "probabilities": LAW}


def read(folder, text, **sections):
    rows = "".join(f"{name},{k},{k % 2}\n" for name in EXPECTED for k in range(8))
    (folder / "data.csv").write_text("site,x,y\n" + rows, encoding="utf-8")
    (folder / "clients.csv").write_text(text, encoding="utf-8")
    data = {"dataset": "table", "path": "data.csv", "label": "y", "client": "site"}
    scenario = {"name": "t", "rounds": 1, "model": "linear", "data": data, "participation": PROCESS} | sections
    experiment = build_experiment(from_dict(scenario, folder=str(folder)))
    names = experiment.environment_info.client_names.names or range(3)
    return dict(zip(names, experiment.population.probabilities.tolist(), strict=True))


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", ";").replace(".", ","),
        "client,uptime\nZug,100%\nCork,5%\nMalmö,0.7%\n",
        "client;uptime\nZug;1\nCork;5\N{NO-BREAK SPACE}%\nMalmö;0,7 %\n",
        "\ufeffOur fleet\n\n" + PLAIN + "\n",
        "Uptime,Client,note\n1,zug,new\n0.007,Malmö,\n0.05, Cork,old\n",
        "client,uptime\nZug,100%\nCork,5%\nMalmö,0.7%\nAverage,35.2%\n",
    ],
)
def test_saved_forms_give_the_same_bits(text, tmp_path):
    assert read(tmp_path, text) == EXPECTED


def test_the_client_column_may_have_another_name(tmp_path):
    process = PROCESS | {"probabilities": LAW | {"client": "site"}}
    assert read(tmp_path, PLAIN.replace("client", "site"), participation=process) == EXPECTED
    with pytest.raises(ScenarioError, match="`client:`"):
        read(tmp_path, PLAIN.replace("client", "ward"))
    assert read(tmp_path, PLAIN.replace("client", "client_id")) == EXPECTED


@pytest.mark.parametrize("row", ["Malmö,0.007\n", "Malmö,\n", ""])
def test_a_group_takes_its_rows_by_name(row, tmp_path):
    groups = {"a": {"clients": ["Zug", "Cork"], "participation": PROCESS}, "b": {}}
    text = PLAIN.replace("Malmö,0.007\n", row)
    assert read(tmp_path, text, groups=groups, participation="full") == EXPECTED | {"Malmö": 1.0}


def test_positions_in_a_group_are_those_of_the_whole_run(tmp_path):
    sections = {
        "data": {"dataset": "digits", "clients": 3},
        "groups": {"a": {"size": 1}, "b": {"participation": PROCESS}},
    }
    assert read(tmp_path, "client,uptime\n2,0.2\n1,0.1\n", **sections, participation="full") == {0: 1, 1: 0.1, 2: 0.2}


@pytest.mark.parametrize("row", ["Zug,5", "Zug,0", "Zug,", "Zug,%", "Zug,often", "Cork,1", "Bern,1"])
def test_an_error_names_the_line(row, tmp_path):
    with pytest.raises(ScenarioError, match=r"clients\.csv:4"):
        read(tmp_path, PLAIN.replace("Zug,1", row))


def test_a_missing_client_is_named(tmp_path):
    with pytest.raises(ScenarioError, match="Zug"):
        read(tmp_path, PLAIN.replace("Zug,1\n", ""))
