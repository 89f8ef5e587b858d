"""Windows from a table, against plain pandas and PyTorch."""

import pickle
import runpy
from itertools import combinations
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import fedsim
from fedsim.core import ScenarioError
from fedsim.scenario import scenario_hash
from tests.sequences.helpers import final, scenario, train, warnings_of, weights

SHIPPED = Path(__file__).parents[2] / "scenarios/sensors"
ROWS = {"dataset": "table", "path": "log.csv", "label": "load", "client": "meter"}
LOG = ROWS | {"time": "time", "window": 4, "features": ["load", "volts"]}
FOLDER = LOG | {"path": "logs", "client": None}


def make_log(lengths=(120, 150), seed=0, breaks=0.02):
    rng, parts = np.random.default_rng(seed), []
    for number, length in enumerate(lengths):
        hours = np.cumsum(1 + (rng.random(length) < breaks))
        columns = {
            "time": pd.Timestamp("2024-01-10") + pd.to_timedelta(hours, "h"),
            "meter": "abc"[number],
            "volts": rng.normal(230, 1 + number, length).round(2),
            "load": (3 * number + np.sin(hours / 4) + rng.normal(0, 0.1, length)).round(3),
        }
        parts.append(pd.DataFrame(columns))
    log = pd.concat(parts, ignore_index=True)
    log.to_csv("log.csv", index=False)
    return log


def write_folder(log, name="logs"):
    Path(name).mkdir(exist_ok=True)
    for meter, rows in log.groupby("meter"):
        columns = ["time", "volts", "load"]
        rows[columns if meter == "a" else columns[::-1]].to_csv(f"{name}/{meter}.csv", index=False)


def split_end(rows, fraction, gap=0):
    count = int(len(rows) * fraction + 1e-9)
    return rows.iloc[: len(rows) - count - gap], rows.iloc[len(rows) - count :]


def cut(rows, window=4, stride=1, horizon=1, features=("load", "volts")):
    x, y = [], []
    for _, part in rows.groupby((rows.time.diff() != pd.Timedelta(hours=1)).cumsum()):
        values, labels = part[list(features)].to_numpy(), part.load.to_numpy()
        for start in range(0, len(part) - window - horizon + 1, stride):
            x.append(values[start : start + window])
            y.append(labels[start + window - 1 + horizon])
    return np.array(x, np.float32).reshape(-1, window, len(features)), np.array(y, np.float32)


def examples_of(data, client):
    examples = data.select_examples(data.order[data.offsets[client] : data.offsets[client + 1]])
    return examples.x, examples.y


def contents(keys):
    data = scenario(keys).load_data()
    return [
        part.tolist() for part in (data.x[data.order], data.y[data.order], data.offsets, data.test.x[:], data.test.y)
    ]


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(k, marks=pytest.mark.full) for k in range(6, 60))])
def test_no_row_is_in_two_splits_and_the_windows_are_those_of_pandas(seed):
    rng = np.random.default_rng(seed)
    window, stride, horizon, gap = rng.integers([1, 1, 0, 0], [9, 11, 5, 7]).tolist()
    log = make_log(rng.integers(150, 250, 3), seed)
    log["volts"] = log["load"] = log.index + 0.5
    log.sample(frac=1, random_state=seed).to_csv("log.csv", index=False)
    shape = {"window": window, "stride": stride, "horizon": horizon, "features": ["volts"]}
    keys = LOG | shape | {"gap": gap, "test_per_client": 0.2}
    plain, tuned = scenario(keys).load_data(), scenario(keys, validation=0.25).load_data()
    tests = []
    for client, (_, rows) in enumerate(log.groupby("meter")):
        rest, test = split_end(rows, 0.2, gap)
        training, own = split_end(rest, 0.2, gap)
        trial, validation = split_end(training, 0.25, gap)
        for data, part in (plain, training), (plain.own_test, own), (tuned, trial), (tuned.own_test, validation):
            np.testing.assert_equal(examples_of(data, client), cut(part, **shape))
        tests.append(cut(test, **shape))
    np.testing.assert_equal([plain.test.x[:], plain.test.y], list(map(np.concatenate, zip(*tests, strict=True))))
    held_out = [plain.test, plain.select_examples(plain.own[0])]
    for parts in [plain.select_examples(plain.order)], [tuned.select_examples(tuned.order), tuned.test]:
        used = [{*part.x[:].flat, *part.y} for part in parts + held_out]
        assert all(one and other and not one & other for one, other in combinations(used, 2))


