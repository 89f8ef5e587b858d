"""Config fields that name input files are marked, hashed by content, and resolve paths in the same way."""

from __future__ import annotations

import gzip
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin

import numpy as np
import pytest
import yaml
from safetensors.numpy import save_file

import fedsim
from fedsim.cli import main
from fedsim.core import EnvironmentInfo, personalization
from fedsim.core.config import input_files as reading
from fedsim.core.config.input_files import get_input_path_marker
from fedsim.engine.experiment import build_experiment
from fedsim.participation.buffered.arrival_schedule_file import write_arrival_schedule
from fedsim.participation.processes.full import Full
from fedsim.participation.schedules.file import write_schedule
from fedsim.scenario import Scenario, from_dict, hash_input_files, load, scenario_hash
from fedsim.scenario.config_types import get_config_keys, get_values_allowed_by_annotation
from fedsim.scenario.raw_scenario import read_scenario
from fedsim.scenario.yaml_tree import yaml_node_to_python_value

NON_INPUT_FIELDS = {
    ("Figure", "panels"),
    ("Figure", "x"),
    ("Figure", "y"),
    ("Figure", "title"),
    ("Figure", "xlabel"),
    ("Figure", "ylabel"),
    ("Scenario", "across"),
    ("Scenario", "branch"),
    ("Scenario", "groups"),
    *((name, "clients") for name in ("ClientGroup", "NamedGroup")),
    *(("TableProbabilities", name) for name in ("column", "client")),
    *(("LogColumns", name) for name in ("client", "start", "end", "time", "state", "duration")),
    *(("Trace", name) for name in ("online", "time_format", "between", "delimiter", "encoding", "sheet")),
    *(("StateColumns", name) for name in ("any", "all")),
    *((name, "encoding") for name in ("Text", "Indices", "Schedule", "TableProbabilities", "Devices", "EdgeList")),
    ("Trace", "rare_classes"),
    ("Table", "exclude"),
    ("Table", "ids"),
    *(("LearningTask", name) for name in ("positive", "score")),
    ("Scenario", "name"),
    ("Scenario", "folder"),  # where inputs are looked for
    ("Hub", "subset"),
    ("WrappedFlowerStrategy", "flower"),
    ("WrappedFlowerStrategy", "options"),
    ("Hub", "features"),
    ("Hub", "labels"),
    ("Hub", "train"),
    ("Hub", "test"),
    ("Idx", "train"),
    ("Idx", "test"),
    ("Natural", "column"),
    ("Domains", "column"),
    ("Domains", "held_out"),
    ("ImageFolder", "rename_labels"),
    *(("Table", name) for name in ("client", "features", "label", "rename_labels", "recording", "missing_values")),
    *(("Table", name) for name in ("columns", "delimiter", "encoding", "sheet", "time", "time_format", "test_after")),
    *(("Table", name) for name in ("text", "text_pair", "prompt", "input", "response")),
    ("HuggingFace", "path"),  # may be a name on the hub, so `HuggingFace.inputs` lists its files
    ("HuggingFace", "revision"),
    ("Lora", "targets"),
    ("Lora", "train"),
    ("Text", "client"),  # what separates clients
    ("EarlyStoppingConfig", "metric"),
    *((method.__name__, "private") for method in personalization.get_catalog().values()),  # patterns over tensor names
    *((name, "feature_layer") for name in ("Moon", "MoonFedAvg", "FedDecorr", "FedDecorrFedAvg", "FedProto")),
    ("LocalTrainingConfig", "optimizer"),  # a built-in name
    ("RayEngine", "address"),
    ("AutoEngine", "address"),
    ("StockFlowerStrategy", "flower"),
    ("MetricsConfig", "defined_in"),  # plugins that only add metrics, and change no result
    ("MetricsConfig", "service"),
    ("MetricsConfig", "token_env"),
    ("MetricsConfig", "store"),  # an output path
    ("TensorBoard", "folder"),  # an output path
    ("Mlflow", "experiment"),
    ("Mlflow", "tracking"),  # an output path
    ("Wandb", "project"),
    ("CheckpointConfig", "path"),  # an output path
    *(("Card", name) for name in ("title", "ours", "files", "baseline", "columns", "oracles", "tuned_in")),  # prose
    *(("Tuning", name) for name in ("grid", "entries", "metric", "trials")),
    *((name, "setting") for name in ("Claim", "PublishedResult")),
    *(("PaperSource", name) for name in ("paper", "code", "commit")),
    *(
        ("MetricTarget", "metric"),
        ("PublishedResult", "metric"),
        ("PublishedResult", "of"),
        ("PublishedResult", "where"),
    ),
    *(("Claim", name) for name in ("says", "metric", "of", "above", "below", "within")),
}
"""The string fields that are not input paths. A new string field must be marked as an input or listed here."""


