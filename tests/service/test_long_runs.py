"""A long run's outline equals what reading all of its values would give, with or without stored blocks."""

import numpy as np
import pytest
from sqlalchemy import func, select

from fedsim.analysis.results import outlines, participation
from fedsim.analysis.results.variance import average_recent_rounds
from fedsim.metrics import Evaluated, RolledBack, RoundDone
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.tags import delete_run_rows
from tests.service.conftest import run_started

pytestmark = pytest.mark.slow

ROUNDS = np.arange(1, 3_201)
VALUES = np.random.default_rng(0).uniform(1, 2, len(ROUNDS))
VALUES[[498, 499, 2_222, 3_100]] = 50, -7, np.inf, 9
VALUES[999:1_499] = np.nan


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=[pytest.mark.needs("postgresql"), pytest.mark.full])]
)
def long(request, tmp_path, monkeypatch):
    monkeypatch.setattr(outlines, "LONG_RUN", 1_000)
    monkeypatch.setattr(outlines, "MAX_WHOLE_VALUES", 100)
    address = tmp_path / "fedsim.db" if request.param == "sqlite" else request.getfixturevalue("postgres_server").url
    events = [
        RoundDone(run="a", round=r, values={"train_loss": value}, vectors={"participants": np.array([r % 4])})
        for r, value in enumerate(VALUES, 1)
    ]
    with Store(address) as store:
        store.write([run_started("a")])
        for start in range(0, len(events), 700):
            store.write(events[start : start + 700])
        yield store
        delete_run_rows(store.open(), ["a"])
        assert count_blocks(store) == 0


def count_blocks(store):
    with store.read_connection() as connection:
        return connection.execute(select(func.count()).select_from(schema.blocks)).scalar()


def outline(store, points=400, **options):
    rounds, values = outlines.read_outlines(store, [(*store.runs(["a"]), "train_loss")], points, **options)["a"]
    return dict(zip(rounds.tolist(), values.tolist(), strict=True))


@pytest.mark.parametrize("is_old", [False, True])
def test_outline_has_the_ends_the_extremes_and_the_gaps(long, is_old):
    assert count_blocks(long) == 5
    if is_old:
        with long.write_transaction() as connection:
            schema.blocks.drop(connection)
    expected = {1, 1_000, 3_200}
    for block in (0, 1, 3, 4, 5, 6):
        values = np.where((block == ROUNDS // 500) & np.isfinite(VALUES), VALUES, np.nan)
        expected |= {1 + np.nanargmin(values), 1 + np.nanargmax(values)}
    averaged = average_recent_rounds((ROUNDS, VALUES))[1]
    with Store(long.url, create=False) as store:
        np.testing.assert_equal(outline(store), {r: VALUES[r - 1] for r in expected})
        np.testing.assert_equal(outline(store, is_averaged=True), {r: averaged[r - 1] for r in expected})
        assert [*outline(store, 4)] == [1, 499, 500, 3_200]
        means = outlines.read_means(store, *store.runs(["a"]), ["train_loss", "step_s"])
    assert means == {"train_loss": pytest.approx(VALUES[np.isfinite(VALUES)][1:].mean())}


def test_blocks_follow_a_late_value_and_a_rollback(long):
    outline(long)
    long.write([Evaluated(run="a", round=1_800, values={"train_loss": 99.0})])
    assert outline(long, 4)[1_800] == 99
    long.write([RolledBack(run="a", round=1_799)])
    assert [*outline(long, 4)] == [1, 499, 500, 1_799]


def test_smoothing_averages_whole_blocks(long):
    rounds, means = outlines.read_moving_average(long, *long.runs(["a"]), "train_loss", 1_000, is_scaled=False)
    assert rounds.tolist() == [*range(499, 3_000, 500), 3_200]
    expected = [VALUES[np.isfinite(VALUES) & np.isin(ROUNDS // 500, (k - 1, k))].mean() for k in range(7)]
    assert means == pytest.approx(expected)


def test_participants_are_sampled_evenly(long, monkeypatch):
    monkeypatch.setattr(participation, "MAX_QUERY_ROUNDS", 500)
    record = participation.read_participants(long, "a", 4, 1, 10**9)
    np.testing.assert_equal([record.rounds, record.clients], [ROUNDS[::7], ROUNDS[::7] % 4])
