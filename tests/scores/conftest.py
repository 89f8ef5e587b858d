import pytest

import fedsim


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def describe(data, **keys):
    """Return a small scenario on a table, or on arrays if the path says so."""
    data = {"dataset": "npz" if data["path"].endswith(".npz") else "table", **data}
    if "client" not in data:
        data.setdefault("clients", 4)
    engine = {"kind": "serial", "nodes": 1}
    client = {"local_steps": 10, "lr": 0.3}
    return {"name": "s", "rounds": 10, "data": data, "model": "linear", "client": client, "engine": engine, **keys}


def train(scenario, **options):
    return fedsim.run(scenario, out="run", overwrite=True, **options)
