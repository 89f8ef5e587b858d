"""Rules and attacks against byzfl and Flower, whose results `record_references.py` has saved, and against loops."""

import json
from pathlib import Path

import numpy as np
import pytest

from fedsim.attacks import TrialRows
from fedsim.attacks.min_max import MinMax
from fedsim.core import row_blocks
from fedsim.core.row_blocks import RowMatrix
from fedsim.core.server_context import NO_SERVER
from fedsim.strategies import get_catalog
from fedsim.strategies.robust import AggregationContext
from fedsim.strategies.robust.preaggregation.bucketing import Bucketing
from tests.robust.scenarios import TRACE

CASES = json.loads(Path(__file__).with_name("references.json").read_text())["cases"]
AGREE = {
    "byzfl": ("median", "trimmed_mean", "geometric_median", "centered_clipping", "norm_bounding", "nnm"),
    "flower": ("median", "trimmed_mean", "krum", "multi_krum"),
}
OPTIONS = {
    "centered_clipping": {"radius": 2},
    "norm_bounding": {"radius": 2},
    "nnm": {"name": "median", "preaggregate": ["nnm"]},
}
each_case = pytest.mark.parametrize(
    "case", [pytest.param(c, marks=() if c["f"] == 2 else pytest.mark.full) for c in CASES]
)


def aggregate(name, rows, f):
    context = AggregationContext(f, np.zeros(len(rows[0])), NO_SERVER)
    return get_catalog()[name]().aggregate(RowMatrix.from_array(np.array(rows, float)), context)


@each_case
@pytest.mark.slow
def test_rules_agree(run, case):
    keys = {"data.centers": case["rows"], "model.init": [0.0] * 4, "attack": None}
    for name in {*AGREE["byzfl"], *AGREE["flower"]}:
        update = run(TRACE, keys | {"strategy": {"name": name, "f": case["f"], **OPTIONS.get(name, {})}}).params
        for library in (library for library, names in AGREE.items() if name in names):
            np.testing.assert_allclose(update, case[library][name], atol=1e-6, err_msg=f"{library} {name}")


@each_case
@pytest.mark.parametrize("kind", ["ipm", "alie", "mimic"])
def test_attacks_agree(run, case, kind):
    rows, f = np.array(case["rows"]), case["f"]
    attack = {"kind": kind, "share": f / len(rows), "who": "last", **({"target": 2} if kind == "mimic" else {})}
    mean = run(TRACE, {"data.centers": case["rows"], "model.init": [0.0] * 4, "attack": attack}).params
    np.testing.assert_allclose((len(rows) * mean - rows[:-f].sum(axis=0)) / f, case["byzfl"][kind], atol=1e-5)


@pytest.mark.parametrize("case", CASES)
def test_byzfls_krum_counts_one_more_neighbor(case):
    np.testing.assert_allclose(aggregate("krum", case["rows"], case["f"] - 1).update, case["byzfl"]["krum"])
    assert aggregate("krum", [[0], [1], [3], [7], [8]], 1).update == 1


def run_plain_bulyan(rows, f, *, rescore):
    remaining, taken = list(range(len(rows))), []
    while len(taken) < len(rows) - 2 * f:
        others = remaining if rescore else range(len(rows))
        distances = [sorted(((rows[i] - rows[j]) ** 2).sum() for j in others if j != i) for i in remaining]
        taken.append(remaining.pop(np.argmin([sum(d[: max(1, len(others) - f - 2)]) for d in distances])))
    nearest = [
        sorted(values, key=lambda v, values=values: abs(v - np.median(values))) for values in rows[sorted(taken)].T
    ]
    return np.array(nearest)[:, : len(rows) - 4 * f].mean(axis=1)


@pytest.mark.parametrize("case", CASES)
def test_flowers_bulyan_differs_only_by_scoring_once(case):
    rows, f = np.array(case["rows"]), case["f"]
    np.testing.assert_allclose(run_plain_bulyan(rows, f, rescore=False), case["flower"]["bulyan"], atol=1e-6)
    # Rounding gives ties.
    for given in (rows, rows.round()):
        np.testing.assert_allclose(aggregate("bulyan", given, f).update, run_plain_bulyan(given, f, rescore=True))


@pytest.mark.parametrize("name", ["median", "krum", "bulyan", "geometric_median", "centered_clipping"])
def test_the_width_of_blocks_changes_only_rounding(name, monkeypatch):
    rows = np.random.default_rng(0).normal(size=(11, 300))
    whole = aggregate(name, rows, 2)
    monkeypatch.setattr(row_blocks, "BLOCK_ENTRIES", 1)
    for part, expected in zip(aggregate(name, rows, 2), whole, strict=True):
        np.testing.assert_allclose(part, expected, atol=1e-12)


def test_equal_rows_tie_and_share_their_weight():
    rows = np.random.default_rng(1).normal(size=(23, 1001))
    rows[[2, 9, 17, 21, 22]] = rows.mean(axis=0)
    assert aggregate("krum", rows, 3).weights.argmax() == 2
    assert aggregate("median", [[0], [1], [1], [1], [5]], 0).weights.tolist() == [0, 1 / 3, 1 / 3, 1 / 3, 0]


@pytest.mark.parametrize("direction", ["sd", "unit", "sign"])
def test_min_max_ends_at_the_honest_diameter(direction):
    rows = np.random.default_rng(2).normal(1, 1, (6, 9))
    matrix, mean = RowMatrix.from_array(rows), rows.mean(axis=0)
    row = MinMax(direction=direction).collude(TrialRows(np.arange(6), matrix, matrix, NO_SERVER))
    assert np.linalg.norm(rows - row, axis=1).max() == pytest.approx(np.linalg.norm(rows[:, None] - rows, axis=2).max())
    gammas = (row - mean) / {"sd": rows.std(axis=0), "unit": -mean, "sign": -np.sign(mean)}[direction]
    np.testing.assert_allclose(gammas, abs(gammas[0]))


def test_buckets_hold_each_row_once():
    weights = Bucketing(size=3).mix(RowMatrix.from_array(np.zeros((7, 1))), 0, np.random.default_rng(0))
    assert (weights > 0).sum(axis=1).tolist() == [3, 3, 1]
    assert (weights > 0).sum(axis=0).tolist() == [1] * 7
    np.testing.assert_allclose(weights.sum(axis=1), 1)
