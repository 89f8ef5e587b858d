"""A run that starts from another's weights keeps their split and classes, or is refused."""

import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.fingerprints import combine, hash_rows
from fedsim.scenario import load
from tests.research.conftest import BASE
from tests.research.test_predict import FORECAST, LOG, TABLE
from tests.research.test_predict_scores import PLAIN, make_log

pytestmark = pytest.mark.slow
WARM = {"model.init": "runs/0", "rounds": 1}
ACCEPTED = {"evaluate.on_training_examples": True}


def leak(run):
    return run.summary["warm_start"].get("unreliable", "")


def refused(key="model.init"):
    return pytest.raises(ScenarioError, match=key)


@pytest.fixture
def fit(train):
    def fit(frame, keys=WARM, **options):
        frame.to_csv("log.csv", index=False)
        return train({"data": TABLE | options, **keys}, PLAIN)

    return fit


@pytest.mark.parametrize("lost", [(), ("examples.npz",), ("examples.npz", "preprocessing.json")])
def test_another_seed_keeps_the_split(lost, train, caplog):
    source = train({})
    for name in lost:
        (source.folder / name).unlink()
    assert not leak(train(WARM | {"seed": 1, "data.test_split_seed": 0}))
    assert "model.init" not in caplog.text
    inheriting = train(WARM | {"seed": 1, "model.init": "runs/0/params.npz"})
    assert not leak(inheriting)
    assert load(inheriting.folder / "scenario.yaml").data.test_split_seed == 0
    assert "test_split_seed" in caplog.text
    with refused("test_split_seed: 0"):
        train(WARM | {"seed": 1, "data.test_split_seed": 1})
    with refused("validation"):
        train(WARM | {"validation": 0.2})


def test_the_clients_keep_their_test_examples(train):
    scored = {"evaluate.clients": "all"}
    train(scored)
    assert load(train(WARM | scored | {"seed": 1}).folder / "scenario.yaml").data_seed == 0


def test_tables_mark_a_leak_and_a_later_run_inherits_it(train, capsys):
    train({})
    train(WARM | ACCEPTED | {"seed": 1})
    with refused():
        train(WARM | {"seed": 1, "model.init": "runs/1"})
    with refused("test_per_client"):
        train(WARM | {"data.test_per_client": 0.5, "evaluate.clients": "all"})
    for folder, is_marked in (("runs/0", False), ("runs/1", True)):
        capsys.readouterr()
        assert main(["table", folder]) == 0
        text = capsys.readouterr().out
        assert ("unreliable" in text, "test_split_seed" in text) == (is_marked, is_marked)


def test_rows_are_recognized_in_a_changed_file(fit):
    fit = partial(fit, split_by="random")
    repeating = pd.concat([LOG, LOG[::3]])
    fit(repeating, {})
    assert not leak(fit(repeating.iloc[:, ::-1], normalise="channel"))
    assert not leak(fit(make_log(1)))
    with refused():
        fit(repeating[::-1])
    with refused():
        fit(pd.concat([repeating, make_log(1)[:9]]), normalise="channel")


def test_a_log_leaks_only_if_its_test_period_moves_back(fit):
    log = LOG.round({"load": 1})
    fit(log[log.index % 40 < 35], {}, **FORECAST)
    assert not leak(fit(log, **FORECAST))
    with refused():
        fit(log, **FORECAST, test_fraction=0.5)


def test_examples_that_cannot_be_compared_are_refused_or_reported(fit, train, caplog, capsys):
    def unchecked(run):
        return run.summary["warm_start"].get("unchecked")

    fit(LOG, {}, features=["heat"])
    np.savez("rows.npz", x=LOG[["heat"]], y=LOG.risk == "low")
    arrays = {"data": {"dataset": "npz", "path": "rows.npz", "clients": 3}}
    copied = {"model.init": shutil.copy("runs/0/params.npz", "copy.npz")}
    assert unchecked(train(WARM | arrays | ACCEPTED, PLAIN)) not in caplog.text
    assert unchecked(train(WARM | arrays | copied | ACCEPTED, PLAIN))
    LOG.rename(columns={"heat": "warmth"}).to_csv("renamed.csv", index=False)
    inherited = arrays | {"model.init": "runs/1"}
    for keys in (arrays, arrays | copied, inherited, {"data": TABLE | {"path": "renamed.csv", "features": ["warmth"]}}):
        with refused("on_training_examples"):
            train(WARM | keys, PLAIN)
    assert not unchecked(fit(make_log(1), features=["heat"]))
    capsys.readouterr()
    assert main(["table", "runs/1"]) == 0
    assert "model.init" in capsys.readouterr().out


def test_held_out_clients_must_be_new_to_the_source(fit):
    held_out = {"evaluate": {"held_out": 0.3, "clients": "all"}}
    fit(LOG, {})
    fit(LOG, held_out)
    with refused("evaluate.held_out"):
        fit(LOG, WARM | held_out)
    assert not leak(fit(LOG, WARM | held_out | {"model.init": "runs/1"}, divide_by=2))


def test_other_columns_classes_and_scaling_are_named(fit, caplog):
    fit(LOG, {})
    fit(LOG.replace("low", "mild"), features=["mode", "heat"], divide_by=2)
    assert all(word in caplog.text for word in ("columns", "mild", "divide_by"))


def test_epsilon_does_not_cover_the_source(train):
    train({})
    run = train(WARM | {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 4.0, "delta": 1e-5}})
    assert run.summary["privacy"]["not_covered"] == ["model.init"]
    shutil.rmtree("runs/0")
    assert len(run.predict("data.npz")) == 180


def test_overwrite_deletes_no_input(train):
    source, warm = train({}), train(WARM)
    Path("link.npz").symlink_to("runs/0/params.npz")
    for init in ("runs/0", "link.npz"):
        with pytest.raises(ScenarioError, match=r"model\.init"):
            fedsim.run(BASE, model__init=init, out="runs/0", overwrite=True)
    with pytest.raises(ScenarioError, match=r"model\.init"):
        fedsim.branch(warm.folder, rounds=3, out="runs/0", overwrite=True)
    assert source.load_model()


def test_fingerprints_equal_those_in_stored_runs():
    x = np.arange(256)[None]
    assert combine(hash_rows(x), hash_rows(x.astype(np.uint8))).tolist() == [5851222985247914320]
