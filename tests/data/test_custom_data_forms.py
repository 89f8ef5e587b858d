"""All supported return types of a custom dataset give the same client data, and the others give a one-line error."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd
import pytest
import torch
from torch.utils.data import Dataset, IterableDataset, TensorDataset

import fedsim
from fedsim.core import ScenarioError
from fedsim.data.partitioned import Partitioned
from fedsim.data.plugin import EXTENSION_POINT, contains_examples, get_partitioning_keys
from fedsim.data.reading.arrays import ColumnNames
from fedsim.data.reading.dataset_to_arrays import convert_custom_dataset_to_arrays
from fedsim.plugins.dataset_hash import hash_examples
from fedsim.plugins.errors import InvalidPluginError
from fedsim.plugins.reference import PythonObjectInScenario
from fedsim.scenario import from_dict

DRAW = np.random.default_rng(3)
X: npt.NDArray[np.float32] = DRAW.normal(size=(30, 3)).astype(np.float32)
Y: npt.NDArray[np.int64] = np.arange(30) % 3
X_TEST, Y_TEST = X[:6] + 1, Y[:6]
WORDS = np.array(["ant", "bee", "cat"])
IMAGES = DRAW.integers(0, 255, (30, 5, 6, 3)).astype(np.uint8)


class Pairs(Dataset[Any]):
    def __init__(self, x: Any = X, y: Any = Y) -> None:
        self.x, self.y = x, y

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, place: int) -> Any:
        return torch.from_numpy(self.x[place]), int(self.y[place])


class Streamed(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return iter([(X[0], 0)])


def frame(x: Any = X, y: Any = Y) -> pd.DataFrame:
    return pd.DataFrame({"a": x[:, 0], "kind": WORDS[y], "b": x[:, 1], "c": x[:, 2]})


def load(found: Any, **keys: Any) -> Partitioned:
    made = EXTENSION_POINT.resolve_config_class(PythonObjectInScenario(found), ".")
    data: Partitioned = made(**({"clients": 4} | keys)).load(1)
    return data


T = torch.from_numpy
KINDS: dict[str, tuple[Any, dict[str, Any], bool]] = {
    "names": ({"x": X, "y": Y}, {}, False),
    "tensors": ({"x": T(X), "y": T(Y)}, {}, False),
    "tuple": ((X, T(Y)), {}, False),
    "four": ((X, Y, X_TEST, Y_TEST), {}, True),
    "train and test": (((X, Y), (X_TEST, Y_TEST)), {}, True),
    "dataset": (Pairs(), {}, False),
    "tensor dataset": (TensorDataset(T(X), T(Y)), {}, False),
    "datasets": ((Pairs(), Pairs(X_TEST, Y_TEST)), {}, True),
    "named datasets": ({"train": Pairs(), "test": Pairs(X_TEST, Y_TEST)}, {}, True),
    "frame": (frame(), {"label": "kind"}, False),
    "frames": ({"train": frame(), "test": frame(X_TEST, Y_TEST)}, {"label": "kind", "features": ("a", "b", "c")}, True),
}


@pytest.mark.parametrize("kind", KINDS)
def test_every_accepted_form_equals_plain_arrays(kind: str) -> None:
    found, keys, apart = KINDS[kind]
    arrays = {"x": X, "y": Y} | ({"x_test": X_TEST, "y_test": Y_TEST} if apart else {})
    data, wanted = load(found, **keys), load(arrays)
    for name in ("x", "y", "order", "offsets"):
        np.testing.assert_array_equal(getattr(data, name), getattr(wanted, name))
    assert data.test is not None
    assert wanted.test is not None
    np.testing.assert_array_equal(data.test.x, wanted.test.x)
    np.testing.assert_array_equal(data.test.y, wanted.test.y)
    assert contains_examples(found)
    assert hash_examples(found) != ""


def test_a_list_gives_one_dataset_and_local_test_set_per_client() -> None:
    cuts = [slice(0, 4), slice(4, 15), slice(15, 30)]
    data = load([(X[c], Y[c], X_TEST[k : 2 * k], Y_TEST[k : 2 * k]) for k, c in enumerate(cuts)], clients=None)
    assert data.num_examples.tolist() == [4, 11, 15]
    for client, cut in enumerate(cuts):
        rows = data.rows(np.array([client]), np.arange(len(Y[cut]))[None])
        np.testing.assert_array_equal(rows.x[0], X[cut])
    assert data.test is not None
    assert data.own_test is not None
    np.testing.assert_array_equal(data.test.x, X_TEST[1:4], "the global test set joins the local test sets")
    assert data.own_test.num_examples.tolist() == [0, 1, 2]
    np.testing.assert_array_equal(data.own_test.rows(np.array([2]), np.array([[0, 1]])).x[0], X_TEST[2:4])
    mixed = load([Pairs(X[:9], Y[:9]), {"x": X[9:], "y": Y[9:]}], clients=None)
    assert mixed.num_clients == 2


@pytest.mark.parametrize("kind", ["a tuple", "by name", "with lists", "tests of clients"])
def test_a_list_of_clients_may_have_a_global_test_set(kind: str) -> None:
    clients, test = [(X[:10], Y[:10]), (X[10:], Y[10:])], (X_TEST, Y_TEST)
    lists = [(x.tolist(), y.tolist()) for x, y in clients]
    kinds = {
        "a tuple": (clients, test),
        "by name": {"train": clients, "test": test},
        "with lists": (lists, test),
        "tests of clients": (clients, [(X_TEST[:2], Y_TEST[:2]), (X_TEST[2:], Y_TEST[2:])]),
    }
    found = kinds[kind]
    data = load(found, clients=None)
    assert data.num_examples.tolist() == [10, 20]
    assert data.test is not None
    np.testing.assert_array_equal(data.test.x, X_TEST)
    assert kind == "with lists" or (contains_examples(found) and "clients" not in get_partitioning_keys(found))


def test_arrays_may_include_client_ids_and_local_test_sets() -> None:
    owners = np.repeat([7, 9], 15)
    tests = [(X_TEST[:2], Y_TEST[:2]), {"x": X_TEST[2:3], "y": Y_TEST[2:3]}]
    given = {"x": X, "y": Y, "x_test": X_TEST, "y_test": Y_TEST, "client": owners, "test": tests}
    data = load(given, clients=None, normalise="channel")
    assert data.num_examples.tolist() == [15, 15]
    assert data.test is not None
    assert data.own_test is not None
    assert len(data.test) == len(X_TEST), "an explicit test set stays the global one"
    got = data.own_test.rows(np.array([1]), np.array([[0]])).x[0, 0]
    np.testing.assert_allclose(got, (X_TEST[2] - X.mean(0)) / X.std(0), atol=1e-5)
    assert load(frame().assign(who=owners), label="kind", client="who", clients=None).num_clients == 2


@pytest.mark.parametrize(("found", "shape"), [(IMAGES, (3, 5, 6)), (IMAGES[..., 0], (1, 5, 6))])
def test_channels_last_images_are_converted(found: Any, shape: tuple[int, ...]) -> None:
    data = load({"x": found, "y": Y}, layout="channels_last", divide_by=255.0)
    assert data.input_shape == shape
    assert data.x.dtype == np.uint8
    np.testing.assert_array_equal(data.x[:, 0], IMAGES[..., 0])


@pytest.mark.parametrize(("y", "shape", "classes"), [(X, (3,), 0), (np.stack([Y, Y], 1), (2,), 3), (X[:, 0], (), 0)])
def test_targets_have_any_shape_and_features_may_be_tokens(y: Any, shape: tuple[int, ...], classes: int) -> None:
    data = load({"x": np.stack([Y, Y], 1), "y": T(y)})
    assert (data.target_shape, data.num_classes, data.x.dtype) == (shape, classes, np.int64)


WRONG: dict[str, tuple[Callable[[], Any], dict[str, Any], str]] = {
    "number": (lambda: 3, {}, r"got int$"),
    "nothing": (lambda: None, {}, "got NoneType$"),
    "names": (
        lambda: {"x": X, "z": Y},
        {},
        r"\bz\b.*x, y, x_test, y_test, client, client_test, test$",
    ),
    "lengths": (lambda: (X, Y[:9]), {}, r"\b30\b.*\b9\b"),
    "three": (lambda: (X, Y, Y), {}, r"a tuple must be \(x, y\).*got \(ndarray, ndarray, ndarray\)$"),
    "ragged": (lambda: {"x": [[1.0], [1.0, 2.0]], "y": Y}, {}, r"x is not an array: .*"),
    "NaN": (
        lambda: (X * np.float32(np.nan), Y),
        {},
        r"\bx .*NaN.*row 0",
    ),
    "stream": (Streamed, {}, r"got Streamed$"),
    "items": (lambda: Pairs(X, Y[:, None].repeat(2, 1)).x, {}, r"got ndarray$"),
    "triples": (lambda: TensorDataset(T(X), T(Y), T(Y)), {}, r"item 0 .* must be a pair \(x, y\), got tuple of 3$"),
    "frame": (frame, {}, r"`label`.* a, kind, b, c$"),
    "no table": (lambda: (X, Y), {"label": "kind"}, r"`label` applies only to a DataFrame"),
    "clients": (lambda: [(X, Y), X], {}, r"client 1 has type ndarray; put arrays in .*$"),
    "empty": (lambda: [(X, Y), (X[:0], Y[:0])], {}, r"client 1 "),
    "shapes": (lambda: [(X, Y), (X[:, :2], Y)], {}, r"client 1: .* x have shape \(2,\), .* client 0 have \(3,\)$"),
    "tests": (
        lambda: {"x": X, "y": Y, "client": Y, "test": [(X, Y)]},
        {"clients": None},
        r"`test`.*\b1\b.*\b3\b",
    ),
}


@pytest.mark.parametrize("wrong", WRONG)
def test_invalid_return_values_are_reported_with_file_and_line(wrong: str) -> None:
    code, keys, expected = WRONG[wrong]
    with pytest.raises(ScenarioError, match=f"^data.dataset: .*test_custom_data_forms.py:[0-9]+.*{expected}") as error:
        load(code, **keys)
    assert "\n" not in str(error.value)


def test_a_column_called_label_is_the_default_target() -> None:
    named, found = load(frame(), label="kind"), load(frame().rename(columns={"kind": "label"}))
    np.testing.assert_array_equal(named.y, found.y)


def test_keys_that_do_not_fit_the_examples_are_reported() -> None:
    with pytest.raises(ScenarioError, match=r"data.layout: .* \(30, 3\)"):
        load((X, Y), layout="channels_last")
    with pytest.raises(ScenarioError, match=r"data.partition: .* has client IDs"):
        load([(X, Y), (X, Y)], clients=None, partition=fedsim.data.partitions.get_catalog()["dirichlet"](alpha=1.0))
    with pytest.raises(ScenarioError, match=r"^data\.label: .*'kin'; did you mean 'kind'\?$"):
        load(frame(), label="kin")


@pytest.mark.parametrize("found", [IMAGES[..., 0], T(IMAGES[..., 0])], ids=["array", "tensor"])
def test_uint8_features_require_divide_by(found: Any) -> None:
    with pytest.raises(ScenarioError, match=r"^data.divide_by: .*uint8.*`divide_by: 255`"):
        load((found, Y))
    with pytest.raises(ScenarioError, match=r"^data.divide_by: "):
        load([(found, Y), (found, Y)], clients=None)
    as_they_are, standard = load((found, Y), divide_by=1.0), load((found, Y), normalise="channel")
    assert as_they_are.rows(np.array([0]), np.array([[0]])).x.max() > 1
    assert abs(standard.rows(np.array([0]), np.array([[0]])).x).max() < 4


class Named:
    def load(self, test_fraction: float, *, seed: int) -> Any:
        assert (test_fraction, seed) == (0.2, 1)
        return X, Y


class Placed:
    def load(self, number: int, where: str = "") -> Any:
        assert (number, where) == (1, ".")
        return X, Y


@dataclass
class Plain:
    scale: float = 1.0

    def load(self) -> Any:
        return X * np.float32(self.scale), Y


@pytest.mark.parametrize("found", [Named, Placed, Plain])
def test_load_receives_the_arguments_that_it_declares(found: Any) -> None:
    np.testing.assert_array_equal(load(found).x, X)


def test_load_with_an_unknown_parameter_is_rejected() -> None:
    class Asks:
        def load(self, url: str) -> Any:
            return X, Y

    with pytest.raises(InvalidPluginError, match=r"load\(self, url: .*\).*seed, folder, clients"):
        load(Asks)


def test_data_without_client_ids_require_clients() -> None:
    with pytest.raises(ScenarioError, match=r"^data.clients: is required, .* 'clients': 20"):
        load(lambda: (X, Y), clients=None)


def test_the_hash_of_examples_follows_their_content() -> None:
    same = hash_examples({"x": X, "y": Y})
    assert hash_examples({"x": T(X), "y": T(Y)}) == same
    changed = X.copy()
    changed[29, 2] += 1
    for one, other in ((Pairs(), Pairs(changed)), (frame(), frame(changed)), ([(X, Y)], [(changed, Y)])):
        assert len({hash_examples(one), hash_examples(other), ""}) == 3
    pairs, before = Pairs(changed), hash_examples(Pairs(changed))
    assert hash_examples(pairs) == before
    changed[0, 0] += 1  # in place: the dataset is the same object
    assert hash_examples(pairs) not in ("", before)
    assert hash_examples(np.array([object()])) == hash_examples({"x": X, "y": len}) == ""


class Hub:
    """A minimal stand-in for a Hugging Face dataset, so that the package `datasets` need not be imported."""

    __module__ = "datasets.arrow_dataset"

    def __init__(self, **columns: Any) -> None:
        self.columns = columns
        self.column_names, self.features = [*columns], dict.fromkeys(columns)

    def select_columns(self, names: list[str]) -> Hub:
        return Hub(**{name: self.columns[name] for name in names})

    def with_format(self, how: str) -> Hub:
        assert how == "numpy"
        return self

    def __len__(self) -> int:
        return len(self.columns["label"])

    def __getitem__(self, place: Any) -> dict[str, Any]:
        return {name: values[place] for name, values in self.columns.items()}


@pytest.mark.slow
def test_a_hugging_face_dataset_gives_its_columns() -> None:
    rows = Hub(text=np.array(["a"] * 30), v=X, w=Y * 2, label=WORDS[Y])
    for found in (rows, {"train": rows}):
        data, wanted = load(found, features=("v",)), load((X, Y))
        np.testing.assert_array_equal(data.x, wanted.x)
        np.testing.assert_array_equal(data.y, wanted.y)
        assert contains_examples(found)
    flat = Hub(a=X[:, 0], word=WORDS[Y], b=X[:, 1], label=Y)
    np.testing.assert_array_equal(load(flat).x, X[:, :2])
    with pytest.raises(ScenarioError, match="the column 'v' holds arrays"):
        load(rows)


SCRIPT = """
import numpy as np
import pandas as pd
import torch
from torch.utils.data import TensorDataset