@pytest.mark.parametrize("validation", [None, 0.25])
@pytest.mark.parametrize("how", ["channel", "client"])
def test_scaling_uses_only_training_rows(how, validation):
    parts = [split_end(rows, 0.2) for _, rows in make_log().groupby("meter")]
    if validation:
        parts = [split_end(training, validation) for training, _ in parts]
    data = scenario(LOG | {"normalise": how, "scale_label": True}, validation=validation).load_data()
    for client, (training, test) in enumerate(parts):
        fitted = (training if how == "client" else pd.concat([part[0] for part in parts]))[["load", "volts"]]
        scaled = test.assign(**((test[["load", "volts"]] - fitted.mean()) / fitted.std(ddof=0)))
        for actual, expected in zip(examples_of(data.own_test, client), cut(scaled), strict=True):
            np.testing.assert_allclose(actual, expected, atol=3e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lstm", "gru"])
def test_a_round_and_its_scores_equal_plain_pytorch(name):
    parts = [split_end(rows, 0.2) for _, rows in make_log().groupby("meter")]
    keys = LOG | {"features": ["load"]}
    torch.manual_seed(0)
    net = nn.ModuleDict({"recurrent": getattr(nn, name.upper())(1, 8, 2, batch_first=True), "output": nn.Linear(8, 1)})
    save_file(net.state_dict(), "start.safetensors")
    model = {"name": name, "hidden": 8, "layers": 2, "init": {"file": "start.safetensors"}}
    work = {"local_epochs": 1, "batch_size": 500, "lr": 0.1}
    run = train(keys, model, rounds=1, client=work, strategy={"name": "fedavg", "weights": "examples"})

    def errors(side):
        x, y = map(np.concatenate, zip(*(cut(part[side], features=["load"]) for part in parts), strict=True))
        return net.output(net.recurrent(torch.tensor(x))[0][:, -1])[:, 0] - torch.tensor(y), x, y

    errors(0)[0].square().mean().backward()
    torch.optim.SGD(net.parameters(), 0.1).step()
    error, x, y = errors(1)
    assert final(run, "mae") == pytest.approx(error.abs().mean().item(), rel=1e-5)
    assert final(run, "r2") == pytest.approx(1 - error.square().mean().item() / y.var(), abs=1e-5)
    baseline = scenario(keys).load_data().describe_preprocessing()["last_value"]
    assert baseline["mae"] == pytest.approx(np.abs(x[:, -1, 0] - y).mean())


def test_windows_share_their_rows_even_when_they_are_sent_to_a_host():
    log = make_log((2000, 2000), breaks=0)
    data = scenario(LOG | {"window": 100, "normalise": "client"}).load_data()
    assert data.input_shape == (100, 2)
    assert max(data.nbytes, len(pickle.dumps(data))) < 3 * log[["load", "volts"]].to_numpy(np.float32).nbytes


def test_a_folder_is_read_like_a_client_column_and_its_files_are_hashed():
    log = make_log()
    write_folder(log)
    Path("logs/README.txt").write_text("Two meters.")
    assert contents(FOLDER) == contents(LOG)
    assert scenario(FOLDER).load_data().names_of_clients == ("a", "b")
    before = scenario_hash(scenario(FOLDER))
    for name, side in ("logs", 0), ("later", 1):
        write_folder(pd.concat(split_end(rows, 0.2)[side] for _, rows in log.groupby("meter")), name)
    assert scenario_hash(scenario(FOLDER)) != before
    assert contents(FOLDER | {"test_path": "later", "normalise": "client"}) == contents(LOG | {"normalise": "client"})
    with pytest.raises(ScenarioError, match=r"data\.test_path"):
        scenario(FOLDER | {"test_path": "logs"}).load_data()
    assert scenario(FOLDER | {"test_path": "logs", "test_rows": "per_client"}).load_data()


def test_without_client_ids_each_client_gets_a_stretch():
    log = make_log([200])
    data = scenario(LOG | {"client": None, "clients": 2, "test_rows": "per_client"}).load_data()
    np.testing.assert_equal(examples_of(data, 1), cut(log[100:180]))


def test_a_dropped_row_is_a_break_and_max_step_bridges_others():
    log = make_log([100], breaks=0.1)
    assert scenario(LOG | {"max_step": 7200}).load_data().num_examples == 76
    assert "max_step" in warnings_of(LOG)["data.window"]
    log.assign(volts=log.volts.mask(log.index == 30)).to_csv("log.csv", index=False)
    assert scenario(LOG | {"time": None, "missing": "drop"}).load_data().num_examples == 72


@pytest.mark.parametrize(
    "format",
    [
        "%Y-%m-%dT%H:%M+02:00",
        "%d.%m.%Y %H:%M",
        "%d/%m/%y %H:%M",
        "%m/%d/%Y %I:%M %p",
        "%Y%m%d%H%M",
        "%Y%m%d%H",
        "%Y-%m-%d %H:%M:%S,250",
        "%s",
    ],
)
def test_the_spelling_of_times_does_not_matter(format):
    log = make_log()
    expected = contents(LOG)
    log.assign(time=log.time.dt.strftime(format)).to_csv("log.csv", index=False)
    assert contents(LOG) == expected


@pytest.mark.parametrize("write", [lambda log: log.to_parquet("t.parquet"), lambda log: log.to_excel("t.xlsx")])
def test_typed_times_are_read(write):
    write(make_log().set_index("time"))
    assert contents(LOG | {"path": str(next(Path().glob("t.*")))}) == contents(LOG)


def test_an_ambiguous_date_needs_its_format():
    log = make_log([60])
    expected = contents(LOG)
    log.to_csv("log.csv", index=False, date_format="%d/%m/%Y %H:%M")
    with pytest.raises(ScenarioError, match="time_format"):
        scenario(LOG)
    assert contents(LOG | {"time_format": "%d/%m/%Y"}) == expected


@pytest.mark.parametrize("cell", ["now", "", "2024-02-31 00:00:00", "2024-01-10 01:00:00"])
def test_a_bad_or_repeated_time_is_located(cell):
    log = make_log(breaks=0).astype({"time": str})
    log.loc[125, "time"] = cell
    write_folder(log)
    with pytest.raises(ScenarioError, match=r"data.time.*line 7 of \S*b.csv"):
        scenario(FOLDER)


def test_months_in_digits_have_no_break_at_new_year():
    log = make_log([60], breaks=0)
    expected = contents(LOG)
    log.assign(time=pd.date_range("2010", periods=60, freq="MS").strftime("%Y%m")).to_csv("log.csv", index=False)
    assert contents(LOG) == expected


@pytest.mark.parametrize("step", [1, -1])
def test_times_of_day_must_not_pass_midnight(step):
    log = make_log([60], breaks=0)
    expected = contents(LOG)
    day = log.assign(time=pd.date_range("2024-01-01 03:00", periods=60, freq="20min").time)
    for rows in day[::step], day.sample(frac=1, random_state=0):
        rows.to_csv("log.csv", index=False)
        assert contents(LOG) == expected
    night = log.assign(time=pd.date_range("2024-01-01 23:30", periods=60, freq="min").time)
    night[::step].to_csv("log.csv", index=False)
    with pytest.raises(ScenarioError, match=r"data.time.*midnight in line 32"):
        scenario(LOG)


def test_windows_from_a_test_file_without_clients_are_refused():
    make_log().drop(columns="meter").to_csv("test.csv", index=False)
    with pytest.raises(ScenarioError, match=r"data\.test_path.*meter"):
        scenario(ROWS | {"window": 4, "test_path": "test.csv"})
    assert "data.test_path" not in warnings_of(ROWS | {"window": 4, "test_path": "log.csv"})


def test_short_clients_are_named():
    data = LOG | {"test_rows": "per_client"}
    make_log((100, 4))
    with pytest.raises(ScenarioError, match=r"data.window.*client 'b'"):
        scenario(data).load_data()
    make_log((100, 15))
    assert "client 'b'" in warnings_of(data)["data.window"]


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"horizon": 0}, "features"),
        ({"horizon": 0, "features": ["LOAD"]}, "features"),
        ({"split_by": "random"}, "split_by"),
        ({"window": None, "stride": 2}, "stride"),
        ({"time": "day"}, "time"),
        ({"time_format": "%Q"}, "time"),
        ({"window": 50}, "window"),
    ],
)
def test_contradictions_are_refused(keys, key):
    make_log()
    with pytest.raises(ScenarioError, match=f"data.{key}"):
        scenario(LOG | keys).load_data()


