"""Tables of events with many tiny users: their test sets against pandas, and their warnings."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.core.config.serialization import matches_stored_config
from fedsim.run_folder.previous_run import describe_scenario_differences
from fedsim.scenario import dump, find_warnings, scenario_hash, to_mapping
from tests.sequences.helpers import build, scenario

PLAIN = {"dataset": "table", "path": "events.csv", "client": "user", "label": "y", "features": ["x"]}
TIMED = PLAIN | {"time": "time"}
POOLED = TIMED | {"test_rows": "pooled"}
AFTER = TIMED | {"test_after": "2024-03-20"}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(events, **options):
    events.to_csv("events.csv", index=False, **options)
    return events


def make_events(seed=0):
    """Most users have a row or two, and many rows share a time. The whole part of `y` is the row's number."""
    rng = np.random.default_rng(seed)
    users = rng.permutation(np.repeat(np.arange(120), rng.zipf(1.8, 120).clip(max=40)))
    hours = 12 * (rng.integers(45, size=120)[users] + rng.integers(14, size=len(users)))
    columns = {
        "user": [f"u{user}" for user in users],
        "time": pd.Timestamp("2024-03-01") + pd.to_timedelta(hours, "h"),
        "x": rng.normal(size=len(users)).round(3),
        "kind": rng.choice(["a", "b", None], len(users)),
        "y": np.arange(len(users)) + 0.5,
    }
    return save(pd.DataFrame(columns))


def rows_by_client(data):
    parts = np.split(data.y[data.order].astype(int), data.offsets[1:-1])
    return {name: set(rows) for name, rows in zip(data.names_of_clients, parts, strict=True) if len(rows)}


def rows_by_user(events):
    return {user: set(rows.index) for user, rows in events.groupby("user")}


def check_split(data, train, test):
    assert sorted(data.test.y) == test.y.sort_values().tolist()
    assert data.num_clients == train.user.nunique()
    assert rows_by_client(data) == rows_by_user(train)
    assert rows_by_client(data.own_test) == rows_by_user(test[test.user.isin(train.user)])
    assert not test.user.isin(train.user).all()


def split_latest(events, fraction):
    latest = events.nlargest(int(fraction * len(events)), "time", keep="all")
    return events.drop(latest.index), latest


def warned(keys, **sections):
    return "\n".join(map(str, find_warnings(scenario(keys, **sections))))


@pytest.mark.parametrize("seed", range(5))
def test_pooled_rows_have_the_sizes_of_pandas(seed):
    events = make_events(seed)
    keys = POOLED | {"test_fraction": 0.25, "time": "time" if seed % 2 else None}
    keys["split_by"] = None if seed % 2 else "random"
    for validation in (None, 0.125):
        data = scenario(keys, seed=seed, validation=validation).load_data()
        held_out = events.loc[data.test.y.astype(int)]
        assert len(held_out) == int((validation or 0.25) * len(events))
        events = events.drop(held_out.index)
        check_split(data, events, held_out)


def test_the_split_seed_keeps_the_pooled_test_set():
    make_events()
    first = scenario(POOLED).load_data().test.y.tolist()
    assert scenario(POOLED, seed=1).load_data().test.y.tolist() != first
    assert scenario(POOLED | {"test_split_seed": 0}, seed=1).load_data().test.y.tolist() == first


@pytest.mark.parametrize("seed", range(5))
def test_splits_at_one_time_have_the_boundaries_of_pandas(seed):
    events = make_events(seed)
    start = events.time.quantile(0.5 + seed / 12, interpolation="lower")
    keys = TIMED | {"test_after": str(start)}
    train = events[events.time < start]
    test = events.drop(train.index)
    check_split(scenario(keys).load_data(), train, test)
    check_split(scenario(keys, validation=0.25).load_data(), *split_latest(train, 0.25))
    check_split(scenario(POOLED | {"split_by": "time"}).load_data(), *split_latest(events, 0.2))
    gaps = train[train.user.isin(test.user)].sort_values("time", kind="stable").groupby("user").tail(1)
    check_split(scenario(keys | {"gap": 1}).load_data(), train.drop(gaps.index), test)


