"""A selection may have more runs than a database accepts parameters."""

import pytest

import fedsim
from fedsim.cli import main
from fedsim.store.deletion_log import read_deletions
from fedsim.store.tags import add_tag, read_tags, remove_tag

FILL = """
    INSERT INTO runs WITH RECURSIVE numbers(k) AS (SELECT 0 UNION ALL SELECT k + 1 FROM numbers WHERE k < {count})
    SELECT 'r' || k, CASE k WHEN 0 THEN 'other' ELSE 'toy' END, 'fedavg', '1', 3, 1, '', '', '', '{{}}',
        '/elsewhere/study/' || k, 'completed', 1, k, k, k, '{{}}'
    FROM numbers
"""


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("count", [500, pytest.param(100_000, marks=pytest.mark.full)])
def test_many_runs_are_loaded_tagged_and_deleted(count, store, address, capsys):
    with store.write_transaction() as connection:
        connection.exec_driver_sql(FILL.format(count=count))
        connection.exec_driver_sql("INSERT INTO metrics SELECT run, 'train_loss', 1, started FROM runs")
    wanted = [f"r{k}" for k in range(1, 100_001)]
    ids = wanted[:count]
    assert len(store.runs(wanted)) == count
    frame = fedsim.load(address, runs=ids)
    assert dict(zip(frame.run, frame.value, strict=True)) == {run: int(run[1:]) for run in ids}
    add_tag(store, ["r0", *ids], "best")
    assert len(read_tags(store, ids)) == remove_tag(store, ids, "best") == count
    assert main(["delete", "toy", "--yes", "--store", address]) == 0
    assert capsys.readouterr().out.split()[-1] == str(count)
    assert store.values() == [("r0", 1, "train_loss", 0.0)]
    with store.read_connection() as connection:
        assert read_deletions(connection, ["r0", *ids]) == {*ids}
