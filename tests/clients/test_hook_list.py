"""`client.hooks`: order, state, messages, combinations and errors."""

from __future__ import annotations

import inspect
from itertools import count
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.core import FedsimError, ScenarioError
from tests.clients import example_hooks
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

FILE = Path(example_hooks.__file__)
# Powers of two, so that no result is rounded. A step of rate 0.5 takes a client halfway to its center.
TOY = {
    "name": "hooks",
    "rounds": 1,
    "data": {"dataset": "quadratic", "centers": [[2.0, 8.0], [6.0, -4.0]]},
    "model": {"name": "point", "init": [0.0, 0.0]},
    "client": {"local_steps": 1, "lr": 0.5},
    "engine": {"kind": "serial", "nodes": 2},
}
DIGITS = {
    "name": "hooks",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 5},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 2, "batch_size": 8},
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 4], [], [0, 2, 3], [1, 2]]},
    "engine": {"kind": "serial", "nodes": 2},
    "checkpoint": {"every": 2},
}


def hook(name, **options):
    return {"name": f"{FILE}:{name}", **options}


@pytest.fixture
def run(tmp_path):
    numbers = count()

    def start(base, *hooks, **keys):
        keys |= {"client__hooks": list(hooks)} if hooks else {}
        return fedsim.run(base, out=tmp_path / str(next(numbers)), **keys)

    return start


def column(result, name):
    return read_rounds_csv(result.folder)[name].to_numpy()


def params(result):
    with np.load(result.folder / "params.npz") as arrays:
        return np.concatenate([arrays[name].ravel() for name in arrays]).tolist()


def test_hooks_run_in_the_order_of_the_list(run):
    assert params(run(TOY)) == [2.0, 1.0]
    assert params(run(TOY, hook("Scale"), hook("AddOne"))) == [2.0, 1.5]
    assert params(run(TOY, hook("AddOne"), hook("Scale"))) == [1.5, 1.0]
    assert params(run(TOY, hook("Scale", factor=-1, client=1))) == [-1.0, 3.0]


def test_a_hook_acts_after_clipping_and_before_the_codec(run):
    # The updates (1, 4) and (3, -2) become (2, 5) and (4, -1), of which top-1 keeps (0, 5) and (4, 0).
    assert params(run(TOY, hook("AddOne"), uplink={"codec": "topk", "k": 1})) == [2.0, 2.5]
    clipped = params(run(TOY, client__clip_update=0.5))
    assert params(run(TOY, hook("Scale", factor=4), client__clip_update=0.5)) == [4 * value for value in clipped]


def test_the_server_stores_and_measures_what_was_sent(run):
    keys = {"rounds": 2, "participation": {"kind": "schedule", "cohorts": [[0], [1]]}, "strategy": "mifa"}
    # Round 1 stores (0.5, 2) and moves by half of it. Round 2 adds half of that and of (1.4375, -1.25).
    assert params(run(TOY, hook("Scale"), **keys)) == [1.21875, 1.375]
    variances = [column(run(TOY, *hooks), "update_variance")[-1] for hooks in ((), (hook("Scale"),))]
    assert variances[0] == 4 * variances[1] > 0


def test_adjustments_of_several_hooks_merge(run):
    first = hook("Adjust", proximal_mu=0.25, lr_factor=0.5, shift=1.0)
    second = hook("Adjust", proximal_mu=0.5, lr_factor=0.5, shift=-1.0, decay=0.25)
    keys = {"client__local_steps": 2, "model__init": [1.0, 1.0]}
    plain = run(TOY, client__proximal_mu=0.75, client__weight_decay=0.25, client__lr=0.125, **keys)
    assert params(run(TOY, first, second, **keys)) == params(plain)
    with pytest.raises(FedsimError, match="`start`"):
        run(TOY, hook("Adjust", start=1.0), hook("Adjust", start=2.0))


