"""Convert what a custom dataset returns (arrays, tables, or datasets of other libraries) to named arrays."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.config.accepted import is_accepted
from fedsim.data.reading.frames import CLIENT, ColumnNames, convert_frame
from fedsim.data.reading.table_columns import format_names
from fedsim.plugins.content_hash import as_array, is_array, is_dataset, is_frame, is_hub, is_items
from fedsim.plugins.dataset_cache import (
    CachedItems,
    drop_cached_items,
    get_cached_items,
    summing_loaded_sizes,
    warn_if_large,
)
from fedsim.plugins.errors import InvalidPluginError
from fedsim.plugins.suggestions import did_you_mean

Array = npt.NDArray[Any]
Part = tuple[Array, Array]

ALLOWED = (
    "arrays by name or in a tuple (x, y, optional x_test, y_test, client), a pandas frame, a torch or Hugging Face "
    "Dataset, {train: ..., test: ...} of these, a list of them with one for each client, or client data"
)
"""What a custom dataset may return."""
NAMES = ("x", "y", "x_test", "y_test")
ARRAYS = (*NAMES, "client", "test")
"""The names of arrays. `test` is a boolean mask (n,) of the clients' own test rows, or one (x, y) per client."""
TARGETS = "the targets"
"""The column name for targets that come separately from their frame."""
LABELS = ("label", "labels", "y")
"""The default names of the label column, in order of preference."""


@dataclass(frozen=True)
class GivenArrays:
    """Examples as arrays.

    Attributes
    ----------
    arrays : x and y, and optionally x_test, y_test, client, and test (n,), the mask of the clients' own test rows.
    numbers : whether y holds regression targets, even if they are all integers.
    natural : whether the examples come with client IDs.
    names : the names of the features, if they are columns of a table.
    texts : (C,) the class names, if the labels were text.
    """

    arrays: Mapping[str, Array]
    numbers: bool = False
    natural: bool = False
    names: tuple[str, ...] = ()
    texts: Array | None = None


def convert_dataset(found: Any, columns: ColumnNames, owner: str = "client") -> GivenArrays:
    """Convert the result of a custom dataset to arrays. `owner` is the column of the natural partition.

    Raises
    ------
    InvalidPluginError : `found` holds no usable examples. The message lists the accepted forms.
    """
    if columns != ColumnNames() and not _is_tabular(found):
        name = next(key for key in ("label", "features", "client") if getattr(columns, key) is not None)
        raise InvalidPluginError(
            f"`{name}` applies only to a DataFrame or Hugging Face dataset, but these data have no columns; remove "
            "the key"
        )
    with summing_loaded_sizes():
        one = _convert_to_arrays(found, columns)
    _reject_unknown_names(one.arrays, owner)
    if owner in one.arrays and _is_text(one.arrays[owner]):  # pandas holds text as Python objects.
        one = replace(one, arrays={**one.arrays, owner: one.arrays[owner].astype(str)})
    return _number_labels(one)


def _is_tabular(found: Any) -> bool:
    if isinstance(found, list | tuple):
        return any(map(_is_tabular, found))
    if isinstance(found, Mapping) and "x" not in found:
        return any(map(_is_tabular, found.values()))
    return is_frame(found) or is_hub(found)


def _convert_to_arrays(found: Any, columns: ColumnNames) -> GivenArrays:
    if isinstance(found, list):
        return _convert_client_list(found, columns)
    if isinstance(found, tuple):
        if len(found) == 2 and all(map(_holds_examples, found)):
            return _with_test_set(*found, columns)
        if len(found) in (2, 4) and columns.label is None and all(map(is_frame, found[::2])):
            tables = [_with_targets(x, y) for x, y in zip(found[::2], found[1::2], strict=True)]
            return _convert_to_arrays(tables[0] if len(found) == 2 else tuple(tables), replace(columns, label=TARGETS))
        if len(found) in (2, 4) and all(map(_is_arrays, found)):
            return GivenArrays({name: _convert_to_array(name, part) for name, part in zip(NAMES, found, strict=False)})
        held = ", ".join(type(part).__name__ for part in found)
        raise InvalidPluginError(f"a tuple must be (x, y), (x, y, x_test, y_test) or (train, test), got ({held})")
    if isinstance(found, Mapping):
        if "train" in found and "x" not in found:
            train, test = found["train"], found.get("test")
            return _convert_to_arrays(train, columns) if test is None else _with_test_set(train, test, columns)
        tests = found.get("test")
        marks = tests is None or is_array(tests) or (isinstance(tests, list) and set(map(type, tests)) <= {bool})
        arrays = {
            str(n): _convert_to_array(str(n), v) for n, v in found.items() if (marks or n != "test") and v is not None
        }
        return (
            GivenArrays(arrays)
            if marks
            else _with_own_tests(GivenArrays(arrays, natural=True), _convert_test_sets(tests, columns))
        )
    if is_frame(found):
        return _convert_frame(found, columns)
    if is_hub(found):
        return _convert_hub_dataset(found, columns)
    if is_items(found):
        return _convert_map_dataset(found)
    raise InvalidPluginError(f"must return {ALLOWED}; got {type(found).__name__}")


