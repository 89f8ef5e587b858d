"""Convert what a custom dataset returns (arrays, or datasets of other libraries) to named arrays."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.wording import join_names_for_message
from fedsim.data.reading.arrays import CLIENT_ID_ARRAY, ColumnNames
from fedsim.data.reading.similar_labels import group_similar_names
from fedsim.plugins.dataset_cache import (
    CachedExamples,
    drop_cached_examples,
    get_cached_examples,
    tracking_dataset_memory_use,
    warn_if_loaded_data_is_large,
)
from fedsim.plugins.dataset_hash import (
    as_array,
    is_array,
    is_dataframe,
    is_dataset,
    is_huggingface_dataset,
    is_map_style_dataset,
)
from fedsim.plugins.errors import InvalidPluginError
from fedsim.plugins.typo_suggestions import did_you_mean

Array = npt.NDArray[Any]
Part = tuple[Array, Array]

ACCEPTED_FORMS = (
    "arrays by name or in a tuple (x, y, optional x_test, y_test, client), a pandas frame, a torch or Hugging Face "
    "Dataset, {train: ..., test: ...} of these, a list of them with one for each client, or client data"
)
"""The forms of data that a custom dataset may return, as text for error messages."""
_USE_DICT = (
    "for several inputs, or for rows of different lengths, return a dict of arrays as x, such as "
    "{'x': {'tokens': ..., 'lengths': ...}, 'y': ...}, and name the parameters of `forward` after its keys"
)
TUPLE_ARRAY_NAMES = ("x", "y", "x_test", "y_test")
ARRAY_NAMES = (*TUPLE_ARRAY_NAMES, "client", "client_test", "test")
"""The names of the arrays that a custom dataset may return. `test` is a boolean mask of the rows in the clients' local
test sets, or one (x, y) per client."""
DEFAULT_LABEL_COLUMNS = ("label", "labels", "y")
"""The default names of the label column, in order of preference."""


@dataclass(frozen=True)
class DatasetArrays:
    """The examples of a custom dataset as NumPy arrays, before they are partitioned among the clients.

    Attributes
    ----------
    arrays : x and y, and optionally x_test, y_test, client, and test (a mask of the clients' local test rows).
    has_client_ids : whether the examples come with client IDs.
    feature_names : the names of the features, if they are columns of a table.
    class_names : the class names, if the labels were text.
    ambiguities : as in `Partitioned`.
    """

    arrays: Mapping[str, Array]
    has_client_ids: bool = False
    feature_names: tuple[str, ...] = ()
    class_names: Array | None = None
    ambiguities: tuple[tuple[str, str], ...] = ()


def convert_custom_dataset_to_arrays(data: Any, columns: ColumnNames, client_column: str = "client") -> DatasetArrays:
    """Convert the data that a custom dataset returned to NumPy arrays. `client_column` names the client IDs.

    Raises
    ------
    InvalidPluginError : `data` holds no usable examples. The message lists the accepted forms.
    """
    if columns != ColumnNames() and not has_named_columns(data):
        name = next(key for key in ("label", "features", "client") if getattr(columns, key) is not None)
        raise InvalidPluginError(
            f"`{name}` applies only to a DataFrame or Hugging Face dataset, but these data have no columns; remove "
            "the key"
        )
    with tracking_dataset_memory_use():
        examples = _convert_dataset_to_arrays(data, columns)
    id_names = client_column, f"{client_column}_test"
    examples = replace(examples, ambiguities=_list_ambiguities([examples], *id_names))
    for name in id_names:
        # pandas holds text as Python objects.
        if name in examples.arrays and _is_array_of_strings(examples.arrays[name]):
            examples = replace(examples, arrays={**examples.arrays, name: examples.arrays[name].astype(str)})
    return _encode_text_labels(examples)


def has_named_columns(data: Any) -> bool:
    """Return whether the data is, or holds, a DataFrame or a Hugging Face dataset."""
    if isinstance(data, list | tuple):
        return any(map(has_named_columns, data))
    if isinstance(data, Mapping) and "x" not in data:
        return any(map(has_named_columns, data.values()))
    return is_dataframe(data) or is_huggingface_dataset(data)


def _convert_dataset_to_arrays(data: Any, columns: ColumnNames) -> DatasetArrays:
    if isinstance(data, list):
        return _concatenate_client_datasets(data, columns)
    if isinstance(data, tuple):
        if len(data) == 2 and all(map(_is_whole_dataset, data)):
            return _combine_train_and_test_sets(*data, columns)
        if len(data) in (2, 4) and all(map(_is_array_or_list, data)):
            return DatasetArrays(
                {name: convert_to_array(name, part) for name, part in zip(TUPLE_ARRAY_NAMES, data, strict=False)}
            )
        types = ", ".join(type(part).__name__ for part in data)
        raise InvalidPluginError(f"a tuple must be (x, y), (x, y, x_test, y_test) or (train, test), got ({types})")
    if isinstance(data, Mapping):
        if "train" in data and "x" not in data:
            train = data["train"]
            test = data.get("test")
            return (
                _convert_dataset_to_arrays(train, columns)
                if test is None
                else _combine_train_and_test_sets(train, test, columns)
            )
        tests = data.get("test")
        is_mask = tests is None or is_array(tests) or (isinstance(tests, list) and set(map(type, tests)) <= {bool})
        arrays = {
            str(n): convert_to_array(str(n), v) for n, v in data.items() if (is_mask or n != "test") and v is not None
        }
        return DatasetArrays(arrays) if is_mask else _add_client_test_sets(arrays, tests, columns)
    if is_dataframe(data):
        raise InvalidPluginError("some parts of the data are frames and others are not; give all in one form")
    if is_huggingface_dataset(data):
        return _convert_hub_dataset(data, columns)
    if is_map_style_dataset(data):
        return _convert_map_style_dataset(data)
    raise InvalidPluginError(f"must return {ACCEPTED_FORMS}; got {type(data).__name__}")


def _is_whole_dataset(part: Any) -> bool:
    """Return whether an element of a tuple from a custom dataset is a whole dataset, and not a single array.

    This tells a (train, test) tuple from an (x, y) tuple.
    """
    if isinstance(part, list):
        return bool(part) and all(
            any(map(_is_array_or_list, entry)) if isinstance(entry, tuple) else _is_whole_dataset(entry)
            for entry in part
        )
    return isinstance(part, tuple | Mapping) or is_dataset(part)


def _is_array_or_list(value: Any) -> bool:
    return is_array(value) or isinstance(value, list)


def convert_to_array(name: str, value: Any) -> Array:
    """Return a NumPy array. Raise InvalidPluginError for a ragged or masked one."""
    if isinstance(value, np.ma.MaskedArray) and np.ma.getmaskarray(value).any():
        raise InvalidPluginError(f"the NumPy array {name} has masked values; fill them, or leave such rows out")
    try:
        return as_array(value)
    except (ValueError, TypeError) as error:
        if name.startswith("x") and "inhomogeneous" in str(error):
            raise InvalidPluginError(f"{name} is not an array: its parts differ in shape; {_USE_DICT}") from error
        raise InvalidPluginError(f"{name} is not an array: {' '.join(str(error).split())}") from error


def _list_ambiguities(parts: Iterable[DatasetArrays], *more_names: str) -> tuple[tuple[str, str], ...]:
    """Return the parts' ambiguities, and one for each array that would be ignored, such as a misspelled `x_test`."""
    found: list[tuple[str, str]] = []
    for part in parts:
        found += part.ambiguities
        for name in part.arrays:
            if name not in (*ARRAY_NAMES, *more_names):
                hint = did_you_mean(name, ARRAY_NAMES) or f"; arrays are called {', '.join(ARRAY_NAMES)}"
                found.append(("path", f"the dataset's entry {name} is not a known array{hint}"))
    return tuple(found)


def _combine_train_and_test_sets(first: Any, second: Any, columns: ColumnNames) -> DatasetArrays:
    """Convert a user's training set and test set into one `DatasetArrays`. The test set needs no client IDs."""
    test_columns = [str(name) for name in getattr(second, "column_names", ())]
    train = _convert_dataset_to_arrays(first, columns)
    test = _convert_dataset_to_arrays(
        second, columns if columns.client in test_columns else replace(columns, client=None)
    )
    test = _reorder_columns("the test set", test, train)
    test_arrays = (
        {"x_test": test.arrays["x"], "y_test": test.arrays["y"]} if {"x", "y"} <= {*test.arrays} else test.arrays
    )
    # The clients of a list are numbered by position, so they match only those of an equally long list.
    lengths = {len(part) if isinstance(part, list) else None for part in (first, second)}
    if len(lengths) == 1:
        id_names = (train.arrays.keys() & test.arrays.keys()) - {*TUPLE_ARRAY_NAMES, "test"}
        test_arrays = {**test_arrays, **{f"{name}_test": test.arrays[name] for name in sorted(id_names)}}
    return replace(train, arrays={**train.arrays, **test_arrays}, ambiguities=train.ambiguities + test.ambiguities)


def _reorder_columns(name: str, part: DatasetArrays, first: DatasetArrays) -> DatasetArrays:
    """Put the feature columns of one dataset (`part`) in the same order as those of a reference dataset (`first`).

    This aligns a test set, or one client's data, with the first dataset that was read.
    """
    if part.feature_names == first.feature_names or not part.feature_names or not first.feature_names:
        return part
    if set(part.feature_names) != set(first.feature_names):
        other = ", ".join(map(str, sorted({*part.feature_names} ^ {*first.feature_names})))
        raise InvalidPluginError(
            f"{name} and the first dataset have different columns: {other} is not in both; list the columns to use in "
            "`features`"
        )
    indices = [part.feature_names.index(column) for column in first.feature_names]
    return replace(part, arrays={**part.arrays, "x": part.arrays["x"][:, indices]}, feature_names=first.feature_names)


def _add_client_test_sets(arrays: Mapping[str, Array], data: Any, columns: ColumnNames) -> DatasetArrays:
    if not isinstance(data, list | tuple):
        raise InvalidPluginError(f"test must be a list with one (x, y) for each client, got {type(data).__name__}")
    datasets = [_convert_dataset_to_arrays(part, columns) for part in data]
    tests = [_extract_features_and_targets(f"test[{index}]", part) for index, part in enumerate(datasets)]
    examples = DatasetArrays(arrays, has_client_ids=True, ambiguities=_list_ambiguities(datasets))
    return _append_client_test_sets(examples, tests)


def _extract_features_and_targets(name: str, part: DatasetArrays) -> Part:
    lacking = [key for key in ("x", "y") if key not in part.arrays]
    if lacking:
        raise InvalidPluginError(
            f"{name} lacks {' and '.join(lacking)}; it holds {', '.join(part.arrays) or 'nothing'}"
        )
    x = part.arrays["x"]
    y = part.arrays["y"]
    if not x.ndim or not y.ndim or len(x) != len(y):
        raise InvalidPluginError(
            f"{name}: x of shape {x.shape} and y of shape {y.shape} must have the same number of examples"
        )
    return x, y


def _concatenate_client_datasets(data: Sequence[Any], columns: ColumnNames) -> DatasetArrays:
    """Concatenate a list with one dataset per client into arrays, and add each example's client index."""
    if not data:
        raise InvalidPluginError("the list of clients' data is empty; return one dataset per client")
    for client, entry in enumerate(data):
        if not (isinstance(entry, tuple | Mapping) or is_dataset(entry)):
            what = (
                f"a list must hold one dataset per client, but the entry for client {client} has type "
                f"{type(entry).__name__}"
            )
            raise InvalidPluginError(f"{what}; put arrays in a tuple (x, y) or a dict")
    datasets = [_convert_dataset_to_arrays(entry, replace(columns, client=None)) for entry in data]
    datasets = [_reorder_columns(f"client {client}", entry, datasets[0]) for client, entry in enumerate(datasets)]
    parts = [_extract_features_and_targets(f"client {client}", entry) for client, entry in enumerate(datasets)]
    for client, (x, y) in enumerate(parts):
        if not len(x):
            raise InvalidPluginError(f"client {client} has no examples; leave it out of the list")
        _require_same_example_shapes(f"client {client}", (x, y), parts[0])
    empty = parts[0][0][:0], parts[0][1][:0]  # no examples, of the right shape and type
    tests = None
    if any("x_test" in entry.arrays for entry in datasets):
        test_arrays = [
            {"x": a["x_test"], "y": a["y_test"]} if {*TUPLE_ARRAY_NAMES} <= {*a} else None
            for a in (o.arrays for o in datasets)
        ]
        tests = tuple(
            empty if entry is None else _extract_features_and_targets(f"client {k}", DatasetArrays(entry))
            for k, entry in enumerate(test_arrays)
        )
    arrays = {
        "x": np.concatenate([x for x, _ in parts]),
        "y": np.concatenate([y for _, y in parts]),
        CLIENT_ID_ARRAY: np.repeat(np.arange(len(parts)), [len(x) for x, _ in parts]),
    }
    combined = DatasetArrays(
        arrays, has_client_ids=True, feature_names=datasets[0].feature_names, ambiguities=_list_ambiguities(datasets)
    )
    return combined if tests is None else _append_client_test_sets(combined, tests)


def _append_client_test_sets(examples: DatasetArrays, tests: Sequence[Part]) -> DatasetArrays:
    """Append the clients' local test sets to the examples, and mark their rows in the boolean array `test`."""
    arrays = examples.arrays
    counts = [len(x) for x, _ in tests]
    if not {"x", "y"} <= {*arrays} or not sum(counts):
        return examples
    if CLIENT_ID_ARRAY not in arrays:
        raise InvalidPluginError(
            "`test` has one test set per client, but the training data has no `client` array with client IDs; add one"
        )
    owners = np.unique(arrays[CLIENT_ID_ARRAY])
    if len(owners) != len(tests):
        raise InvalidPluginError(
            f"`test` holds {len(tests)} test sets, but there are {len(owners)} clients; give one per client"
        )
    for index, part in enumerate(tests):
        if counts[index]:
            _require_same_example_shapes(f"test[{index}]", part, (arrays["x"], arrays["y"]), "the others")
    nonempty = [part for part, count in zip(tests, counts, strict=True) if count]
    extended = {
        "x": np.concatenate([arrays["x"], *(x for x, _ in nonempty)]),
        "y": np.concatenate([arrays["y"], *(y for _, y in nonempty)]),
        CLIENT_ID_ARRAY: np.concatenate([arrays[CLIENT_ID_ARRAY], np.repeat(owners, counts)]),
        "test": np.arange(len(arrays["y"]) + sum(counts)) >= len(arrays["y"]),
    }
    return replace(examples, arrays={**arrays, **extended})


def _require_same_example_shapes(name: str, part: Part, first: Part, others: str = "client 0") -> None:
    for array_name, actual, wanted in zip("xy", part, first, strict=True):
        if actual.shape[1:] != wanted.shape[1:]:
            text = f"have shape {actual.shape[1:]}, but those of {others} have {wanted.shape[1:]}"
            raise InvalidPluginError(f"{name}: the examples in its {array_name} {text}")


def resolve_column_names(columns: ColumnNames, available: Sequence[Any], what: str) -> ColumnNames:
    """Check the user's column names against a table's columns, and fill in the default label column.

    `available` holds the table's columns, and `what` names the table in error messages.

    Raises
    ------
    InvalidPluginError : there is no label column, or a named column does not exist.
    """
    label = columns.label or next((name for name in DEFAULT_LABEL_COLUMNS if name in available), None)
    if label is None:
        raise InvalidPluginError(
            f"{what} needs `label`, the column to predict; its columns are {join_names_for_message(available)}"
        )
    _require_named_columns_exist(available, replace(columns, label=label))
    return replace(columns, label=label)


def _require_named_columns_exist(available: Sequence[Any], columns: ColumnNames) -> None:
    for key, name in (
        ("label", columns.label),
        ("client", columns.client),
        *(("features", n) for n in columns.features or ()),
    ):
        if name is not None and name not in available:
            hint = did_you_mean(name, map(str, available)) or f"; it has {join_names_for_message(available)}"
            raise InvalidPluginError(f"{key}: there is no column {name!r}{hint}")


def select_feature_columns(read: Mapping[str, Array], columns: ColumnNames) -> list[str]:
    """Return the names of the feature columns of a Hugging Face dataset, given at least one row of each column.

    Raises
    ------
    InvalidPluginError : the columns are missing, do not hold numbers, or cannot be put side by side.
    """
    _require_named_columns_exist(list(read), ColumnNames(features=columns.features))
    names = list(columns.features or (name for name in read if name not in (columns.label, columns.client)))
    if columns.features is None and len(names) > 1:
        names = [name for name in names if read[name].dtype.kind in "fiub"]
    if not names:
        raise InvalidPluginError(
            f"the dataset has no numeric column besides {columns.label}; its columns are {join_names_for_message(read)}"
        )
    for name in names:
        if read[name].dtype.kind not in "fiub":
            raise InvalidPluginError(
                f"the column {name!r} holds no numbers, or rows of different lengths; list the columns to use in "
                "`features`"
            )
        if read[name].ndim > 1 and len(names) > 1:
            text = "holds arrays, so it cannot be combined with other columns; name one as `features`"
            raise InvalidPluginError(f"the column {name!r} {text}")
    return names


def warn_if_decoded_dataset_is_large(table: Any) -> None:
    """Warn if decoding all rows of a Hugging Face dataset would take much memory."""
    if len(table) > 1:
        warn_if_loaded_data_is_large(len(table) * sum(np.asarray(values).nbytes for values in table[:1].values()))


def _convert_hub_dataset(data: Any, columns: ColumnNames) -> DatasetArrays:
    available = list(data.column_names)
    columns = resolve_column_names(columns, available, "a dataset")
    label = columns.label
    assert label is not None
    wanted = list(
        dict.fromkeys([*(columns.features or available), label, *([columns.client] if columns.client else [])])
    )
    table = data.select_columns(wanted).with_format("numpy")
    warn_if_decoded_dataset_is_large(table)
    rows = table[:]
    read = {name: np.asarray(rows[name]) for name in wanted}
    names = select_feature_columns(read, columns)
    x = read[names[0]] if len(names) == 1 else np.stack([read[name] for name in names], axis=1).astype(np.float32)
    if type(data.features[names[0]]).__name__ == "Image" and x.ndim == 4:
        x = np.moveaxis(x, -1, 1)
    arrays = {"x": x, "y": read[label]} | ({CLIENT_ID_ARRAY: read[columns.client]} if columns.client else {})
    return DatasetArrays(
        arrays, has_client_ids=columns.client is not None, feature_names=tuple(names) if len(names) > 1 else ()
    )


def split_features_and_target(item: Any, index: int) -> Part:
    """Convert one item (x, y) of a PyTorch Dataset to two NumPy arrays. `index` is used in error messages.

    Raises
    ------
    InvalidPluginError : the item is not a pair of arrays.
    """
    if not isinstance(item, tuple | list) or len(item) != 2:
        count = f" of {len(item)}" if isinstance(item, tuple | list) else ""
        raise InvalidPluginError(f"item {index} of a Dataset must be a pair (x, y), got {type(item).__name__}{count}")
    return convert_to_array(f"x of item {index}", item[0]), convert_to_array(f"y of item {index}", item[1])


def _convert_map_style_dataset(data: Any) -> DatasetArrays:
    """Return the examples of a map-style Dataset whose items are pairs (x, y)."""
    # A subclass of TensorDataset may transform its items, so only the class itself takes this shortcut.
    tensors = getattr(data, "tensors", None) if type(data).__name__ == "TensorDataset" else None
    if isinstance(tensors, tuple) and len(tensors) == 2 and type(data).__module__.startswith("torch."):
        return DatasetArrays({"x": as_array(tensors[0]), "y": as_array(tensors[1])})
    if not len(data):
        raise InvalidPluginError(f"the Dataset {type(data).__name__} is empty")
    pairs = get_cached_examples(data) or _read_dataset_examples(data)
    drop_cached_examples(data)
    return DatasetArrays({"x": pairs.x, "y": np.stack(pairs.y)})


def _read_dataset_examples(dataset: Any) -> CachedExamples:
    pairs = CachedExamples(len(dataset))
    for index in range(len(dataset)):
        x, y = split_features_and_target(dataset[index], index)
        if index:
            for name, array, first in zip("xy", (x, y), (pairs.x[0], pairs.y[0]), strict=True):
                if array.shape != np.shape(first):
                    raise InvalidPluginError(
                        f"{name} of item {index} has shape {array.shape}, but that of item 0 has {np.shape(first)}"
                    )
        pairs.append(x, y)
    return pairs


def _encode_text_labels(examples: DatasetArrays) -> DatasetArrays:
    """Replace text labels by their numbers in sorted order, over the training and test sets together."""
    parts: dict[str, Array] = {name: examples.arrays[name] for name in ("y", "y_test") if name in examples.arrays}
    texts = [name for name, part in parts.items() if part.dtype.kind in "UT" or _is_array_of_strings(part)]
    if not texts:
        return examples
    if len(texts) < len(parts):
        raise InvalidPluginError(
            f"{texts[0]} holds text, but {next(n for n in parts if n not in texts)} holds numbers; "
            "use the same kind of labels in both"
        )
    values = np.unique(np.concatenate([part.astype(str) for part in parts.values()]))
    ambiguities = list(examples.ambiguities)
    for group in group_similar_names(values.tolist()):
        is_trained = np.isin(group, parts.get("y", values).astype(str))
        if not is_trained.all():
            problem = f"the labels {group[0]!r} and {group[1]!r} may be one class, but only one occurs in training"
            ambiguities.append(("path", f"{problem}; spell them alike, or number the classes yourself"))
    coded = {name: np.searchsorted(values, part.astype(str)) for name, part in parts.items()}
    return replace(examples, arrays={**examples.arrays, **coded}, class_names=values, ambiguities=tuple(ambiguities))


def _is_array_of_strings(part: Array) -> bool:
    return part.dtype.hasobject and part.size > 0 and all(isinstance(value, str) for value in part.flat)
