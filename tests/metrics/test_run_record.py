"""A run's folder holds all that its database holds."""

import numpy as np
import pytest
from sqlalchemy import select

import fedsim
from fedsim.core.run_files import EVENT_LOG
from fedsim.metrics.events import Evaluated
from fedsim.run_folder.formats.event_log import EventLog, decode_line
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.run_folders import read_run_record

SCENARIO = {
    "name": "toy",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "evaluate": {"every": 2},
    "engine": {"kind": "serial", "nodes": 1},
}


def read_content(store, run):
    """Return a run's rows, without the times of its last change and its end."""
    with store.read_connection() as connection:
        tables = (schema.metrics, schema.blobs, schema.notices)
        rows = [{*connection.execute(select(table).where(table.c.run == run))} for table in tables]
    return vars(store.runs([run])[0]) | {"updated": None, "ended": None}, *rows


@pytest.mark.parametrize("loss", ["database", "log", "log of the first session", "line"])
def test_the_record_of_an_extended_run_equals_its_database(tmp_path, loss):
    log = fedsim.run(SCENARIO, out=tmp_path / "run", checkpoint={"every": 2} if "first" in loss else None).folder
    log /= EVENT_LOG
    if "first" in loss:
        log.unlink()
    run = fedsim.resume(log.parent, rounds=8)
    with Store(run.store) as store:
        expected = read_content(store, run.id)
    if loss == "database":
        assert all(expected)
        (tmp_path / "fedsim.db").unlink()
    elif loss == "log":
        log.unlink()
    elif loss == "line":
        log.write_text(log.read_text().replace('"round":6', '"round":?', 1))
    record = read_run_record(run.folder)
    with Store(tmp_path / "new.db") as store:
        store.write(record.list_events())
        assert read_content(store, run.id) == expected
    assert record.missing == []


def test_without_log_and_database_the_record_names_what_it_lacks(tmp_path):
    run = fedsim.run(SCENARIO, out=tmp_path / "run")
    (run.folder / EVENT_LOG).unlink()
    (tmp_path / "fedsim.db").unlink()
    record = read_run_record(run.folder)
    assert [*record.values] == [1, 2, 3, 4, 5]
    assert "round 0" in record.missing
    assert (record.started.name, record.started.num_clients, record.ended.status) == ("toy", 3, "completed")


def test_large_arrays_are_compressed_without_loss(tmp_path):
    run = fedsim.run(SCENARIO, out=tmp_path / "run")
    shares = np.zeros(10**6)
    shares[[3, 500, -1]] = np.nan, -0.0, 0.25
    vectors = {"shares": shares, 'a "name"': np.arange(6000).reshape(2, -1).T, "none": np.zeros(0, bool)}
    log = EventLog(run.folder)
    log.append(read_run_record(run.folder).started)
    log.append(Evaluated(run=run.id, round=5, values={"vectors": np.inf}, vectors=vectors))
    log.close()
    read = read_run_record(run.folder).vectors[5]
    for name, array in vectors.items():
        assert (read[name].dtype, read[name].shape, read[name].tobytes()) == (array.dtype, array.shape, array.tobytes())
    line = (run.folder / EVENT_LOG).read_bytes().splitlines()[-1]
    assert len(line) < shares.nbytes / 50
    for damaged in (line.replace(b'"lz4":"', b'"lz4":"AAAA'), line.replace(b"[1000000]", b"[2000000]"), b"[]"):
        with pytest.raises(ValueError, match=r"valid event|reshape"):
            decode_line(damaged)