def _holds_examples(part: Any) -> bool:
    """Return whether an element of a tuple is a set of examples, as opposed to an array of features or targets."""
    if isinstance(part, list):
        return bool(part) and all(
            any(map(_is_arrays, one)) if isinstance(one, tuple) else _holds_examples(one) for one in part
        )
    return isinstance(part, tuple | Mapping) or is_dataset(part)


def _is_arrays(value: Any) -> bool:
    return is_array(value) or isinstance(value, list)


def _convert_to_array(name: str, value: Any) -> Array:
    if isinstance(value, np.ma.MaskedArray) and np.ma.getmaskarray(value).any():
        raise InvalidPluginError(f"{name} has masked values; fill them, or leave such rows out")
    try:
        return as_array(value)
    except (ValueError, TypeError) as error:
        raise InvalidPluginError(f"{name} is not an array: {' '.join(str(error).split())}") from error


def _reject_unknown_names(names: Iterable[str], *more: str) -> None:
    """Reject unknown array names, which would otherwise be ignored."""
    for name in names:
        if name not in (*ARRAYS, *more) and not is_accepted():
            hint = did_you_mean(name, ARRAYS) or f"; arrays are called {', '.join(ARRAYS)}"
            raise InvalidPluginError(f"{name} is not a known array{hint}")


def _with_test_set(first: Any, second: Any, columns: ColumnNames) -> GivenArrays:
    """Combine a training set and a test set. The test set needs no client IDs."""
    held = [str(name) for name in getattr(second, "columns", getattr(second, "column_names", ()))]
    train = _convert_to_arrays(first, columns)
    test = _convert_to_arrays(second, columns if columns.client in held else replace(columns, client=None))
    test = _reorder_columns("the test part", test, train)
    named = {"x_test": test.arrays["x"], "y_test": test.arrays["y"]} if {"x", "y"} <= {*test.arrays} else test.arrays
    return replace(train, arrays={**train.arrays, **named}, numbers=train.numbers or test.numbers)


def _reorder_columns(name: str, part: GivenArrays, first: GivenArrays) -> GivenArrays:
    """Return `part` with its feature columns in the order of `first`."""
    if part.names == first.names or not part.names or not first.names:
        return part
    if set(part.names) != set(first.names):
        other = ", ".join(map(str, sorted({*part.names} ^ {*first.names})))
        raise InvalidPluginError(
            f"{name} and the first part have different columns: {other} is not in both; list the columns to use in "
            "`features`"
        )
    places = [part.names.index(one) for one in first.names]
    return replace(part, arrays={**part.arrays, "x": part.arrays["x"][:, places]}, names=first.names)


def _convert_test_sets(found: Any, columns: ColumnNames) -> tuple[Part, ...]:
    if not isinstance(found, list | tuple):
        raise InvalidPluginError(f"test must be a list with one (x, y) for each client, got {type(found).__name__}")
    return tuple(
        _convert_split(f"test[{place}]", _convert_to_arrays(part, columns)) for place, part in enumerate(found)
    )


def _convert_split(name: str, part: GivenArrays) -> Part:
    _reject_unknown_names(part.arrays)
    lacking = [one for one in ("x", "y") if one not in part.arrays]
    if lacking:
        raise InvalidPluginError(
            f"{name} lacks {' and '.join(lacking)}; it holds {', '.join(part.arrays) or 'nothing'}"
        )
    x, y = part.arrays["x"], part.arrays["y"]
    if not x.ndim or not y.ndim or len(x) != len(y):
        raise InvalidPluginError(
            f"{name}: x of shape {x.shape} and y of shape {y.shape} must have the same number of examples"
        )
    return x, y


