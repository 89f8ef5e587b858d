"""Overlaid runs: downsampling, axes, bands over seeds and paired differences."""

from math import inf, nan
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedsim.analysis.render.dashboard import select_downsampled_indices
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.paired_statistics import paired_difference
from fedsim.analysis.results.run_grouping import flatten_yaml
from fedsim.analysis.results.run_set import RunSet
from fedsim.metrics import RoundDone, RunEnded
from fedsim.store.database import Store
from fedsim.store.run_folders import describe_run
from tests.service.conftest import Client, complete_run, evaluated, run_started


@given(st.lists(st.floats(width=32), max_size=400), st.integers(4, 60))
def test_downsampling_keeps_ends_extremes_and_order(values: list[float], points: int) -> None:
    array = np.array(values, np.float64)
    places = select_downsampled_indices(array, points)
    assert len(places) <= max(points, 4)
    assert (np.diff(places) > 0).all()
    if values:
        assert (places[0], places[-1]) == (0, len(values) - 1)
        finite = array[np.isfinite(array)]
        left = array[places][np.isfinite(array[places])]
        if len(finite) and len(values) > points:
            assert (left.min(), left.max()) == (finite.min(), finite.max())


def compared(client: Client, *runs: str, **query: object) -> Any:
    pairs = [("run", run) for run in runs] + list(query.items())
    return client.get("/api/compare", params=pairs).json()


@pytest.fixture
def three_seeds(store: Store) -> None:
    for seed in (1, 2, 3):
        store.write(complete_run(f"avg{seed}", seed=seed, strategy="fedavg", level=0.5))  # type: ignore[arg-type]
        store.write(complete_run(f"mifa{seed}", seed=seed, strategy="mifa", level=0.6 + 0.01 * seed))  # type: ignore[arg-type]


ALL = tuple(f"{name}{seed}" for name in ("avg", "mifa") for seed in (1, 2, 3))


@pytest.mark.usefixtures("three_seeds")
def test_runs_that_differ_in_the_seed_only_are_one_group(client: Client) -> None:
    found = compared(client, *ALL)
    assert [(group["label"], group["seeds"]) for group in found["groups"]] == [
        ("fedavg", [1, 2, 3]),
        ("mifa", [1, 2, 3]),
    ]
    assert found["groups"][0]["count"] == [3] * 5
    assert found["groups"][0]["mean"][-1] == pytest.approx(0.542)


@pytest.mark.usefixtures("three_seeds")
def test_differences_are_paired_by_seed(client: Client) -> None:
    found = compared(client, *ALL)["table"][1]["difference"]
    last = {
        (name, s): level + 0.04 + 0.001 * s for s in (1, 2, 3) for name, level in (("a", 0.5), ("m", 0.6 + 0.01 * s))
    }
    expected = paired_difference([last["m", s] for s in (1, 2, 3)], [last["a", s] for s in (1, 2, 3)])
    assert found["mean"] == pytest.approx(expected.mean)
    assert (found["low"], found["p_value"]) == pytest.approx((expected.low, expected.p_value))
    assert (found["count"], found["verdict"]) == (3, "above")


@pytest.mark.usefixtures("three_seeds")
def test_diverged_and_running_runs_are_excluded(client: Client, store: Store) -> None:
    store.write([RunEnded(run="mifa2", status="diverged", summary={}, wall_time=9.0), run_started("new", seed=4)])
    store.write([evaluated("new", 0, 0.9)])
    found = compared(client, *ALL, "new")
    assert [row["value"]["count"] for row in found["table"]] == [3, 2]
    assert [group["not_counted"] for group in found["groups"]] == ["1 running", "1 diverged"]
    assert found["groups"][1]["seeds"] == [1, 3]


@pytest.mark.usefixtures("three_seeds")
def test_the_first_group_is_the_baseline(client: Client) -> None:
    table = compared(client, *reversed(ALL))["table"]
    assert [row["label"] for row in table] == ["mifa", "fedavg"]
    assert "difference" not in table[0]


@pytest.mark.parametrize(
    ("axis", "expected"),
    [
        ("round", [0, 1, 2, 3, 4]),
        ("bytes", [0, 10, 20, 30, 40]),
        ("up", [0, 10, 20, 30, 40]),
        ("wall", [0, 0.5, 1, 1.5, 2]),
        ("virtual", [None] * 5),
    ],
)
@pytest.mark.slow
def test_x_axes_are_cumulative(client: Client, store: Store, axis: str, expected: list[float]) -> None:
    store.write(complete_run("a"))  # type: ignore[arg-type]
    found = compared(client, "a", x=axis)
    assert found["runs"][0]["x"] == expected
    assert found["groups"][0]["round"] == [0, 1, 2, 3, 4]


