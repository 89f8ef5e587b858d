"""Migrations write the keys with which an old run keeps its features and its split."""

from fedsim.data.table import Table
from fedsim.run_folder.metadata import RunMetadata


def test_a_row_id_stays_a_feature_and_the_split_stays_random(unpack):
    data = RunMetadata.read(unpack("0.12") / "runs/row-id").scenario["data"]
    today = Table(path=data["path"], label=data["label"], clients=4).load(0).name_inputs()
    assert set(data["features"]) > set(today)
    assert data["split_by"] == "random"


def test_each_client_keeps_its_latest_rows(unpack):
    data = RunMetadata.read(unpack("0.12") / "runs/windows").scenario["data"]
    assert (data["test_rows"], data["split_by"]) == ("per_client", None)


def test_clients_stay_scored_on_their_training_examples(unpack):
    runs = unpack("0.12") / "runs"
    assert RunMetadata.read(runs / "tied").scenario["evaluate"]["on_training_examples"]
    assert "on_training_examples" not in RunMetadata.read(runs / "held-out-users").scenario["evaluate"]
