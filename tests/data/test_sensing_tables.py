"""Tables with many label columns, unknown labels, and users who are dropped or held out."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.reading import table_parsing
from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.scenario import find_warnings, from_dict
from fedsim.study.execution.run_execution import identify_data

LABELS = ["label:lying", "label:sitting", "label:walking"]
SENSORS = ["acc:mean", "acc:std"]
ONE_HOT = {"label": "label:*", "one_hot_label": True}
UNKNOWN = {"task": {"loss": "bce", "ignore_index": -1}}
HELD_OUT = {"evaluate": {"clients": "all", "held_out": 0.34}}
IS_HELD_OUT = draw_held_out_clients(0.34, 6, 0)


@pytest.fixture
def users(tmp_path, monkeypatch):
    """Six users with 50 rows each, of which 40 train. `describe` writes their files."""
    monkeypatch.chdir(tmp_path)
    rng, frames = np.random.default_rng(0), []
    for user in range(6):
        activity = rng.permutation(50) % 3
        columns = {"timestamp": 1444079161 + 60 * np.arange(50)}
        columns |= {name: activity + rng.normal(10 * user**2, 1, 50) for name in SENSORS}
        frames.append(pd.DataFrame(columns | {name: 1.0 * (activity == k) for k, name in enumerate(LABELS)}))
    return frames


def describe(users, sections=None, **data):
    Path("users").mkdir(exist_ok=True)
    for user, frame in enumerate(users):
        frame.to_csv(f"users/u{user}.csv", index=False, na_rep="nan")
    table = {"dataset": "table", "path": "users", "time": "timestamp", "test_rows": "per_client", "missing": "impute"}
    scenario = {"name": "s", "rounds": 2, "model": "linear", "engine": {"kind": "serial", "nodes": 1}}
    return scenario | {"data": table | data} | (sections or {})


def load(users, sections=None, **data):
    return from_dict(describe(users, sections, **data)).load_data()


def warn(users, sections=None, **data):
    return "\n".join(f"{one.key}: {one.message}" for one in find_warnings(from_dict(describe(users, sections, **data))))


def list_features(data):
    return [encoding.column for encoding in data.encodings]


@pytest.mark.parametrize(
    ("keys", "features"),
    [
        ({"exclude": ["label:*"]}, SENSORS),
        ({"exclude": "LABEL:*"}, SENSORS),
        ({"exclude": ["label:*", "acc:std"], "features": "all"}, SENSORS[:1]),
        ({"features": ["acc:*"]}, SENSORS),
        ({"features": ["acc:std", "acc:*"]}, SENSORS[::-1]),
        ({"features": ["acc:???"]}, SENSORS[1:]),
        ({"features": ["*", "label:lying"], "exclude": ["*walking"]}, [*SENSORS, "label:lying"]),
        ({"features": SENSORS, "exclude": ["*mean"]}, SENSORS[1:]),
    ],
)
def test_patterns_choose_the_features(keys, features, users):
    assert list_features(load(users, label="label:sitting", **keys)) == features


def test_an_exact_name_goes_before_a_pattern(users):
    users = [frame.assign(**{"acc:*": frame["acc:std"], "a [g]": frame["acc:std"]}) for frame in users]
    assert list_features(load(users, **ONE_HOT, features=["acc:*", "* [g]"])) == ["acc:*", "a [g]"]
    assert list_features(load(users, **ONE_HOT, exclude=["acc:*"])) == [*SENSORS, "a [g]"]


def test_a_pattern_covers_columns_that_are_spelled_differently(users):
    users = [frame.assign(**{"Label Source": 2, "label_id": 3}) for frame in users]
    assert list_features(load(users, **ONE_HOT, exclude="label_*")) == SENSORS


def test_a_pattern_of_labels_finds_the_header_below_a_title(users):
    scenario = describe(users, label=["label:*"])
    for file in Path("users").iterdir():
        file.write_text("Export of label:data\n\n" + file.read_text().replace(",", ";"))
    assert from_dict(scenario).load_data().label == tuple(LABELS)


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"label": "labl:*"}, "label"),
        ({"label": "time*"}, "label"),
        ({"label": LABELS, "exclude": ["gyro:*"]}, "exclude"),
        ({"label": LABELS, "exclude": ["acc:meen"]}, "exclude"),
        ({"label": LABELS, "exclude": ["acc*"]}, "exclude"),
        ({"label": LABELS, "features": ["label*"]}, "features"),
        ({"label": LABELS[0], "one_hot_label": True}, "one_hot_label"),
        ({"label": [*LABELS, "acc:std"], "one_hot_label": True}, "one_hot_label"),
    ],
)
def test_unusable_columns_are_refused(keys, key, users):
    with pytest.raises(ScenarioError) as caught:
        load(users, **keys)
    assert caught.value.problems[0].key.startswith(f"data.{key}")


@pytest.mark.parametrize("gaps", ["none", "one", "in every row"])
def test_the_other_columns_of_a_one_hot_label_are_reported(gaps, users):
    users = [frame.rename(columns=lambda name: name.removeprefix("label:")) for frame in users]
    if gaps == "one":
        users[0].loc[users[0]["lying"].argmax(), "walking"] = np.nan
    elif gaps == "in every row":
        users = [frame.assign(running=np.where(frame["lying"] * (frame.index < 5), 1, np.nan)) for frame in users]
        users = [frame.assign(lying=frame["lying"].where(frame["running"] != 1, 0)) for frame in users]
    assert "walking" not in list_features(load(users, label="sitting"))
    assert "walking" in list_features(load(users, label="sitting", features=[*SENSORS, "walking"]))


def test_further_labels_that_overlap_are_left_out_too(users):
    users = [frame.assign(**{"label:indoors": 1 - frame["label:walking"]}) for frame in users]
    keys = {"label": LABELS, "one_hot_label": True}
    assert list_features(load(users, **keys)) == SENSORS
    assert list_features(load(users, **keys, features=["acc:*", "label:indoors"])) == [*SENSORS, "label:indoors"]


def test_a_row_needs_exactly_one_1(users):
    users[0].loc[:3, LABELS] = [[0, 0, 0], [1, 1, 0], [np.nan] * 3, [np.nan, 1, np.nan]]
    data = load(users, **ONE_HOT)
    kept = [users[0][3:41], *(frame[:40] for frame in users[1:])]
    assert data.values[data.y[data.order]].tolist() == pd.concat(kept)[LABELS].fillna(0).idxmax(axis=1).tolist()
    assert "3 of 300" in warn(users, **ONE_HOT)
    with pytest.raises(ScenarioError, match=r"data\.label: .*line 2 of"):
        load(users, **ONE_HOT, missing="error")
    renamed = load(users, **ONE_HOT, rename_labels={"label:lying": "still", "label:sitting": "still"})
    assert renamed.values.tolist() == ["label:walking", "still"]


@pytest.mark.slow
@pytest.mark.parametrize("has_classes", [True, False])
def test_predictions_name_the_label_columns(has_classes, users):
    users[0].loc[0, LABELS[0]] = np.nan
    run = fedsim.run(describe(users, None if has_classes else UNKNOWN, label="label:*", one_hot_label=has_classes))
    result = fedsim.open_run(run.folder).predict(users[1][SENSORS])
    assert {f"probability_{name}" for name in LABELS} <= {*result.columns}


def lose_labels(users):
    for user, frame in enumerate(users):
        frame[LABELS[user % 3]] = np.nan


@pytest.mark.parametrize("missing", ["impute", "error"])
def test_an_empty_label_is_an_unknown_target(missing, users):
    lose_labels(users)
    users[0].loc[49, LABELS] = np.nan
    data = build_experiment(from_dict(describe(users, UNKNOWN, label=LABELS, missing=missing))).data
    assert data.has_masked_targets
    assert len(data.test) == 59
    np.testing.assert_equal(data.y[data.order], pd.concat(frame[:40] for frame in users)[LABELS].fillna(-100).values)


@pytest.mark.slow
def test_empty_labels_train_like_those_that_are_written_as_unknown(users):
    lose_labels(users)
    Path("s.yaml").write_text(json.dumps(describe(users, UNKNOWN, label=LABELS, missing="error")))
    assert main(["data", "s.yaml"]) == 0
    empty = fedsim.run("s.yaml").summary
    written = fedsim.run(describe([frame.fillna(-1) for frame in users], UNKNOWN, label=LABELS)).summary
    assert (empty["params_sha256"], empty["final"]["test_loss"]) == (
        written["params_sha256"],
        written["final"]["test_loss"],
    )


def test_unknown_labels_cost_their_rows_under_drop_and_without_the_key(users):
    users[2][LABELS[0]] = np.nan
    assert load(users, UNKNOWN, label=LABELS).num_clients == 6
    assert load(users, UNKNOWN, label=LABELS, missing="drop").num_clients == 5
    assert load(users, label=LABELS).num_clients == 5
    assert "ignore_index" in warn(users, label=LABELS)


def test_dropped_rows_name_their_users(users):
    for frame in users[2:]:
        frame["label:walking"] = np.nan
    text = warn(users, label="label:walking", features=SENSORS)
    assert "4 of 6 users" in text
    assert [f"'u{user}'" in text for user in range(6)] == [False] * 2 + [True] * 4


@pytest.mark.parametrize("keys", [{}, {"window": 2, "horizon": 0}])
def test_held_out_users_shape_nothing(keys, users):
    for user, frame in enumerate(users):
        frame["phone"] = f"model {user}"
        frame.loc[0, "acc:std"] = np.nan
    keys = keys | ONE_HOT | {"features": "all", "normalize": "channel"}
    found = load(users, HELD_OUT, **keys).describe_preprocessing()
    training = [frame for frame, is_held_out in zip(users, IS_HELD_OUT, strict=True) if not is_held_out]
    assert found["mean"][0] == pytest.approx(pd.concat(frame[:40] for frame in training)["acc:mean"].mean())
    for file in Path("users").iterdir():
        file.unlink()
    alone = load(training, **keys).describe_preprocessing()
    assert [found[key] for key in ("mean", "std", "features")] == [alone[key] for key in ("mean", "std", "features")]


@pytest.mark.parametrize(("kind", "key"), [("cross_entropy", "class_weights"), ("bce", "pos_weight")])
def test_held_out_users_shape_no_balanced_weights(kind, key, users):
    for frame, is_held_out in zip(users, IS_HELD_OUT, strict=True):
        frame["walks"] = (frame.index < (36 if is_held_out else 8)).astype(int)
    sections = HELD_OUT | {"task": {"loss": {"kind": kind, key: "balanced"}}}
    scenario = from_dict(describe(users, sections, label="walks", features=SENSORS))
    choice = TaskChoice(scenario, scenario.load_data())
    share = 8 / 40
    expected = [(1 - share) / share] if kind == "bce" else [0.5 / (1 - share), 0.5 / share]
    assert getattr(choice.loss, key) == pytest.approx(expected)


def test_held_out_users_do_not_scale_the_label(users):
    scale = load(users, HELD_OUT, label="acc:mean", scale_label=True).details["label_scale"]
    assert scale["mean"][0] == pytest.approx(np.array([one["acc:mean"][:40] for one in users])[~IS_HELD_OUT].mean())


@pytest.mark.parametrize("data", [{"dataset": "digits"}, {"dataset": "./d.py:Rows", "lazy": True}])
def test_held_out_clients_do_not_scale_other_data(data, users):
    Path("d.py").write_text(
        "import torch\nclass Rows(torch.utils.data.Dataset):\n    def __len__(self): return 60\n"
        "    def __getitem__(self, k): return torch.tensor([float(k)]), k % 2\n"
    )
    data = data | {"clients": 6, "normalize": "channel", "test_per_client": 0.2}
    loaded = from_dict(describe(users, HELD_OUT) | {"data": data}).load_data()
    x = loaded.select_examples(loaded.order[np.repeat(~IS_HELD_OUT, loaded.num_examples)]).x[:]
    assert (x.mean(), x.std()) == pytest.approx((0, 1), abs=1e-5)


def test_a_study_loads_again_for_other_held_out_users_or_unknown_labels(users):
    sections = {}, HELD_OUT, {"task": {"ignore_index": -1}}
    keys = [identify_data(from_dict(describe(users, one, label=LABELS)), ()) for one in sections]
    assert keys[0] != keys[1] != keys[2] != keys[0]


@pytest.mark.parametrize("rows", ["test", "held out"])
def test_a_feature_without_a_training_value_is_left_out(rows, users, caplog):
    for frame, is_held_out in zip(users, IS_HELD_OUT, strict=True):
        frame["light"] = frame["acc:std"].where(frame.index > 45 if rows == "test" else np.full(50, is_held_out))
    assert list_features(load(users, HELD_OUT, **ONE_HOT)) == SENSORS
    assert "light" in caplog.text
    assert "light" in warn(users, HELD_OUT, **ONE_HOT)
    if rows == "test":
        with pytest.raises(ScenarioError, match="light"):
            load(users, HELD_OUT, **ONE_HOT, features=["acc:*", "light"])
    else:
        assert list_features(load(users, HELD_OUT, **ONE_HOT, features=["acc:*", "light"])) == SENSORS


def test_parts_of_a_table_are_doubted_as_clients(users):
    scenario = describe(users, **ONE_HOT)
    for user in range(6):
        Path(f"users/u{user}.csv").rename(f"users/part-0000{user}-5f1c-c000.csv")
    Path("users/_SUCCESS").touch()
    (warning,) = find_warnings(from_dict(scenario))
    assert "data.client" in warning.message


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_study_parses_a_large_table_once(users, monkeypatch):
    parse, calls = table_parsing.TableParser.parse, []
    monkeypatch.setattr(table_parsing, "MAX_CACHED_CELLS", 0)
    monkeypatch.setattr(table_parsing.TableParser, "parse", lambda self: calls.append(1) or parse(self))
    scenario = describe(users, UNKNOWN | {"compare": ["fedavg", "fedvarp"]}, label=LABELS)
    fedsim.compare(scenario, seeds=3, parallel=1)
    assert len(calls) == 1


@pytest.mark.parametrize("keys", [ONE_HOT, {"label": LABELS}])
def test_german_booleans_are_labels(keys, users):
    users[0].loc[0, LABELS] = np.nan
    expected = load(users, **keys).y
    for frame in users[:5]:
        frame[LABELS] = frame[LABELS].map({1: "WAHR", 0: "FALSCH"}.get)
    np.testing.assert_equal(load(users, **keys).y, expected)


def test_german_booleans_remain_the_classes_of_a_single_label(users):
    users = [frame.assign(sits=np.where(frame["label:sitting"], "WAHR", "FALSCH")) for frame in users]
    assert load(users, label="sits", features=SENSORS).values.tolist() == ["FALSCH", "WAHR"]
