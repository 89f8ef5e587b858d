"""`predict` and `load_model`: their inputs, their errors, and what they need from a run's folder."""

import json
import re
import shutil
import subprocess
import sys
from io import StringIO
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from pandas.testing import assert_frame_equal

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from tests.docs.pasted_output import find_wrong_lines
from tests.docs.test_pages import ROOT, read_code_blocks
from tests.research.conftest import snapshot
from tests.research.test_predict_scores import PLAIN, make_log

LOG = make_log().query("machine == 0").reset_index(drop=True)
TABLE = {"dataset": "table", "path": "log.csv", "client": "site", "label": "risk", "features": ["heat", "mode"]}
FORECAST = {"label": "load", "features": ["load"], "time": "when", "window": 3, "normalise": "client"}
NET = """
from torch import nn
from layers import Activation


def make():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 8).requires_grad_(False), Activation(), nn.Linear(8, 3))
"""


@pytest.fixture
def fit(train):
    LOG.to_csv("log.csv", index=False, date_format="%d/%m/%Y %H:%M")
    return lambda **options: train({"data": TABLE | options}, PLAIN)


def test_the_command_keeps_names_as_text_and_overwrites_no_input(fit):
    run, command = fit(), ["predict", "runs/0", "new.csv", "--out"]
    Path("new.csv").write_text("mode;heat\n7;1,234\non;-9,000\non;9,000\n")
    assert main([*command, "p.csv"]) == 2
    assert main([*command, "p.csv", "--set", "data.decimal=comma"]) == 0
    expected = run.predict(pd.DataFrame({"heat": [1.234, -9, 9], "mode": [7.0, "on", "on"]}))
    assert "=high" in {*expected.prediction}
    assert_frame_equal(pd.read_csv("p.csv"), expected.replace("=high", "'=high"))
    for out in ("new.csv", "log.csv", "runs/0/rounds.csv", "p.txt", "absent/p.csv"):
        assert main([*command, out, "--set", "data.decimal=comma"]) == 2


def test_a_table_that_does_not_fit_is_explained(fit, caplog):
    run = fit(normalise="client")
    faults = {
        "heat": LOG.drop(columns="heat"),
        "site": LOG.drop(columns="site"),
        "elsewhere": LOG.assign(site="elsewhere"),
        "warm": LOG.assign(heat="warm"),
        "data.missing": LOG.assign(heat=LOG.heat.shift()),
        "rows": LOG[:0],
        "frame": np.zeros((2, 5)),
        "gone.csv": "gone.csv",
    }
    for word, data in faults.items():
        with pytest.raises(ScenarioError, match=word):
            run.predict(data)
    assert_frame_equal(run.predict(LOG[5:9].drop(columns="site"), client="b"), run.predict(LOG)[5:9], atol=1e-6)
    run.predict(LOG.assign(mode="turbo"))
    assert "turbo" in caplog.text


@pytest.mark.slow
def test_a_frame_gets_the_result_of_its_file_or_a_warning(fit, caplog):
    LOG.replace({"idle": "None", "off": "07"}).to_csv("log.csv", index=False)
    run = fit(missing="impute", missing_values=["-999"])
    for mode, differs in {"None": True, "NA": True, "07": True, "on": False}.items():
        Path("new.csv").write_text(f"heat,mode\n-999,{mode}\n1.5,7\nNA,7\n")
        expected = run.predict("new.csv")
        assert_frame_equal(run.predict(pd.read_csv("new.csv", dtype=str, keep_default_na=False)), expected)
        caplog.clear()
        assert run.predict(pd.read_csv("new.csv")).equals(expected) or differs
        assert ("'mode'" in caplog.text) == differs