draw = np.random.default_rng(0)
x = draw.normal(size=(60, 4)).astype("float32")
y = (x[:, 0] > 0).astype("int64")

def load():
    return TensorDataset(torch.from_numpy(x), torch.from_numpy(y))
"""


@pytest.mark.slow
def test_a_reference_and_a_python_object_give_the_same_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data.py").write_text(SCRIPT)
    base = {
        "name": "given",
        "rounds": 2,
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "batch_size": 8, "lr": 0.1},
    }
    made = ModuleType("given_script")
    exec(SCRIPT, made.__dict__)

    def run(out: str, found: Any, **keys: Any) -> dict[str, Any]:
        given = {"dataset": found, "clients": 4, **keys}
        return dict(fedsim.run({**base, "data": given}, out=out).summary)

    named = run("a", "./data.py:load")
    table = pd.DataFrame(made.x, columns=[*"abcd"]).assign(y=made.y)
    for out, found, keys in (("b", made.load(), {}), ("c", (made.x, made.y), {}), ("d", table, {"label": "y"})):
        summary = run(out, found, **keys)
        assert summary["params_sha256"] == named["params_sha256"]
        assert "unhashed" not in summary
    assert fedsim.resume("d", rounds=3, data={"dataset": table, "clients": 4, "label": "y"}).summary["rounds"] == 3
    with pytest.raises(ScenarioError, match="has no source"):
        fedsim.resume("b", rounds=3, data={"dataset": TensorDataset(torch.ones(4, 2), torch.ones(4)), "clients": 4})


def test_a_tensor_dataset_subclass_is_read_item_by_item() -> None:
    class Doubled(TensorDataset):
        def __getitem__(self, place: int) -> Any:
            x, y = super().__getitem__(place)
            return 2 * x, y

    found = convert_custom_dataset_to_arrays(Doubled(torch.from_numpy(X), torch.from_numpy(Y)), ColumnNames()).arrays[
        "x"
    ]
    assert np.array_equal(found, 2 * X)


@pytest.mark.parametrize(
    ("more", "pattern"),
    [
        ({"X_test": X}, "X_test is not a known array; did you mean 'x_test'"),
        ({"clinet": Y}, "clinet is not a known array; did you mean 'client'"),
    ],
)
def test_unknown_arrays_are_rejected(more: dict[str, Any], pattern: str) -> None:
    plain = {"x": X, "y": Y}
    found = plain | more
    tested = plain | {"client": np.arange(len(Y)) % 2, "test": [plain, found]}
    for given in (found, [plain, found], (plain, [found]), tested):
        scenario = from_dict({"name": "a", "rounds": 1, "model": "linear", "data": {"dataset": given, "clients": 2}})
        with pytest.raises(ScenarioError, match=rf"data\.dataset: .*{pattern}"):
            scenario.load_data()
        assert scenario.read_data()[1]


def test_masked_arrays_are_rejected() -> None:
    found = {"x": np.ma.masked_less(X, 0), "y": Y}
    for given in (found, [found]):
        with pytest.raises(InvalidPluginError, match="x has masked"):
            convert_custom_dataset_to_arrays(given, ColumnNames())


def test_client_ids_are_used_when_clients_is_also_set() -> None:
    data = {"x": np.ones((30, 2), np.float32), "y": np.arange(30) % 2, "client": np.repeat([0, 1], [10, 20])}
    about = {"name": "owned", "rounds": 1, "model": {"name": "linear"}, "data": {"dataset": data, "clients": 2}}
    assert from_dict(about).load_data().num_examples.tolist() == [8, 16]