@pytest.mark.parametrize("validation", [None, 0.25])
@pytest.mark.parametrize("owners", [{}, {"client": None, "clients": 3}, {"test_per_client": 0.3}])
@pytest.mark.parametrize("keys", [POOLED, AFTER])
def test_changing_held_out_rows_changes_no_training_input(keys, owners, validation):
    events = make_events()
    keys = keys | owners | {"features": ["x", "kind"], "missing": "impute", "normalise": "channel"}
    before = scenario(keys, validation=validation).load_data()
    assert not np.isin(before.test.y, before.y[before.order]).any()
    events.loc[~events.y.isin(before.y[before.order]), ["x", "kind", "y"]] = [50.0, "new", -7.5]
    save(events)
    after = scenario(keys, validation=validation).load_data()
    assert set(after.test.y) == {-7.5}
    np.testing.assert_equal(vars(after.select_examples(after.order)), vars(before.select_examples(before.order)))
    np.testing.assert_equal(after.offsets, before.offsets)


@pytest.mark.parametrize(("validation", "first", "end"), [(None, 20, 30), (0.25, 16, 20)])
def test_windows_are_cut_on_each_side_of_the_time(validation, first, end):
    spans = {"a": range(22, 30), "b": range(2), "c": range(30), "d": range(5, 30)}
    save(pd.DataFrame({"user": user, "time": t, "x": t, "y": t + 0.5} for user in spans for t in spans[user]))
    keys = TIMED | {"test_after": 20, "window": 2, "short_clients": "drop"}
    data = scenario(keys, validation=validation).load_data()
    assert rows_by_client(data) == {"c": {*range(2, first)}, "d": {*range(7, first)}}
    assert rows_by_client(data.own_test) == {user: {*range(first + 2, end)} for user in "cd"}
    assert len(data.test) == 2 * (end - first - 2) + len(range(24, end))


@pytest.mark.parametrize(
    ("format", "start"),
    [
        ("%d/%m/%Y %H:%M", "10/03/2024"),
        ("%d/%m/%Y %H:%M", "2024-03-10T13:00+13:00"),
        ("%Y%m%d", 20240310),
        (None, "2024-03-10"),
        (None, 1710028800),
    ],
)
def test_the_time_is_written_as_in_the_file_or_as_an_iso_date(format, start):
    events = make_events()
    save(events if format else events.assign(time=events.time.map(pd.Timestamp.timestamp)), date_format=format)
    assert len(scenario(TIMED | {"test_after": start}).load_data().test) == (events.time >= "2024-03-10").sum()


def test_a_time_outside_the_data_is_refused_with_their_span(capsys):
    times = make_events().time
    Path("s.yaml").write_text(dump(scenario(AFTER)))
    for start in ("2023-01-01", times.min(), "2025-01-01", 2024, "soon", "''"):
        assert main(["validate", "s.yaml", "--set", f"data.test_after={start}"]) == 2
        message = capsys.readouterr().err
        assert all(str(part) in message for part in ("data.test_after", times.min(), times.max()))


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        (AFTER | {"time": None}, "test_after"),
        (AFTER | {"split_by": "random"}, "test_after"),
        (AFTER | POOLED, "test_after"),
        (AFTER | {"clients": 120}, "clients"),
        (POOLED | {"test_path": "events.csv"}, "test_rows"),
        (POOLED | {"time": None, "window": 2}, "test_rows"),
        (POOLED | {"test_fraction": 0.0001}, "test_fraction"),
        (PLAIN | {"test_fraction": 0.01}, "test_fraction.*test_rows"),
        (TIMED | {"repeated_times": "error"}, "repeated_times"),
        (TIMED | {"window": 2}, "repeated_times"),
    ],
)
def test_impossible_splits_are_refused(keys, key):
    make_events()
    with pytest.raises(ScenarioError, match=rf"data\.{key}"):
        scenario(keys).load_data()