def test_a_short_log_is_read_as_the_run_read_its_own(fit, caplog):
    run = fit(**FORECAST)
    short = pd.DataFrame({"when": ["01/02/2025 22:00", "01/02/2025 23:00", "02/02/2025 00:00"], "load": [1, 2, 3]})
    assert run.predict(short, client="c")[["client", "time"]].to_numpy().tolist() == [["c", "02/02/2025 00:00"]]
    assert run.predict(LOG.set_index("when")).time.max() == LOG.when.max()
    assert not caplog.text
    assert len(run.predict(LOG.drop(index=38))) == 3 * 38 - 2
    assert "row 38" in caplog.text
    run.predict(LOG[::2])
    assert "7200" in caplog.text
    for data, key in ((LOG[:2], "window"), (pd.concat([LOG, LOG[:1]]), "repeated_times")):
        with pytest.raises(ScenarioError, match=key):
            run.predict(data)


def test_a_folder_of_files_without_headers(fit):
    Path("sites").mkdir()
    for name, rows in LOG.groupby("site"):
        rows[["heat", "risk", "mode"]].to_csv(f"sites/{name}.csv", index=False, header=False)
    run = fit(path="sites", client=None, columns=["heat", "risk", "mode"], normalise="client")
    expected = run.predict("sites")[40:80].reset_index(drop=True)
    LOG[:40][["heat", "mode"]].to_csv("b.csv", index=False, header=False)
    LOG[:40].to_csv("new.csv", index=False)
    for result in (run.predict("b.csv"), run.predict("new.csv", client="b")):
        assert_frame_equal(result, expected, atol=1e-6)


def test_the_columns_of_frames_are_matched_by_name(train):
    frames = [rows[["heat", "load", "risk"]] for _, rows in LOG.groupby("site")]
    train({"data": {"dataset": frames, "label": "risk", "normalise": "channel"}}, PLAIN)
    run = fedsim.open_run("runs/0")
    assert_frame_equal(run.predict(LOG[["load", "heat"]]), run.predict(LOG[["heat", "load"]].to_numpy()))
    assert {*run.predict(LOG).prediction} <= {*LOG.risk}


def test_arrays_record_their_scaling_and_an_older_folder_reads_its_data(train):
    run, x = train({"data.normalise": "channel"}), np.load("data.npz")["x"]
    saved = json.loads((run.folder / "preprocessing.json").read_text())
    logits = run.load_model()(torch.tensor((x / saved["divide_by"] - saved["mean"]) / saved["std"]).float())
    result = run.predict(np.tile(x, (7, 1, 1, 1)))
    assert result.prediction.tolist() == [saved["classes"][k] for k in logits.argmax(1)] * 7
    for wrong in (x[:, :, :2], x * np.nan, "runs/0/rounds.csv", "runs/0/params.npz", None):
        with pytest.raises(ScenarioError):
            run.predict(wrong)
    (run.folder / "preprocessing.json").unlink()
    assert_frame_equal(run.predict(x), result[:180], atol=1e-6)


def test_binary_labels_are_predicted_but_survival_is_not(train):
    x, y = LOG[["heat", "load"]].to_numpy(), np.c_[LOG.heat > 3, LOG.load > 2].astype(int)
    keys = {"data": {"dataset": (x, y, x, y), "clients": 2}}
    run = train(keys, PLAIN)
    assert (run.predict(x).filter(like="prediction") == y).mean(axis=None) == pytest.approx(run.final["test_accuracy"])
    with pytest.raises(ScenarioError, match="load_model"):
        train(keys | {"task.loss": "cox"}, PLAIN).predict(x)


@pytest.mark.slow
def test_a_client_has_its_own_model_but_no_prototypes(fit, train, caplog):
    keys = {"data": TABLE | {"test_path": "log.csv"}, "evaluate.clients": "all", "client.lr": 0.2}
    run, rows = train(keys | {"personal.method": "fedper"}, PLAIN), LOG[:40]
    own = run.predict(rows, client="b")
    assert (own.prediction == rows.risk).mean() == pytest.approx(run.clients.personal_accuracy[1])
    assert not own.equals(run.predict(rows, client=0))
    assert "prototype" not in caplog.text
    train(keys | {"personal.method": "fedproto"}, PLAIN).load_model(1)
    assert "prototype" in caplog.text