def test_timestamps_split_by_time_unless_the_split_is_chosen(caplog):
    log = make_log()
    for keys in {"time": "time"}, {"split_by": "time"}, {"split_by": "random"}:
        scenario(ROWS | keys).load_data()
    assert "data.split_by" not in caplog.text
    np.testing.assert_equal(scenario(ROWS).load_data().test.y, np.float32([*log.load[96:120], *log.load[240:]]))
    assert "data.split_by" in caplog.text
    log[::-1].to_csv("log.csv", index=False)
    with pytest.raises(ScenarioError, match=r"data\.time"):
        scenario(ROWS | {"split_by": "time"}).load_data()
    latest = np.float32([*log.load[96:120], *log.load[240:]])
    np.testing.assert_equal(scenario(ROWS | {"time": "time"}).load_data().test.y, latest)
    log.sample(frac=1, random_state=0).to_csv("log.csv", index=False)
    np.testing.assert_equal(scenario(ROWS).load_data().test.y, latest)


def test_lines_may_end_in_a_semicolon():
    log = make_log()[["meter", "load", "volts"]]
    keys = ROWS | {"features": ["volts"], "split_by": "random"}
    expected = contents(keys)
    log.to_csv("log.csv", index=False, lineterminator=";\n")
    assert contents(keys) == expected


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    "keys",
    [
        {"pooled": True},
        {"server": {"examples": 5}},
        {"evaluate": {"clients": "all", "shared_test": True}},
        {"personal": {"method": "fedper"}, "evaluate": {"clients": "all"}},
        {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 0.5}},
        {"engine": {"kind": "serial", "nodes": 1}, "validation": 0.2},
    ],
)
@pytest.mark.parametrize("model", ["mlp", "lstm", "gru"])
def test_windows_combine_with_other_features(model, keys):
    make_log()
    run = train(LOG | {"normalise": "channel"}, model, client={"local_steps": 2, "batch_size": 4, "lr": 0.01}, **keys)
    assert run.status == "completed"


