"""Tuning meets no test example, scores each entry by what it reports, and says what it cannot promise."""

import csv
import json
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

import fedsim
from fedsim.analysis.views.comparison import build_answer, build_paper_table
from fedsim.data.fetched import tables
from fedsim.scenario import from_dict, scenario_hash, to_mapping
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.tuning.tuning_options import read_tuning_request
from tests.data.test_hub import hub  # noqa: F401

pytestmark = pytest.mark.slow

STUDY = {
    "name": "fair",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 4},
    "model": "linear",
    "client": {"local_steps": 5, "batch_size": 16, "lr": 0.1},
    "engine": {"kind": "serial", "nodes": 1},
    "compare": ["fedavg"],
    "tune": {"budget": 8},
}
PLUGIN = """\
import numpy as np
def pool(): return {key: np.load("pool.npz")[key] for key in "xy"}
def split(): return dict(np.load("split.npz"))
def shuffled(seed): return {key: np.random.default_rng(seed).permutation(rows) for key, rows in pool().items()}
def forwarding(**options): return pool(**options)
def open_ended(**options): return {key: rows[: options["test_split_seed"]] for key, rows in pool().items()}
def named(test_split_seed=None): return pool()
"""
IDS = np.arange(40)
SPLIT_BY_FEDSIM = {
    "digits": STUDY["data"],
    "npz": {"dataset": "npz", "path": "pool.npz", "clients": 2, "test_per_client": 0.2},
    "natural": {"dataset": "npz", "path": "pool.npz", "partition": {"kind": "natural"}},
    "domains": {"dataset": "npz", "path": "pool.npz", "clients": 2, "partition": {"kind": "domains"}},
    "table": {"dataset": "table", "path": "train.csv", "label": "label", "clients": 2},
    "images": {"dataset": "image_folder", "path": "images", "clients": 2, "size": 4},
    "femnist": {"dataset": "femnist", "path": "leaf/train"},
    "plugin": {"dataset": "./mine.py:pool", "clients": 2},
}
OWN_TEST_SET = {
    "npz": {"dataset": "npz", "path": "split.npz", "clients": 2},
    "table": SPLIT_BY_FEDSIM["table"] | {"test_path": "test.csv"},
    "femnist": {"dataset": "femnist", "path": "leaf"},
    "plugin": {"dataset": "./mine.py:split", "clients": 2},
    "synthetic": {"dataset": "synthetic", "clients": 2, "examples": 20, "test_examples": 20},
}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    root = tmp_path_factory.mktemp("data")
    for name in ("images/0", "images/1", "leaf/train", "leaf/test"):
        (root / name).mkdir(parents=True)
    x, y = IDS[:, None] / 128, IDS % 2
    np.savez(root / "pool.npz", x=x, y=y, client=IDS // 20, domain=IDS // 20)
    np.savez(root / "split.npz", x=x, y=y, x_test=x + 0.5, y_test=y)
    (root / "mine.py").write_text(PLUGIN)
    for table, leaf, values in (("train.csv", "train", x), ("test.csv", "test", x + 0.5)):
        with (root / table).open("w", newline="") as file:
            csv.writer(file).writerows([("x", "label"), *zip(values[:, 0], y, strict=True)])
        writer = {"x": values.repeat(784, 1).tolist(), "y": y.tolist()}
        content = {"users": ["a"], "num_samples": [40], "user_data": {"a": writer}}
        (root / "leaf" / leaf / "all.json").write_text(json.dumps(content))
    for number in range(40):
        Image.new("RGB", (4, 4), (number, 0, 0)).save(root / f"images/{number % 2}/{number}.png")
    return root


@pytest.fixture(autouse=True)
def in_folder(files, monkeypatch):
    monkeypatch.chdir(files)
    monkeypatch.setattr("fedsim.study.comparison.compare.write_comparison_files", lambda *_: None)


def plan(**changes):
    scenario = from_dict(STUDY | changes)
    return plan_comparison(scenario, (0, 1), None, None, read_tuning_request(scenario), loads_data=True).parts[0]


def read_examples(data):
    """Return the training and the evaluated examples."""
    rows = (data.rows(np.array([k]), np.arange(count)[None]).x[0] for k, count in enumerate(data.num_examples))
    return {row.tobytes() for part in rows for row in part}, {row.tobytes() for row in np.asarray(data.test.x[:])}


def assert_trials_meet_no_test_example(part):
    tested = set().union(*(read_examples(run.scenario.load_data())[1] for _, run in part.plan_runs((0, 1))))
    for seed in part.grid.seeds[:2]:
        trained, validated = read_examples(replace(part.grid.planned_runs[0].scenario, seed=seed).load_data())
        assert not tested & (trained | validated)


@pytest.mark.parametrize("kind", SPLIT_BY_FEDSIM)
def test_trials_and_seeds_share_one_split(kind):
    data = SPLIT_BY_FEDSIM[kind]
    part = plan(data=data)
    assert_trials_meet_no_test_example(part)
    alone = from_dict(STUDY | {"data": data | {"test_split_seed": 0}})
    assert scenario_hash(part.scenarios["fedavg"]) == scenario_hash(alone)
    first, second = (read_examples(from_dict(STUDY | {"data": data, "seed": seed}).load_data()) for seed in (0, 1))
    assert first[1] & second[0]


@pytest.mark.parametrize(
    ("name", "options", "size"), [("forwarding", {}, 40), ("open_ended", {"test_split_seed": 30}, 30)]
)
def test_function_with_kwargs_gets_only_the_users_keys_and_keeps_one_split(name, options, size):
    part = plan(data={"dataset": f"./mine.py:{name}", "clients": 2, **options})
    assert_trials_meet_no_test_example(part)
    saved = from_dict(to_mapping(part.scenarios["fedavg"]))
    assert sum(map(len, read_examples(saved.load_data()))) == size


def test_trials_with_a_data_section_of_their_own_keep_the_split():
    assert_trials_meet_no_test_example(plan(tune={"budget": 8, "trials": {"data": STUDY["data"]}}))


def test_a_dataset_on_the_hub_keeps_one_split(hub):  # noqa: F811
    from datasets import Dataset

    hub(train=Dataset.from_dict({"image": IDS[:, None] / 128, "label": IDS % 2}))
    assert_trials_meet_no_test_example(plan(data={"dataset": "hub", "path": "a/b", "test": None, "clients": 2}))


def test_a_downloaded_table_keeps_one_split(monkeypatch):
    monkeypatch.setattr(tables, "_read_rows", lambda _: [[str(k), str(k % 2)] for k in IDS])
    monkeypatch.setattr("fedsim.data.sources.Source.is_downloaded", True)
    monkeypatch.setattr(tables.DownloadedTable, "inputs", lambda *_: {})
    assert_trials_meet_no_test_example(plan(data={"dataset": "letter", "clients": 2, "normalise": None}))


@pytest.mark.parametrize("data", OWN_TEST_SET.values(), ids=OWN_TEST_SET)
def test_data_with_a_test_set_keep_their_hash(data):
    part = plan(data=data)
    assert_trials_meet_no_test_example(part)
    assert scenario_hash(part.scenarios["fedavg"]) == scenario_hash(from_dict(STUDY | {"data": data}))
    assert not part.grid.caveats


def shorten(length):
    return {
        "client": {"schedule": {"kind": "cosine", "rounds": length}},
        "tune": {"budget": 2, "trials": {"rounds": 2}},
    }


@pytest.mark.parametrize("name", ["shuffled", "named"])
def test_a_dataset_that_may_split_itself_gets_one_seed(name):
    part = plan(data={"dataset": f"./mine.py:{name}", "clients": 2})
    assert_trials_meet_no_test_example(part)
    assert not part.grid.caveats


def test_a_schedule_that_outlasts_the_trials_is_a_caveat():
    (caveat,) = plan(**shorten(3)).grid.caveats
    assert "client.schedule" in caveat


def test_a_schedule_that_follows_the_rounds_needs_no_caveat():
    assert not plan(**shorten("${rounds}")).grid.caveats


def compare(out, **changes):
    return fedsim.compare(STUDY | changes, seeds=1, parallel=1, out=out)


def test_each_entry_is_scored_by_a_metric_that_it_reports(tmp_path):
    tuning = compare(tmp_path, compare=["fedavg", "local"], tune={"grid": {"client.lr": [0.01, 1]}}).tuning
    assert tuning.best_settings_by_method["fedavg"].values == {"client.lr": 1}
    assert [tuning.of_method(label).metric for label in ("fedavg", "local")] == [
        "test_accuracy",
        "personal_accuracy_mean",
    ]


def test_local_training_alone_keeps_the_keys_that_programs_read(tmp_path):
    found = compare(tmp_path, compare=["local"], tune={"budget": 2})
    assert [*found.tuning.best_settings_by_method["local"].values] == ["client.lr"]
    assert found.table.sampling_variance.tolist() == [0]


def test_tables_explain_the_score_and_the_variance_of_local_training(tmp_path):
    found = compare(tmp_path, compare=["fedavg", "local"], tune={"budget": 2})
    answer, paper = build_answer(found), build_paper_table(found)
    for table in (answer, paper):
        note = " ".join(note for note in table.notes if note.startswith("Local: "))
        assert "own models" in note
        assert "variance" in note
    assert "Local" in paper.appendix.title


@pytest.mark.parametrize("clients", [None, "all"])
def test_a_baseline_without_a_personal_score_gets_advice_that_works(clients, tmp_path):
    changes = {"model": {"name": "mlp", "hidden": [8]}, "evaluate": {"clients": clients}, "tune": None}
    answer = build_answer(compare(tmp_path, compare=["fedavg", "fedper"], **changes))
    is_advised = any(note.startswith("FedAvg: ") and "evaluate.clients" in note for note in answer.notes)
    assert is_advised == (answer.rows[0][1] == "–") == (clients is None)


def test_a_choice_at_chance_has_its_own_verdict(tmp_path):
    assert compare(tmp_path, tune={"grid": {"client.lr": [1e-6]}}).tuning.get_verdict("fedavg") == "did not learn"


@pytest.mark.full
def test_a_rate_that_is_far_too_large_is_mended(tmp_path):
    found = compare(
        tmp_path,
        rounds=40,
        data={"dataset": "digits", "clients": 30, "partition": {"kind": "dirichlet", "alpha": 0.3}},
        model={"name": "mlp", "hidden": [32]},
        client={"local_steps": 3, "batch_size": 16, "lr": 8.0},
        participation={"kind": "bernoulli", "probabilities": 0.2},
        compare=["fedvarp"],
        tune={"budget": 24},
    )
    assert found.table.test_accuracy.item() > 0.85