def _convert_client_list(found: Sequence[Any], columns: ColumnNames) -> GivenArrays:
    """Return the examples of a list of datasets, one for each client."""
    if not found:
        raise InvalidPluginError("the list of clients' data is empty")
    for client, one in enumerate(found):
        if not (isinstance(one, tuple | Mapping) or is_dataset(one)):
            what = (
                f"a list must hold one dataset per client, but the entry for client {client} has type "
                f"{type(one).__name__}"
            )
            raise InvalidPluginError(f"{what}; put arrays in a tuple (x, y) or a dict")
    every = [_convert_to_arrays(one, replace(columns, client=None)) for one in found]
    every = [_reorder_columns(f"client {client}", one, every[0]) for client, one in enumerate(every)]
    parts = [_convert_split(f"client {client}", one) for client, one in enumerate(every)]
    for client, (x, y) in enumerate(parts):
        if not len(x):
            raise InvalidPluginError(f"client {client} has no examples; leave it out of the list")
        _require_same_shapes(f"client {client}", (x, y), parts[0])
    nothing = parts[0][0][:0], parts[0][1][:0]  # no examples, of the right shape and type
    tests = None
    if any("x_test" in one.arrays for one in every):
        held = [{"x": a["x_test"], "y": a["y_test"]} if {*NAMES} <= {*a} else None for a in (o.arrays for o in every)]
        tests = tuple(
            nothing if one is None else _convert_split(f"client {k}", GivenArrays(one)) for k, one in enumerate(held)
        )
    arrays = {
        "x": np.concatenate([x for x, _ in parts]),
        "y": np.concatenate([y for _, y in parts]),
        CLIENT: np.repeat(np.arange(len(parts)), [len(x) for x, _ in parts]),
    }
    whole = GivenArrays(arrays, any(one.numbers for one in every), natural=True)
    return whole if tests is None else _with_own_tests(whole, tests)


def _with_own_tests(one: GivenArrays, tests: Sequence[Part]) -> GivenArrays:
    """Append the clients' own test sets to the rows, and mark them in the array `test`."""
    arrays = one.arrays
    counts = [len(x) for x, _ in tests]
    if not {"x", "y"} <= {*arrays} or not sum(counts):
        return one
    if CLIENT not in arrays:
        raise InvalidPluginError("`test` has one part per client, but there is no `client` array with client IDs")
    owners = np.unique(arrays[CLIENT])
    if len(owners) != len(tests):
        raise InvalidPluginError(f"test holds {len(tests)} parts, but there are {len(owners)} clients")
    for place, part in enumerate(tests):
        if counts[place]:
            _require_same_shapes(f"test[{place}]", part, (arrays["x"], arrays["y"]), "the others")
    held = [part for part, count in zip(tests, counts, strict=True) if count]
    longer = {
        "x": np.concatenate([arrays["x"], *(x for x, _ in held)]),
        "y": np.concatenate([arrays["y"], *(y for _, y in held)]),
        CLIENT: np.concatenate([arrays[CLIENT], np.repeat(owners, counts)]),
        "test": np.arange(len(arrays["y"]) + sum(counts)) >= len(arrays["y"]),
    }
    return replace(one, arrays={**arrays, **longer})


def _require_same_shapes(name: str, part: Part, first: Part, others: str = "client 0") -> None:
    for one, mine, wanted in zip("xy", part, first, strict=True):
        if mine.shape[1:] != wanted.shape[1:]:
            text = (
                f"the examples in its {one} have shape {mine.shape[1:]}, but those of {others} have {wanted.shape[1:]}"
            )
            raise InvalidPluginError(f"{name}: {text}")


def _with_targets(x: Any, y: Any) -> Any:
    """Return a frame with its targets as one more column."""
    targets = _convert_to_array("y", y)
    if targets.shape != (len(x),):
        raise InvalidPluginError(f"a frame of {len(x)} rows needs one target per row, but y has shape {targets.shape}")
    return x.assign(**{TARGETS: targets})


def _convert_frame(found: Any, columns: ColumnNames) -> GivenArrays:
    found = found.rename(columns=str)  # The columns of a frame that was built from an array are named by numbers.
    columns = resolve_columns(columns, list(found.columns), "a frame")
    arrays, numbers, names = convert_frame(found, columns, "the frame", lambda row: f"row {row}", "dataset")
    return GivenArrays(arrays, numbers, natural=columns.client is not None, names=names)


def resolve_columns(columns: ColumnNames, held: Sequence[Any], what: str) -> ColumnNames:
    """Return `columns` with the default label filled in. `held` are the columns of the table, which `what` names.

    Raises
    ------
    InvalidPluginError : there is no label column, or a named column does not exist.
    """
    label = columns.label or next((name for name in LABELS if name in held), None)
    if label is None:
        raise InvalidPluginError(f"{what} needs `label`, the column to predict; its columns are {format_names(held)}")
    _require_columns(held, replace(columns, label=label))
    return replace(columns, label=label)


def _require_columns(held: Sequence[Any], columns: ColumnNames) -> None:
    for key, name in (
        ("label", columns.label),
        ("client", columns.client),
        *(("features", n) for n in columns.features or ()),
    ):
        if name is not None and name not in held:
            hint = did_you_mean(name, map(str, held)) or f"; it has {format_names(held)}"
            raise InvalidPluginError(f"{key}: there is no column {name!r}{hint}")