@pytest.mark.parametrize("field", ["proximal_mu", "lr_factor", "decay", "frozen", "on_step"])
def test_no_adjustment_of_a_correction_is_dropped(run, field):
    corrected = run(DIGITS, strategy={"name": "fedavg", "correction": hook("AdjustingCorrection", field=field)})
    assert params(corrected) != params(run(DIGITS))


def test_state_has_any_shape_type_and_initial_value(run):
    # The second update, half of (2, 1) at x = (2, 1), is halved again.
    assert params(run(TOY, hook("Visits"), rounds=2)) == [2.5, 1.25]


def test_a_mask_limits_what_a_client_trains_and_compresses(run):
    assert params(run(TOY, hook("FirstHalf"), hook("AddOne"))) == [3.0, 0.0]
    assert params(run(TOY, hook("FirstHalf"), uplink={"codec": "topk", "k": 1, "feedback": "ef14"})) == [2.0, 0.0]


def test_messages_have_any_shape(run):
    result = run(DIGITS, strategy=hook("Survey"))
    plain = run(DIGITS)
    np.testing.assert_allclose(params(result), params(plain), rtol=1e-5, atol=1e-7)
    assert (column(result, "bytes_up") - column(plain, "bytes_up")).tolist() == [4 * 7 * n for n in (3, 0, 3, 2)]
    assert (column(result, "bytes_down") - column(plain, "bytes_down")).tolist() == [4 * 9 * n for n in (3, 0, 3, 2)]


def test_a_rule_that_asks_for_an_unknown_vector_is_told_its_name(run):
    with pytest.raises(FedsimError, match="'tabel'"):
        run(DIGITS, strategy=hook("Survey", of="tabel"))


BUFFERED = {"server": {"kind": "buffered", "buffer": 3}, "participation": {"kind": "full"}}
COMPANY = {
    "fedstale": {"strategy": {"name": "fedstale", "probabilities": "estimated"}, "memory": {"tier": "disk"}},
    "scaffold": {"strategy": "scaffold", "uplink": {"codec": "topk", "k": 0.5}, "client__momentum": 0.5},
    "ditto": {"personal": {"method": "ditto"}, "evaluate": {"clients": "all", "last_seen": True}},
    "buffered": BUFFERED | {"devices": {"steps_per_s": [9, 1, 1, 2, 3]}},
    "clusters": {"strategy": {"name": "ifca", "clusters": 2}},
    "stock": {"strategy": {"name": "stock", "flower": "FedMedian"}, "engine__nodes": 5, "checkpoint": None},
}


@pytest.mark.parametrize("company", full_except(COMPANY, 0, 2, 3))
def test_hooks_take_effect_and_resume_with_other_features(run, company):
    hooks, keys = (hook("Visits"), hook("Noise")), COMPANY[company]
    whole = run(DIGITS, *hooks, **keys)
    assert params(whole) != params(run(DIGITS, **keys))
    if company != "stock":
        assert params(fedsim.resume(run(DIGITS, *hooks, rounds=2, **keys).folder, rounds=4)) == params(whole)


def test_hooks_give_the_bits_of_the_serial_engine_on_workers(run, quick_hosts):
    hooks, keys = (hook("Visits"), hook("Noise")), {"strategy": hook("Survey")}
    workers = run(DIGITS, *hooks, engine={"kind": "processes", "nodes": 2, "hosts": 2}, **keys)
    assert params(workers) == params(run(DIGITS, *hooks, **keys))


@pytest.mark.parametrize("fault", ["shape", "name", "nan", "none", "empty", "raises"])
def test_a_mistake_is_reported_with_the_file_and_line(run, fault):
    line = inspect.getsourcelines(example_hooks.Faulty.before_upload)[1] + 3 * (fault == "raises")
    with pytest.raises(FedsimError, match=f"example_hooks.py:{line}:"):
        run(TOY, hook("Faulty", fault=fault))


@pytest.mark.parametrize("hooks", [[hook("Visits")] * 2, [hook("Survey")], [hook("Scale", facter=2)]])
def test_an_invalid_list_is_rejected_before_training(run, hooks):
    with pytest.raises(ScenarioError, match=r"client\.hooks"):
        run(TOY, *hooks)