def test_simulated_time_is_not_accumulated(client: Client, store: Store) -> None:
    clock = [RoundDone(run="a", round=r, values={"virtual_s": 1.5 * r}) for r in (1, 2)]
    store.write([run_started("a"), evaluated("a", 0, 0.1), *clock, evaluated("a", 2, 0.3)])
    assert compared(client, "a", x="virtual")["runs"][0]["x"] == [0, 3]


@pytest.mark.slow
def test_long_runs_are_downsampled_and_keep_their_last_points(client: Client, store: Store) -> None:
    rng = np.random.default_rng(1)
    values = rng.random((20, 1000))
    for k in range(20):
        rounds = [RoundDone(run=f"r{k}", round=r + 1, values={"train_loss": values[k, r]}) for r in range(1000)]
        store.write([run_started(f"r{k}", seed=k), *rounds])
    found = compared(client, *(f"r{k}" for k in range(20)), metric="train_loss", points=50)
    assert [run["y"][-1] for run in found["runs"]] == values[:, -1].tolist()
    assert all(len(run["y"]) <= 50 and run["round"][-1] == 1000 for run in found["runs"])
    assert found["groups"][0]["mean"][-1] == pytest.approx(values[:, -1].mean())
    assert found["groups"][0]["round"][-1] == 1000


def test_values_that_are_not_finite_are_gaps(client: Client, store: Store) -> None:
    rounds = [RoundDone(run="a", round=r, values={"train_loss": v}) for r, v in ((1, nan), (2, inf), (3, 0.5))]
    store.write([run_started("a"), *rounds])
    found = compared(client, "a", metric="train_loss")
    assert found["runs"][0]["y"] == [None, None, 0.5]
    assert found["groups"][0]["mean"] == [0.5]


def test_unreported_metric_gives_empty_curves(client: Client, store: Store) -> None:
    store.write([run_started("a"), run_started("b", strategy="mifa")])
    found = compared(client, "a", "b", metric="distance")
    assert found["runs"] == []
    assert [group["mean"] for group in found["groups"]] == [[], []]


def about(run, text, name="x", seed=1):
    return describe_run(Path(run), {"name": name, "strategy": "fedstale", "seed": seed, "status": "completed"}, text)


def group(rows):
    return Results.from_repeats(RunSet(None, rows)).counted


def test_groups_are_labeled_by_their_differing_settings() -> None:
    text = "name: x\nmodel: {{name: mlp}}\nstrategy: {{name: fedstale, beta: {}}}\ndata: {{alpha: {}}}\n"
    made = [about(f"r{k}", text.format(b, a)) for k, (b, a) in enumerate([(0.1, 1), (0.5, 1), (0.5, 2)])]
    assert [*group(made)] == [
        "beta=0.1 alpha=1",
        "beta=0.5 alpha=1",
        "beta=0.5 alpha=2",
    ]


def test_names_that_differ_are_the_labels() -> None:
    made = [about("r1", "strategy: {name: a}", "first"), about("r2", "strategy: {name: b}", "second")]
    assert [*group(made)] == ["first", "second"]


def test_group_labels_are_always_unique() -> None:
    made = [about("a", "evaluate: {every: 1}"), about("b", "evaluate: {every: 2}")]
    assert len(group(made)) == 2


@pytest.mark.slow
def test_long_scenarios_still_show_their_differences() -> None:
    text = "data:\n" + "  - 1\n" * 21_000 + "strategy:\n  beta: {}\nseed: {}\n"
    made = [about(f"r{k}", text.format(k // 2, k % 2), seed=k % 2) for k in range(4)]
    assert [(label, [*runs]) for label, runs in group(made).items()] == [
        ("beta=0", [0, 1]),
        ("beta=1", [0, 1]),
    ]


@pytest.mark.parametrize(
    "text",
    ["", "[1, 2]", "a: [", "\t", "{" * 5000, "a: &a [*a]", "a: &a [*a, *a]", "x: " + "[" * 3000, "&a a: *a", "? : ?"],
)
def test_invalid_yaml_is_tolerated(text: str) -> None:
    assert isinstance(flatten_yaml(text), dict)


def test_yaml_alias_expansion_is_limited() -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{k}: &a{k} [{', '.join([f'*a{k - 1}'] * 9)}]" for k in range(1, 30)]
    assert len(flatten_yaml("\n".join(lines))) <= 20_000