def configs(annotation: Any, seen: dict[str, type]) -> Iterator[type]:
    """Yield every config class that a type annotation allows, including nested ones."""
    allowed = get_values_allowed_by_annotation(annotation)
    for cls in [*(allowed.config_classes or {}).values()]:
        if f"{cls.__module__}.{cls.__qualname__}" not in seen:
            seen[f"{cls.__module__}.{cls.__qualname__}"] = cls
            yield cls
            for key in get_config_keys(cls).values():
                yield from configs(key.annotation, seen)
    if inner := allowed.item_type or allowed.named_type:
        yield from configs(inner, seen)


ALL = [Scenario, *(cls for key in get_config_keys(Scenario).values() for cls in configs(key.annotation, {}))]


def free_text(annotation: Any) -> bool:
    if get_origin(annotation) is Annotated:
        return free_text(get_args(annotation)[0])
    return annotation is str or any(map(free_text, get_args(annotation)))


APP = {("LocalTrainingConfig", "run_config"), ("LocalTrainingConfig", "train_config")}


def test_every_string_field_is_marked_as_input_or_listed_as_exempt() -> None:
    free = {
        (cls.__name__, name) for cls in ALL for name, key in get_config_keys(cls).items() if free_text(key.annotation)
    }
    marked = {
        (cls.__name__, name)
        for cls in ALL
        for name, key in get_config_keys(cls).items()
        if get_input_path_marker(key.annotation)
    }
    mappings = {
        ("RayEngine", "resources"),
        ("HostGroup", "resources"),
        ("Scenario", "sweep"),
        ("Card", "quick"),
        ("StockFlowerStrategy", "options"),
    }
    assert free - marked - mappings - APP == NON_INPUT_FIELDS
    assert marked == {(name, field) for name, field, *_ in EXAMPLES}


BASE: dict[str, Any] = {
    "name": "x",
    "seed": 1,
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 3},
    "model": {"name": "linear"},
    "client": {"local_steps": 1},
}


def npz(folder: Path, version: int) -> None:
    draw = np.random.default_rng(version)
    np.savez(folder / "in.npz", x=draw.normal(size=(30, 2)), y=np.arange(30) % 2)


