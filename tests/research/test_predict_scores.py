"""On raw test examples, `predict` gives the score that the run reported, from a copy of its folder alone."""

import shutil
from pathlib import Path
from random import Random

import numpy as np
import pandas as pd
import pytest

import fedsim

PLAIN = {"name": "s", "rounds": 2, "engine": "serial", "model": {"name": "mlp", "hidden": [4]}, "client": {"lr": 0.002}}
SEEDS = [*range(5), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(5, 40))]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("seed", SEEDS)]


def make_log(seed=0, rows=40):
    """Return three sites with two machines each. Each machine has `rows` hours."""
    rng, count = np.random.default_rng(seed), 6 * rows
    hours = np.arange(count) % rows
    return pd.DataFrame(
        {
            "site": np.repeat(["b", "a", "c"], 2 * rows),
            "machine": np.arange(count) // rows % 2,
            "when": pd.Timestamp("2024-03-12") + pd.to_timedelta(hours, "h"),
            "heat": rng.normal(3, 2, count).round(4),
            "mode": rng.choice(["on", "off", "idle", "7"], count),
            "load": (rng.normal(size=count) + np.repeat([0, 2, 5], 2 * rows)).round(4),
            "risk": rng.choice(["low", "=high"], count),
            "grade": rng.choice([2, 5, 9], count),
        }
    )


def isolate(run, *files):
    shutil.copytree(run.folder, "copy")
    shutil.rmtree("runs")
    for file in files:
        Path(file).unlink()
    return fedsim.open_run("copy")


def check_score(run, result, truth):
    truth = np.asarray(truth)
    if "test_accuracy" not in run.final:
        errors = result.filter(like="prediction").to_numpy().reshape(truth.shape) - truth
        assert np.abs(errors).mean() == pytest.approx(run.final["test_mae"], rel=1e-5)
        return
    assert (result.prediction == truth).mean() == pytest.approx(run.final["test_accuracy"])
    likelihoods = [result[f"probability_{name}"].iloc[row] for row, name in enumerate(truth)]
    assert -np.log(likelihoods).mean() == pytest.approx(run.final["test_loss"], rel=1e-5)


def choose_options(pick, label):
    return {
        "dataset": "table",
        "path": "log.csv",
        "client": "site",
        "label": label,
        "normalise": pick([None, "channel", "client"]),
        "divide_by": pick([None, 4]),
        "scale_label": "load" in label and pick([False, True]),
        "missing": pick(["error", "drop", "impute"]),
        "missing_values": [-200],
    }


def present(frame, pick):
    """Return a table with its columns reversed, as a frame or a file."""
    frame = frame.iloc[:, ::-1]
    frame.to_csv("new.csv", index=False, sep=";", decimal=",")
    return pick([frame, "new.csv"])


def test_tables(seed, train):
    pick, log = Random(seed).choice, make_log(seed).sample(frac=1, random_state=seed)
    label = ["load", "risk", "grade", ["load", "grade"]][seed % 4]
    options = choose_options(pick, label) | {"features": ["mode", "heat"], "test_path": "test.csv"}
    if options["missing"] != "error":
        log.loc[log.index % 9 == 0, "heat"] = -200
        log.loc[log.index % 11 == 0, "mode"] = None
    log.loc[log.index[-1], "mode"] = "new"
    training, test = log[:180], log[180:]
    training.to_csv("log.csv", index=False)
    test.to_csv("test.csv", index=False)
    task = {"task.loss": pick(["bce", "cross_entropy"])} if label == "risk" else {}
    run = isolate(train({"data": options, **task}, PLAIN), "log.csv", "test.csv")
    result = run.predict(present(test.drop(columns=label), pick)).set_axis(test.index).dropna()
    test = test.loc[result.index]
    check_score(run, result, test[label])


def test_windows(seed, train):
    pick, log = Random(seed).choice, make_log(seed)
    label, horizon = pick([("load", 1), ("load", 2), ("risk", 0)])
    window, stride = pick([1, 3, 4]), pick([1, 2])
    options = choose_options(pick, label) | {"window": window, "horizon": horizon, "stride": stride}
    options |= {"features": ["load", "heat", "mode"], "recording": "machine", "test_fraction": 0.25}
    options |= {"time": pick(["when", ["day", "clock"]]), "repeated_times": pick(["error", "first", "last", "mean"])}
    log = log.assign(day=log.when.dt.strftime("%d/%m/%Y"), clock=log.when.dt.strftime("%H:%M"))
    if options["missing"] == "impute":
        log.loc[(log.index % 7 == 2) | (log.index < 33), ["heat", "mode"]] = -200, None
    repeats = log[::6].assign(heat=1.5) if options["repeated_times"] != "error" else None
    raw = pd.concat([log, repeats]).sample(frac=1, random_state=seed)
    raw.to_csv("log.csv", index=False)
    model = pick([PLAIN["model"], {"name": "gru", "hidden": 3}])
    keys = {"data": options, "model": model, "server.average_rounds": pick([None, 2])}
    run = isolate(train(keys, PLAIN), "log.csv")
    result = run.predict(present(raw, pick))
    result.index = raw.index[result.row]
    assert sorted(result.index) == log.index[log.index % 40 >= window - 1].tolist()
    assert result.client.tolist() == log.site[result.index].tolist()
    result = result[np.isin(result.index % 40, range(30 + window - 1, 40 - horizon, stride))]
    check_score(run, result, log[label][result.index + horizon])


def test_arrays(seed, train):
    pick, rng = Random(seed).choice, np.random.default_rng(seed)
    forms = [((5,), None), ((6, 5, 3), "channels_last"), ((6, 2), "series"), ((6, 6), None), ((), None)]
    shape, layout = [*forms, ((2, 6), "series_channels_first"), ((3, 5, 5), "channels_first")][seed % 7]
    x = rng.integers(0, 256, (60, *shape)).astype(pick(["uint8", "float64"]))
    y = pick([rng.choice([3, 4, 8], 60), rng.normal(size=60), rng.normal(size=(60, 3))])
    np.savez("d.npz", x=x[:40], y=y[:40], x_test=x[40:], y_test=y[40:])
    source = pick([{"dataset": "npz", "path": "d.npz"}, {"dataset": (x[:40], y[:40], x[40:], y[40:])}])
    options = {"clients": 2, "layout": layout, "divide_by": pick([100, 255]), "normalise": pick([None, "channel"])}
    model = pick([PLAIN["model"], {"name": "lstm", "hidden": 3}]) if len(shape) == 2 else PLAIN["model"]
    run = isolate(train({"data": source | options, "model": model}, PLAIN), "d.npz")
    np.savez("new.npz", x=x[40:])
    np.save("new.npy", x[40:])
    check_score(run, run.predict(pick([x[40:], {"x": x[40:]}, "new.npz", Path("new.npy")])), y[40:])