def feature_columns(read: Mapping[str, Array], columns: ColumnNames) -> list[str]:
    """Return the names of the feature columns of a Hugging Face dataset, given at least one row of each column.

    Raises
    ------
    InvalidPluginError : the columns are missing, do not hold numbers, or cannot be put side by side.
    """
    _require_columns(list(read), ColumnNames(features=columns.features))
    names = list(columns.features or (name for name in read if name not in (columns.label, columns.client)))
    if columns.features is None and len(names) > 1:
        names = [name for name in names if read[name].dtype.kind in "fiub"]
    if not names:
        raise InvalidPluginError(f"there is no column of numbers beside {columns.label}; it has {format_names(read)}")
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


def warn_if_rows_are_large(table: Any) -> None:
    """Warn if decoding all rows of a Hugging Face dataset would take much memory."""
    if len(table) > 1:
        warn_if_large(len(table) * sum(np.asarray(values).nbytes for values in table[:1].values()))


def _convert_hub_dataset(found: Any, columns: ColumnNames) -> GivenArrays:
    held = list(found.column_names)
    columns = resolve_columns(columns, held, "a dataset")
    label = columns.label
    assert label is not None
    wanted = list(dict.fromkeys([*(columns.features or held), label, *([columns.client] if columns.client else [])]))
    table = found.select_columns(wanted).with_format("numpy")
    warn_if_rows_are_large(table)
    rows = table[:]
    read = {name: np.asarray(rows[name]) for name in wanted}
    names = feature_columns(read, columns)
    x = read[names[0]] if len(names) == 1 else np.stack([read[name] for name in names], axis=1).astype(np.float32)
    if type(found.features[names[0]]).__name__ == "Image" and x.ndim == 4:
        x = np.moveaxis(x, -1, 1)
    arrays = {"x": x, "y": read[label]} | ({CLIENT: read[columns.client]} if columns.client else {})
    return GivenArrays(arrays, natural=columns.client is not None, names=tuple(names) if len(names) > 1 else ())


def split_item(item: Any, place: int) -> Part:
    """Return the features and the target of a Dataset's item number `place` as arrays.

    Raises
    ------
    InvalidPluginError : the item is not a pair of arrays.
    """
    if not isinstance(item, tuple | list) or len(item) != 2:
        count = f" of {len(item)}" if isinstance(item, tuple | list) else ""
        raise InvalidPluginError(f"item {place} of a Dataset must be a pair (x, y), got {type(item).__name__}{count}")
    return _convert_to_array(f"x of item {place}", item[0]), _convert_to_array(f"y of item {place}", item[1])


def _convert_map_dataset(found: Any) -> GivenArrays:
    """Return the examples of a map-style Dataset whose items are pairs (x, y)."""
    # A subclass of TensorDataset may transform its items, so only the class itself takes this shortcut.
    tensors = getattr(found, "tensors", None) if type(found).__name__ == "TensorDataset" else None
    if isinstance(tensors, tuple) and len(tensors) == 2 and type(found).__module__.startswith("torch."):
        return GivenArrays({"x": as_array(tensors[0]), "y": as_array(tensors[1])})
    if not len(found):
        raise InvalidPluginError(f"the Dataset {type(found).__name__} is empty")
    pairs = get_cached_items(found) or _read_items(found)
    drop_cached_items(found)
    return GivenArrays({"x": pairs.x, "y": np.stack(pairs.y)})


def _read_items(dataset: Any) -> CachedItems:
    pairs = CachedItems(len(dataset))
    for place in range(len(dataset)):
        x, y = split_item(dataset[place], place)
        for name, array, first in zip("xy", (x, y), (pairs.x[0], pairs.y[0]), strict=True) if place else ():
            if array.shape != np.shape(first):
                raise InvalidPluginError(
                    f"{name} of item {place} has shape {array.shape}, but that of item 0 has {np.shape(first)}"
                )
        pairs.append(x, y)
    return pairs


def _number_labels(one: GivenArrays) -> GivenArrays:
    """Replace text labels by their numbers in sorted order, over the training and test sets together."""
    parts: dict[str, Array] = {name: one.arrays[name] for name in ("y", "y_test") if name in one.arrays}
    texts = [name for name, part in parts.items() if part.dtype.kind in "UT" or _is_text(part)]
    if not texts:
        return one
    if len(texts) < len(parts):
        raise InvalidPluginError(f"{texts[0]} holds text, but {next(n for n in parts if n not in texts)} holds numbers")
    values = np.unique(np.concatenate([part.astype(str) for part in parts.values()]))
    coded = {name: np.searchsorted(values, part.astype(str)) for name, part in parts.items()}
    return replace(one, arrays={**one.arrays, **coded}, texts=values)


def _is_text(part: Array) -> bool:
    return part.dtype.hasobject and part.size > 0 and all(isinstance(value, str) for value in part.flat)