@pytest.mark.slow
def test_a_changed_model_comes_from_its_copy_and_leaves_pytorch_alone(train, caplog):
    Path("net.py").write_text(NET)
    Path("layers.py").write_text("from torch.nn import Tanh as Activation")
    x = np.load("data.npz")["x"]
    expected = train({"model": {"name": "./net.py:make"}}).predict(x)
    partial = train({"model": {"name": "./net.py:make", "init": "runs/0", "save": "trainable"}, "seed": 1})
    run, partial = fedsim.open_run("runs/0"), fedsim.open_run(partial.folder)
    assert torch.equal(partial.load_model()[1].weight, run.load_model()[1].weight)
    Path("layers.py").write_text("from torch.nn import Sigmoid as Activation")
    Path("data.npz").unlink()
    files, random_state = snapshot("runs/0"), torch.get_rng_state()
    torch.set_num_threads(2)
    try:
        with torch.no_grad():
            assert_frame_equal(run.predict(x), expected)
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(1)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert "code/net.py" in caplog.text
    assert snapshot("runs/0") == files
    cell = {}
    exec(NET.replace("from layers import", "from torch.nn import Tanh as"), cell)
    assert_frame_equal(run.predict(x, model=cell["make"]), expected)
    Path("runs/0/code/layers.py").write_text("")
    with pytest.raises(ScenarioError, match=r"model\.name"):
        run.load_model()
    Path("runs/0/params.npz").unlink()
    with pytest.raises(ScenarioError, match=r"model\.init"):
        partial.load_model()


def save_files_of(guide):
    page = ROOT / f"docs/how-to/{guide}.md"
    for name, text in re.findall(r"Save this as `(\S+)`:\n\n```\w+\n(.*?)```", page.read_text(), re.S):
        Path(name).write_text(text)
    return page


@pytest.mark.slow
def test_the_guide_trains_on_events_as_data_and_trace(train, capfd):
    page = save_files_of("your-own-data")
    exec(next(block for block in read_code_blocks(page, "py") if "events" in block), {})
    assert main(["run", "events.yaml"]) == 0
    (shown,) = (block for block in read_code_blocks(page, "text") if block.startswith("requests"))
    assert not [*find_wrong_lines(shown, "".join(capfd.readouterr()), compares_numbers=True)]


@pytest.mark.slow
@pytest.mark.full
def test_the_guide_exports_a_model_that_runs_without_fedsim(train):
    save_files_of("your-own-data")
    expected = fedsim.run("table.yaml", out="runs/patients").predict("new.csv")
    export, use = read_code_blocks(ROOT / "docs/how-to/predict.md", "py")[-2:]
    exec(export, {})
    script = f"import sys\nsys.modules['fedsim'] = None\n{use}"
    script += "model(encode(rows[0])[None])\nprint(probabilities.tolist())"
    classes, probabilities = subprocess.check_output([sys.executable, "-c", script], text=True).splitlines()
    assert classes == str(expected.prediction.tolist())
    np.testing.assert_allclose(json.loads(probabilities), expected.filter(like="probability"), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("guide", ["your-own-data", pytest.param("time-series", marks=pytest.mark.full)])
def test_the_guides_end_with_a_prediction(guide, train):
    page = save_files_of(guide)
    shutil.copytree(ROOT / "scenarios/sensors", ".", dirs_exist_ok=True)
    for command in read_code_blocks(page, "sh")[-1].splitlines():
        assert main(command.split()[1:]) == 0
    shown = pd.read_csv(StringIO(read_code_blocks(page, "text")[-1]))
    assert_frame_equal(pd.read_csv(command.split()[-1]).tail(2).reset_index(drop=True), shown, atol=0.01)