def test_the_default_split_says_whom_it_leaves_out_and_is_refused_if_it_sees_the_future():
    sizes = make_events().user.value_counts()
    assert all(
        text in warned(PLAIN | {"split_by": "random"})
        for text in (f"{(sizes < 5).sum()} of 120", "test_rows", "test_after")
    )
    with pytest.raises(ScenarioError, match=rf"data\.test_rows: .* of {(sizes - sizes // 5).sum()} training rows"):
        scenario(TIMED).load_data()
    for keys in (AFTER, POOLED, TIMED | {"test_rows": "per_client"}):
        assert scenario(keys).load_data()
        assert not warned(keys)


def test_rows_at_one_time_are_all_kept_in_the_order_of_the_file():
    events = make_events()
    data = scenario(TIMED | {"test_rows": "per_client", "repeated_times": "ordered"}).load_data()
    assert data.y.tolist() == events.sort_values(["user", "time", "y"]).y.tolist()
    assert len(data.order) + len(data.test) == len(events)


@pytest.mark.parametrize("keys", [PLAIN, TIMED])
def test_the_former_default_of_repeated_times_is_the_same_run(keys):
    save(make_events().drop_duplicates(["user", "time"]))
    stored = scenario(keys | {"repeated_times": "error"})
    new = scenario(keys)
    assert scenario_hash(stored) == scenario_hash(new)
    assert matches_stored_config(new, to_mapping(stored))
    assert not list(describe_scenario_differences(to_mapping(stored), to_mapping(new)))


@pytest.mark.parametrize(
    ("keys", "is_reported"),
    [
        ({"file": "./events.csv"}, False),
        ({"file": "events.csv", "between": ["2024-03-10", "2024-03-28"]}, False),
        ({"file": "events.csv", "between": ["2024-03-20", "2024-03-28"]}, True),
        ({"file": "log.csv"}, True),
    ],
)
def test_a_table_that_is_its_own_trace_has_times_only_after_its_training_rows(keys, is_reported, quick_studies):
    make_events().to_csv("log.csv", index=False)
    trace = {"kind": "trace", "timeout_s": 36000, "round_s": 3600} | keys
    study = scenario(AFTER, "linear-regression", participation=trace, rounds=1, client={"lr": 1e-4})
    fedsim.compare(study, ["fedavg"], seeds=1, target="test_loss=1e9", parallel=1, out="study")
    (cost,) = pd.read_csv("study/target.csv").itertuples()
    assert cost.reached
    assert np.isfinite(cost.virtual_s) == is_reported


@pytest.mark.parametrize(("file", "is_advised"), [("events.csv", False), ("part.csv", True)])
def test_random_devices_are_advised_only_if_a_client_has_none(file, is_advised, caplog):
    events = make_events()
    events[events.time >= "2024-03-10"].to_csv("part.csv", index=False)
    trace = {"kind": "trace", "file": file, "timeout_s": 86400, "round_s": 86400}
    build(AFTER, "linear-regression", participation=trace)
    newcomers = (events.groupby("user").time.min() >= AFTER["test_after"]).sum()
    assert f"left out: {newcomers} of" in caplog.text
    assert ("assign: random" in caplog.text) == is_advised


@pytest.mark.parametrize(
    "lookup", ["self.items({})", "self.items.weight[{}]", "nn.functional.one_hot({}, 9).float() @ self.items.weight"]
)
def test_a_model_that_needs_whole_ids_gets_the_remedy(lookup):
    save(make_events().assign(x=lambda events: events.index % 9))
    for name, ids in {"floats": "x[:, 0]", "whole": "x[:, 0].long()"}.items():
        Path(f"{name}.py").write_text(
            "from torch import nn\nclass Net(nn.Module):\n"
            "    def __init__(self):\n        super().__init__()\n        self.items = nn.Embedding(9, 1)\n"
            f"    def forward(self, x):\n        return {lookup.format(ids)}\n"
        )
    with pytest.raises(ScenarioError, match=r"model.*\.long\(\)"):
        build(AFTER, "./floats.py:Net", client={})
    build(AFTER, "./whole.py:Net", client={})
