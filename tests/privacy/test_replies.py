"""With accounting, no example decides whether its client replies."""

import random
from pathlib import Path

import numpy as np
import pytest

from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.combinations.cases import change, validate
from tests.combinations.features import plugin
from tests.privacy.conftest import DIGITS, NETS, private
from tests.privacy.test_validity import OLD_KEYS, TABLE

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")

SCENARIO = DIGITS | {
    "rounds": 3,
    "data": {"dataset": "npz", "path": "data.npz", "partition": "natural"},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {"local_steps": 4, "batch_size": 8, "lr": 0.05},
    "participation": {"kind": "bernoulli", "probabilities": [0.7, 0.7, 1.0, 0.7]},
    "evaluate": {"every": 3},
    "on_client_error": "drop",
}
CUSTOM = {"model": {"name": f"{NETS}:Dense"}}
NATIVE = {"client.kernel": "native"}
FRAGILE = [
    ({"personal": "ditto"}, "dp_sgd"),
    ({"personal": "fedper"}, "local"),
    ({"personal": "ditto"} | NATIVE, "dp_sgd"),
    ({"personal": "pfedme"}, "central"),
    ({"client.work": plugin("nets.py:Loop")}, "local"),
    ({"client.hooks": [f"{NETS}:Remembering"]}, "local"),
]
ACCEPTED = [(keys, kind) for keys, kinds in TABLE for kind in kinds.split()]
EXTRAS = [
    *(keys for keys, kinds in TABLE if kinds),
    *[CUSTOM, {"client.optimizer": "adam"}, {"client.momentum": 0.9}, {"client.lane": 1}, {"client.clip_norm": 1e30}]
    * 3,
    *[{"memory.dtype": "int8"}, {"faults": {"crash": 0.2, "nan": 0.2}}, {"devices": {"deadline_s": 100}}] * 2,
    *[{"evaluate.clients": "all"}] * 6,
]


def write_data(extreme=None, *, is_regression=False):
    """Write four clients' data, with the features and the class of one example of client 2 replaced."""
    x = np.random.default_rng(0).normal(size=(32, 4)).astype(np.float32)
    y = x.sum(1) if is_regression else np.arange(32) % 3
    if extreme is not None:
        x[20], y[20] = extreme, 0
    np.savez("data.npz", x=x, y=y, client=np.repeat(np.arange(4), 8), x_test=x[:8], y_test=y[:8])


def assert_same_replies(run, scenario, extreme, **options):
    seen = []
    for value in (None, extreme):
        write_data(value, **options)
        result = run(scenario)
        summary = result.summary
        seen.append((result.status, summary["schedule_hash"], result.read("cohort_size"), summary["privacy"]))
        assert summary["privacy"]["epsilon"] > 0, scenario
    assert seen[0] == seen[1], scenario


@pytest.mark.parametrize(("keys", "kind"), FRAGILE, ids=str)
@pytest.mark.slow
def test_a_client_replies_although_it_would_fail_without_delta(run, keys, kind):
    scenario = change(SCENARIO, keys | private(kind))
    assert_same_replies(run, scenario, 1e30)
    unprotected = run(scenario, {"privacy.delta": None, "participation": "full", "rounds": 1})
    assert unprotected.read("cohort_size") == {1: 3}


@pytest.mark.parametrize(("keys", "kind"), FRAGILE[:2], ids=str)
@pytest.mark.slow
def test_an_outlier_in_a_regression_changes_no_cohort(run, keys, kind):
    keys = keys | private(kind) | {"rounds": 1, "task.loss": "mse", "client.local_steps": 20}
    assert_same_replies(run, change(SCENARIO, keys), 1000.0, is_regression=True)


def test_the_older_keys_protect_replies_too(run):
    keys = OLD_KEYS | {"participation": "full", "on_client_error": "fail"}
    assert_same_replies(run, change(SCENARIO, keys), 1e30)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.full] * bool(seed % 16)) for seed in range(len(ACCEPTED))]
)
@pytest.mark.slow
def test_every_accepted_scenario_delivers_the_same_cohorts(run, seed):
    generator = random.Random(seed)
    keys, kind = ACCEPTED[seed]
    keys = keys | private(kind)
    write_data()
    for extra in generator.sample(EXTRAS, 5):
        is_new = not {key.split(".")[0] for key in extra} & {key.split(".")[0] for key in keys} - {"client"}
        if is_new and validate(change(SCENARIO, extra | keys))[0] is None:
            keys = extra | keys
    extreme = [generator.choice([-1, 1]) * generator.choice([1e10, 1e20, 1e30, 3e38]) for _ in range(4)]
    assert_same_replies(run, change(SCENARIO, keys), extreme)


@pytest.mark.parametrize("client", [{}, {"client.momentum": 0.9, "client.lane": 1}, NATIVE], ids=str)
@pytest.mark.slow
def test_dittos_model_has_no_influence_on_later_updates(run, client):
    write_data()
    keys = private("dp_sgd") | client | {"personal": {"method": "ditto", "private": ["*.bias"]}}
    stable = run(SCENARIO, keys)
    diverging = run(SCENARIO, keys | {"personal.proximal_mu": 1e30})
    assert diverging.summary["params_sha256"] == stable.summary["params_sha256"]
    assert diverging.find_different_arrays(stable)
    assert all(np.isfinite(array).all() for array in diverging.arrays.values())


@pytest.mark.parametrize("kind", ["dp_sgd", "local", "central"])
@pytest.mark.slow
def test_probabilities_from_labels_warn_and_are_not_covered(run, kind):
    key = "participation.probabilities"
    scenario = change(DIGITS, {key: {"law": "label_dirichlet", "mean": 0.8}, "rounds": 1})
    assert key in str(validate(scenario | private(kind))[1])
    assert not validate(scenario | private(kind, delta=None))[1]
    privacy = run(scenario, private(kind)).summary["privacy"]
    assert privacy["not_covered"] == [key]
    assert privacy["epsilon"] > 0


@pytest.mark.parametrize(
    ("columns", "listed"),
    [
        ({"features": "all", "label": "illness"}, ["data.features (categories)", "data.label (classes)"]),
        ({"features": ["age"], "label": "illness"}, ["data.label (classes)"]),
        ({"features": ["age"], "label": "dose"}, []),
    ],
)
def test_a_tables_categories_and_classes_are_not_covered(tmp_path, columns, listed):
    rows = [f"{k},{'ab'[k % 2]},{k / 7},{'xyz'[k % 3]}" for k in range(40)]
    Path(tmp_path, "t.csv").write_text("\n".join(["age,town,dose,illness", *rows]))
    data = {"dataset": "table", "path": str(tmp_path / "t.csv"), "clients": 4, **columns}
    ledger = build_experiment(from_dict(DIGITS | {"data": data} | private("local"))).privacy_ledger
    assert ledger.description["not_covered"] == listed