def test_the_shipped_log_is_the_simulated_one_and_the_guide_shows_its_scenario():
    assert runpy.run_path(str(SHIPPED / "simulate_log.py"))["simulate_log"]() == (SHIPPED / "meters.csv").read_text()
    guide = SHIPPED.parents[1] / "docs/how-to/time-series.md"
    assert (SHIPPED / "forecast.yaml").read_text().partition("\n")[2] in guide.read_text()


@pytest.mark.slow
@pytest.mark.full
def test_tuning_ignores_the_test_period(quick_studies):
    log, trials = make_log(), []
    for name, shift in ("one", 0), ("other", 50):
        latest = log.groupby("meter").cumcount(ascending=False) < 24
        log.assign(load=log.load + shift * latest).to_csv("log.csv", index=False)
        tuned = scenario(LOG | {"normalise": "client"}, "gru", client={"local_steps": 2})
        fedsim.compare(tuned, ["fedavg"], 1, tune={"client.lr": [0.01, 0.1]}, out=name, parallel=1)
        folders = [path.parent for path in Path(name).rglob("rounds.csv")]
        folders = [folder for folder in folders if "validation: 0." in (folder / "scenario.yaml").read_text()]
        trials.append(sorted(pd.read_csv(folder / "rounds.csv").test_loss.iloc[-1] for folder in folders))
    assert trials[0] == trials[1] != []


@pytest.mark.slow
def test_hosts_and_a_resumed_run_give_the_same_bits(quick_hosts):
    write_folder(make_log())
    keys = {"data": FOLDER | {"normalise": "client"}, "model": "gru", "evaluate": {"clients": "all"}}
    whole = train(**keys, engine={"kind": "processes", "nodes": 2, "hosts": 2})
    fedsim.run(scenario(**keys, rounds=1, engine={"kind": "serial", "nodes": 2}), out="part")
    np.testing.assert_equal(weights(fedsim.resume("part", rounds=2)), weights(whole))