def idx(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    for stem in ("train", "t10k"):
        for part, shape_ in (("images-idx3", (6, 2, 2)), ("labels-idx1", (6,))):
            sizes = np.array([0x800 | len(shape_), *shape_], dtype=">u4").tobytes()
            values = np.random.default_rng(version).integers(0, 2, shape_, np.uint8).tobytes()
            (folder / "in" / f"{stem}-{part}-ubyte.gz").write_bytes(gzip.compress(sizes + values, mtime=0))


def split(folder: Path, version: int) -> None:
    (folder / "in.json").write_text(f"[[{version}], [8], [9]]")


def cifar(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    for name in [*(f"data_batch_{k}.bin" for k in range(1, 6)), "test_batch.bin"]:
        (folder / "in" / name).write_bytes(bytes([version] * 3073))


def cifar100(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    for name in ("train.bin", "test.bin"):
        (folder / "in" / name).write_bytes(bytes([version] * 3 * 3074))


def svhn(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    for part in ("train", "test"):
        (folder / "in" / f"{part}_32x32.mat").write_bytes(bytes([version]))


def tiny_imagenet(folder: Path, version: int) -> None:
    (folder / "in" / "val").mkdir(parents=True, exist_ok=True)
    (folder / "in" / "val" / "val_annotations.txt").write_text(f"val_{version}.JPEG n01")


def emnist(folder: Path, version: int) -> None:
    idx(folder, version)
    for path in [*(folder / "in").glob("t*.gz")]:
        path.rename(path.with_name("emnist-letters-" + path.name.replace("t10k", "test")))


def femnist(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    users = {name: {"x": [[float(version % 2)] * 784] * 2, "y": [0, 1]} for name in ("f1", "f2", "f3")}
    content = {"users": list(users), "num_samples": [2] * 3, "user_data": users}
    (folder / "in" / "all_data_0.json").write_text(json.dumps(content))


def leaf(folder: Path, version: int) -> None:
    content = {"users": ["a"], "user_data": {"a": {"x": ["act "], "y": [str(version)]}}}
    for part in ("train", "test"):
        (folder / "in" / part).mkdir(parents=True, exist_ok=True)
        (folder / "in" / part / "all.json").write_text(json.dumps(content))


def plays(folder: Path, version: int) -> None:
    (folder / "in.txt").write_text(f"Act {version}")


def images(folder: Path, version: int) -> None:
    (folder / "in" / "cat").mkdir(parents=True, exist_ok=True)
    (folder / "in" / "cat" / "0.pgm").write_text(f"P2 1 1 255 {version}")


def hub(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    (folder / "in" / "train.csv").write_text(f"a,label\n{version},0\n")


def trace(folder: Path, version: int) -> None:
    (folder / "in.csv").write_text(f"client,start_s,end_s\n0,{version},6\n1,0,6\n")


def devices(folder: Path, version: int) -> None:
    lines = [f"{client},{10 + version},1e6,1e6" for client in range(3)]
    (folder / "in.csv").write_text("client,steps_per_s,up_bytes_per_s,down_bytes_per_s\n" + "\n".join(lines))


def uptimes(folder: Path, version: int) -> None:
    (folder / "in.csv").write_text(f"client,p\n0,1\n1,1\n2,0.{version + 1}\n")


def schedule(folder: Path, version: int) -> None:
    write_schedule(folder / "in.npz", Full().process(EnvironmentInfo(0, 3)), 4 + version)


def arrivals(folder: Path, version: int) -> None:
    listed = from_dict(BASE | {"server": {"kind": "buffered", "arrivals": [[[0, 0]], [[1 + version, 0]]]}})
    write_arrival_schedule(folder / "in.npz", build_experiment(listed).arrival_schedule, 2)


def edges(folder: Path, version: int) -> None:
    (folder / "in.txt").write_text("0 1\n1 2\n" + "2 0\n" * version)


def table(folder: Path, version: int) -> None:
    (folder / "in.csv").write_text("a,b,label\n" + "".join(f"{k},{version},{k % 2}\n" for k in range(12)))


def text(folder: Path, version: int) -> None:
    (folder / "in.txt").write_text(f"to be or not to be {version} " * 20)


def weights(folder: Path, version: int) -> None:
    layer = {"0.weight": np.full((10, 64), version, np.float32), "0.bias": np.zeros(10, np.float32)}
    save_file(layer, folder / "in.safetensors")


def flower_app(folder: Path, version: int) -> None:
    (folder / "in").mkdir(exist_ok=True)
    (folder / "in" / "pyproject.toml").write_text('[tool.flwr.app.components]\nclientapp = "one:app"\n')
    (folder / "in" / "one.py").write_text(f"app = {version}\n")


IMAGES = {"dataset": "image_folder", "clients": 3, "size": 4}
TRAINING_IMAGES = Path(__file__).parent / "images"
Write = Callable[[Path, int], None]
Example = tuple[str, str, Write, str, str, dict[str, Any]]
TABLE = {"dataset": "table", "clients": 3, "label": "label"}
TRAINING_TABLE = Path(__file__).parent / "training_table.csv"
EXAMPLES: list[Example] = [
    ("Npz", "path", npz, "in.npz", "data.path", {"data": {"dataset": "npz", "clients": 3}}),
    (
        "Indices",
        "path",
        split,
        "in.json",
        "data.partition.path",
        {"data": {"dataset": "digits", "partition": {"kind": "indices"}}},
    ),
    ("Idx", "path", idx, "in", "data.path", {"data": {"dataset": "idx", "clients": 3}}),
    ("Cifar", "path", cifar, "in", "data.path", {"data": {"dataset": "cifar", "clients": 3}}),
    ("Cifar100", "path", cifar100, "in", "data.path", {"data": {"dataset": "cifar100", "clients": 3}}),
    ("Hub", "path", hub, "in", "data.path", {"data": {"dataset": "hub", "clients": 3, "features": "a"}}),
    ("Trace", "file", trace, "in.csv", "participation.file", {"participation": {"kind": "trace", "round_s": 1}}),
    (
        "TableProbabilities",
        "file",
        uptimes,
        "in.csv",
        "groups.all.participation.probabilities.file",
        {"groups": {"all": {"participation": {"kind": "markov", "probabilities": {"law": "table", "column": "p"}}}}},
    ),
    ("Devices", "file", devices, "in.csv", "devices.file", {"devices": {}}),
    ("Schedule", "file", schedule, "in.npz", "participation.file", {"participation": {"kind": "schedule"}}),
    (
        "EdgeList",
        "path",
        edges,
        "in.txt",
        "strategy.topology.path",
        {"strategy": {"name": "gossip", "topology": {"kind": "edges"}}},
    ),
    ("Table", "test_path", table, "in.csv", "data.test_path", {"data": {**TABLE, "path": str(TRAINING_TABLE)}}),
    ("Table", "path", table, "in.csv", "data.path", {"data": TABLE}),
    ("Text", "path", text, "in.txt", "data.path", {"data": {"dataset": "text", "clients": 3, "window": 4}}),
    ("WeightsFile", "file", weights, "in.safetensors", "model.init.file", {"model": {"name": "linear", "init": {}}}),
    ("Cifar10", "path", cifar, "in", "data.path", {"data": {"dataset": "cifar10", "clients": 3}}),
    ("Svhn", "path", svhn, "in", "data.path", {"data": {"dataset": "svhn", "clients": 3}}),
    ("TinyImageNet", "path", tiny_imagenet, "in", "data.path", {"data": {"dataset": "tiny-imagenet", "clients": 3}}),
    ("Emnist", "path", emnist, "in", "data.path", {"data": {"dataset": "emnist", "split": "letters", "clients": 3}}),
    ("LocalTrainingConfig", "app", flower_app, "in", "client.app", {"client": {}}),
    ("ImageFolder", "path", images, "in", "data.path", {"data": IMAGES}),
    ("ImageFolder", "test_path", images, "in", "data.test_path", {"data": {**IMAGES, "path": str(TRAINING_IMAGES)}}),
    ("BufferedServer", "file", arrivals, "in.npz", "server.file", {"server": {"kind": "buffered"}}),
    ("Leaf", "path", leaf, "in", "data.path", {"data": {"dataset": "leaf"}}),
    ("Shakespeare", "path", plays, "in.txt", "data.path", {"data": {"dataset": "shakespeare"}}),
    ("Femnist", "path", femnist, "in", "data.path", {"data": {"dataset": "femnist"}}),
]
NAMED = {example[0]: example for example in EXAMPLES}
each = pytest.mark.parametrize("example", EXAMPLES, ids=[f"{name}.{field}" for name, field, *_ in EXAMPLES])


@pytest.fixture(autouse=True)
def hub_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.data.hub.find_spec", lambda name: True)


def scenario(example: Example, path: str | Path, folder: Path) -> Scenario:
    *_, key, sections = example
    return from_dict({**BASE, **sections}, [f"{key}={path}"], folder=str(folder))


@each
def test_changed_file_content_changes_hash(example: Example, tmp_path: Path) -> None:
    write, name = example[2], example[3]
    write(tmp_path, 0)
    before = scenario_hash(scenario(example, name, tmp_path))
    write(tmp_path, 1)
    after = scenario_hash(scenario(example, name, tmp_path))
    write(tmp_path, 0)
    assert after != before == scenario_hash(scenario(example, name, tmp_path))


@each
def test_hash_does_not_depend_on_file_location(
    example: Example, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, name = example[2], example[3]
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "elsewhere").mkdir()
    write(tmp_path, 0)
    hashes = {scenario_hash(scenario(example, path, tmp_path)) for path in (name, f"~/{name}", tmp_path / name)}
    os.rename(tmp_path / name, tmp_path / "elsewhere" / f"other-{name}")
    hashes.add(scenario_hash(scenario(example, f"elsewhere/other-{name}", tmp_path)))
    assert len(hashes) == 1


@each
def test_paths_in_base_file_are_relative_to_base(example: Example, tmp_path: Path) -> None:
    *_, write, name, key, sections = example
    (tmp_path / "base").mkdir()
    write(tmp_path / "base", 0)
    text = yaml.safe_load(yaml.safe_dump({**BASE, **sections}))
    section, *inner = key.split(".")
    place = text[section]
    for word in inner[:-1]:
        place = place[word]
    place[inner[-1]] = name
    (tmp_path / "base" / "b.yaml").write_text(yaml.safe_dump(text))
    (tmp_path / "s.yaml").write_text("extends: base/b.yaml\nseed: 1\n")
    assert scenario_hash(load(tmp_path / "s.yaml")) == scenario_hash(load(tmp_path / "base" / "b.yaml"))


STUDY = """
sweep: {data.path: [in.npz], model: [./net.py:Net, linear], strategy.name: [./rule.py:Rule]}
compare:
- {name: ./rule.py:Rule, client: {work: ./work.py:Work, run_config: {data.path: free}}}
- {name: line, data: {path: in.npz}, model.name: ./net.py:Net}
card: {quick: {data.path: in.npz, model: ./net.py:Net}}
"""


def test_study_paths_in_base_file_are_relative_to_base(tmp_path: Path) -> None:
    (tmp_path / "base").mkdir()
    (tmp_path / "base" / "b.yaml").write_text(yaml.safe_dump(BASE) + STUDY)
    (tmp_path / "s.yaml").write_text("extends: base/b.yaml\n")
    moved = STUDY.replace("./", f"{tmp_path}/base/").replace("in.npz", f"{tmp_path}/base/in.npz")
    tree = read_scenario(tmp_path / "s.yaml", ()).tree
    assert tree is not None
    assert yaml_node_to_python_value(tree) == BASE | yaml.safe_load(moved)


@pytest.mark.parametrize("beside", ["own", "base"])
def test_paths_are_relative_to_the_file_that_sets_them(beside: str, tmp_path: Path) -> None:
    for name in ("own", "base", "data"):
        (tmp_path / name).mkdir()
    npz(tmp_path / "data", 0)
    devices(tmp_path / beside, 0)
    base = {**BASE, "data": {"dataset": "npz", "clients": 3, "path": "in.npz"}, "folder": "../data"}
    (tmp_path / "base" / "b.yaml").write_text(yaml.safe_dump(base))
    (tmp_path / beside / "s.yaml").write_text("extends: ../base/b.yaml\ndevices: {file: in.csv}\n")
    result = [one.path for one in hash_input_files(load(tmp_path / beside / "s.yaml"))]
    assert result == [str(tmp_path / "data" / "in.npz"), str(tmp_path / beside / "in.csv")]


def test_folder_hash_covers_only_files_that_are_read(tmp_path: Path) -> None:
    example = NAMED["Idx"]
    idx(tmp_path, 0)
    before = scenario_hash(scenario(example, "in", tmp_path))
    (tmp_path / "in" / "readme.txt").write_text("nobody reads this")
    result = scenario(example, "in", tmp_path)
    assert scenario_hash(result) == before
    assert [one.role for one in hash_input_files(result)] == [
        "training images",
        "training labels",
        "test images",
        "test labels",
    ]


def test_hub_dataset_name_is_not_an_input_file(tmp_path: Path) -> None:
    assert hash_input_files(scenario(NAMED["Hub"], "ylecun/mnist", tmp_path)) == ()


def test_hash_without_files_matches_release_0_1() -> None:
    config = {
        "name": "x",
        "seed": 1,
        "rounds": 3,
        "data": {"dataset": "digits", "clients": 10, "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "model": {"name": "mlp", "hidden": [8]},
        "participation": {"kind": "bernoulli", "probabilities": 0.5},
        "strategy": {"name": "fedstale"},
    }
    expected = "e9e653833ed4a0c967b3db7eb352a69791e097a98c7903d8e1777c262ebc5655"  # of fedsim 0.1.0
    assert scenario_hash(from_dict(config)) == expected


def test_content_change_is_detected_despite_same_size_and_mtime(tmp_path: Path) -> None:
    trace(tmp_path, 0)
    os.utime(tmp_path / "in.csv", (1e9, 1e9))
    before = scenario_hash(scenario(NAMED["Trace"], "in.csv", tmp_path))
    trace(tmp_path, 1)
    os.utime(tmp_path / "in.csv", (1e9, 1e9))
    assert scenario_hash(scenario(NAMED["Trace"], "in.csv", tmp_path)) != before


def test_unchanged_file_is_not_hashed_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trace(tmp_path, 0)
    result = scenario(NAMED["Trace"], "in.csv", tmp_path)
    monkeypatch.setattr(reading, "SETTLED_NS", 0)
    known = hash_input_files(result)
    monkeypatch.setattr(reading, "_hash_path_cached", None)
    assert hash_input_files(result, known) == known


def test_missing_input_file_is_reported_with_key(tmp_path: Path) -> None:
    trace(tmp_path, 0)
    result = scenario(NAMED["Trace"], "in.csv", tmp_path)
    (tmp_path / "in.csv").unlink()
    with pytest.raises(reading.ScenarioError, match=r"participation\.file: .*in\.csv .*No such file"):
        hash_input_files(result)


def test_validate_reports_missing_file_when_client_count_is_unknown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    np.savez(tmp_path / "in.npz", x=np.ones((30, 2)), y=np.arange(30) % 2, client=np.arange(30) % 3)
    data = {"dataset": "npz", "path": "in.npz", "partition": {"kind": "natural", "column": "client"}}
    gone = {"kind": "trace", "round_s": 1, "file": "gone.csv"}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump({**BASE, "data": data, "participation": gone}))
    assert main(["validate", str(tmp_path / "s.yaml")]) == 2
    place, message = f"{tmp_path}/s.yaml:", f"participation.file: {tmp_path}/gone.csv cannot be read: No such file"
    error = capsys.readouterr().err
    assert error.startswith(place)
    assert message in error


@pytest.mark.parametrize("path", ["~/out", "out"])
def test_output_paths_expand_home_directory(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    written = {"checkpoint": {"every": 1, "path": path}, "metrics": {"store": f"sqlite:///{path}/x.db"}}
    (tmp_path / "out").mkdir()
    run = fedsim.run({**BASE, **written}, out=f"{path}/run")
    result = {item.relative_to(tmp_path).as_posix() for item in (tmp_path / "out").iterdir()}
    assert result == {"out/run", "out/x.db", f"out/{run.id}"}
    assert [item.name for item in tmp_path.iterdir()] == ["out"]
