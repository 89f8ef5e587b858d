"""Turn the user's arrays x, y, x_test, y_test and client ids into client data."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError, TargetSpec
from fedsim.core.client_names import DataUsers
from fedsim.core.errors import raise_first_problem
from fedsim.data.class_names import is_positive_first, swap_labels
from fedsim.data.domains import UNKNOWN_DOMAIN, ExampleDomains
from fedsim.data.intended_use import get_positive
from fedsim.data.partitioned import (
    Features,
    GivenArrays,
    Partitioned,
    assign_test_examples,
    build_partitioned_dataset,
    find_clients_by_id,
    hold_out_stratified_test_set,
    partition_examples,
    select_train_indices_per_client,
)
from fedsim.data.partitions.assignment import NO_CLIENT, Ints
from fedsim.data.partitions.config import Partition, PooledDataPartition
from fedsim.data.partitions.domains import Domains, find_domains
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.npz_headers import ArrayHeader
from fedsim.data.reading.targets import KEPT, convert_targets_to_classes_or_floats
from fedsim.data.time_split import TimeSplit

log = logging.getLogger(__name__)

Array = npt.NDArray[Any]

CLIENT_ID_ARRAY = "client"
"""The name of the array of client IDs beside `x` and `y`."""


@dataclass(frozen=True)
class ColumnNames:
    """The label column, the feature columns and the column of client IDs of a Hugging Face dataset."""

    label: str | None = None
    features: tuple[str, ...] | None = None
    client: str | None = None


def partition_arrays(
    arrays: Mapping[str, Array],
    source: str,
    *,
    clients: int | None,
    partition: Partition,
    test_fraction: float,
    divisor: float | None,
    seed: int,
    split_seed: int | None = None,
    names: Sequence[str] | None = None,
    is_regression: bool = False,
    allow_token_ids: bool = True,
    class_names: Array | None = None,
    time_gap: int | None = None,
    recordings: Ints | None = None,
    is_series: bool = False,
    columns: tuple[str, ...] = (),
    chosen_rows: tuple[Ints, Ints] | None = None,
) -> Partitioned:
    """Check the arrays, hold out a test set, and partition the other examples among the clients.

    Parameters
    ----------
    arrays : x and y; optionally x_test and y_test, and the client ids or domains if the partition uses them. Those of
        the test examples have the same name with the suffix `_test`. So has the mask `KEPT`.
    source, names : for error messages, the name of the file or function, and the names of all arrays in it.
    test_fraction : the share held out if there is no x_test. It is stratified by client if the partition uses the
        data's client ids, and otherwise by label.
    split_seed : draws that share instead of `seed`.
    divisor : the features are divided by it. uint8 features need one, even if it is 1.
    is_regression : whether y holds regression targets even if all are whole.
    allow_token_ids : whether int64 features may be token ids. They then stay int64, unless they are divided.
    class_names : the name of each class, if the labels were text.
    time_gap : `data.gap` if the examples are split by time, and otherwise None.
    recordings : the recording of each example in a split by time, unless that is its client or its domain.
    is_series : whether examples with two axes keep their shape.
    columns : as in `GivenArrays`.
    chosen_rows : the training and the test examples, instead of `test_fraction`. Only IDs that train are clients.

    Raises
    ------
    ScenarioError : an array is missing, holds NaN, or has a wrong type, shape or length.
    """
    column = partition.id_column
    raise_first_problem(
        "data", check_array_shapes_and_dtypes(arrays, source, column, arrays if names is None else names)
    )
    allow_token_ids = allow_token_ids and divisor in (None, 1.0)
    given = GivenArrays(
        has_test_set="x_test" in arrays,
        has_added_axis=arrays["x"].ndim == 3 and not is_series,
        has_narrow_integers=allow_token_ids and are_narrow_integers(arrays["x"], arrays.get("x_test", arrays["x"])),
        lacks_divisor=divisor is None and any(find_unscaled_pixel_problems(arrays, source)),
        columns=columns,
    )
    # Only the model shows whether rows of bytes are tokens.
    if given.lacks_divisor and not (given.has_narrow_integers and arrays["x"].ndim == 2):
        raise_first_problem("data", find_unscaled_pixel_problems(arrays, source))
    divisor = divisor or 1.0
    x = convert_features_to_storage_dtype(source, arrays, "x", tokens=allow_token_ids)
    imprecise = _find_imprecise_columns(arrays["x"], source) if x.dtype == np.float32 else ()
    ambiguities = (*find_mixed_types(arrays, source), *imprecise)
    targets = convert_targets_to_classes_or_floats(
        source, arrays["y"], arrays.get("y_test"), is_regression=is_regression
    )
    if class_names is None:
        class_names = targets.original_labels
    # The classes change places before any split, which would otherwise depend on how they are spelled.
    if (
        targets.has_single_labels
        and class_names is not None
        and is_positive_first(get_positive(), class_names.tolist())
    ):
        y_test = None if targets.y_test is None else swap_labels(targets.y_test)
        targets = replace(targets, y=swap_labels(targets.y), y_test=y_test)
        class_names = class_names[::-1]
    y: Any = targets.y
    test = (
        None
        if targets.y_test is None
        else (convert_features_to_storage_dtype(source, arrays, "x_test", tokens=allow_token_ids), targets.y_test)
    )
    if is_series:
        x = x[:, 0]
        test = test and (test[0][:, 0], test[1])
    if isinstance(partition, PooledDataPartition) and partition.needs_class_labels and not targets.has_single_labels:
        kind = TargetSpec(y.shape[1:], targets.num_classes, input_shape=x.shape[1:]).kind
        found = f"sequences of {y[0].size} whole numbers" if kind == "tokens" and x.dtype.kind == "f" else kind
        raise ScenarioError(
            f"data.partition.kind: {partition.kind} needs class labels, but the targets are {found}; "
            "use iid or quantity"
        )

    train = np.arange(len(y))
    split_seed = seed if split_seed is None else split_seed
    by_time = None if time_gap is None else TimeSplit(time_gap, recordings)
    if isinstance(partition, Natural):
        ids = _read_client_ids(source, arrays, partition.column)
        if chosen_rows is not None:
            train, test_rows = chosen_rows
            test_ids = ids[test_rows]
            ids = ids[train]
        owners = partition.encode_client_ids(ids)
        count = int(owners.max()) + 1
        if clients not in (None, count):
            raise ScenarioError(
                f"data.clients: {clients} given, but {column} in {source} has {count} distinct values; remove `clients`"
            )
        clients = count
        users = None
        if chosen_rows is not None:
            test = x[test_rows], y[test_rows]
            test_owners = find_clients_by_id(test_ids, np.unique(ids))
        elif test is None and by_time is not None:
            is_train, is_test = by_time.hold_out(train, owners, test_fraction, "data.test_fraction")
            test = x[is_test], y[is_test]
            test_owners = owners[is_test]
            train = train[is_train]
            owners = owners[is_train]
        elif test is None:
            train = select_train_indices_per_client(owners, test_fraction, split_seed)
            test_owners = np.delete(owners, train)
            owners = owners[train]
        elif _has_test_client_ids(arrays, partition.column):
            test_ids = _read_client_ids(source, arrays, f"{partition.column}_test")
            test_owners = find_clients_by_id(test_ids, np.unique(ids))
            if len(untrained := test_ids[test_owners == NO_CLIENT]):
                users = DataUsers(_list_names(ids), _list_names(untrained))
        else:
            test_owners = np.full(len(test[1]), NO_CLIENT)
        partitioned = build_partitioned_dataset(
            x, y, owners, clients, targets.num_classes, train=train, test=test, divisor=divisor
        )
        partitioned = assign_test_examples(partitioned, test_owners)
        partitioned = replace(partitioned, names_of_clients=_name_clients(ids), data_users=users)
    else:
        if clients is None or not isinstance(partition, PooledDataPartition):
            raise ScenarioError(
                f"data.clients: is required by the {partition.kind} partition; set the number of clients, or give each "
                "row a client id"
            )
        # Regression targets are not stratified.
        strata = y if targets.has_single_labels else np.zeros(len(y), np.int64)
        domains = None
        if (by_domain := find_domains(partition)) is not None:
            train, domains = _read_domains(source, arrays, by_domain)
        if by_time is not None and recordings is None:
            by_time = replace(by_time, recordings=np.zeros(len(y), np.int64) if domains is None else domains.rows)
        if test is None:
            groups = strata if domains is None else domains.rows * (strata.max() + 1) + strata
            train, test_rows = chosen_rows or _split_pool(train, groups, by_time, test_fraction, split_seed)
            domains = domains and replace(domains, test=domains.rows[test_rows])
            if by_time is not None:
                test = x[test_rows], y[test_rows]
        partitioned = partition_examples(
            x,
            y,
            partition,
            clients,
            targets.num_classes,
            seed=seed,
            train=train,
            test=test,
            divisor=divisor,
            domains=domains,
            kept=arrays.get(KEPT),
            kept_test=arrays.get(f"{KEPT}_test"),
        )
    return replace(
        partitioned,
        values=class_names,
        has_masked_targets=targets.masked,
        time_split=by_time,
        given_arrays=given,
        ambiguities=ambiguities,
    )


def are_narrow_integers(*parts: Array) -> bool:
    """Return whether features are integers other than int64 that survive their conversion to float32."""
    if any(x.dtype.kind not in "iu" for x in parts) or all(x.dtype == np.int64 for x in parts):
        return False
    return all(x.itemsize < 4 or max(int(x.max()), -int(x.min())) <= 2**24 for x in parts)


def _split_pool(rows: Ints, strata: Ints, by_time: TimeSplit | None, fraction: float, seed: int) -> tuple[Ints, Ints]:
    """Return the training and the test examples. Examples outside `rows` are test examples."""
    if by_time is None:
        train = untested = rows[hold_out_stratified_test_set(strata[rows], fraction, seed)]
    else:
        is_train, is_test = by_time.hold_out(rows, np.zeros_like(rows), fraction, "data.test_fraction")
        train = rows[is_train]
        untested = rows[~is_test]
    return train, np.delete(np.arange(len(strata)), untested)


def _name_clients(ids: Array) -> tuple[str, ...] | None:
    """Return the distinct IDs in sorted order, or None if they are the numbers from 0."""
    distinct = np.unique(ids)
    if distinct.dtype.kind in "iu" and np.array_equal(distinct, np.arange(len(distinct))):
        return None
    return _list_names(distinct)


def _list_names(ids: Array) -> tuple[str, ...]:
    distinct = np.unique(ids).tolist()
    return tuple(name.decode(errors="replace") if isinstance(name, bytes) else str(name) for name in distinct)


def _read_domains(source: str, arrays: Mapping[str, Array], partition: Domains) -> tuple[Ints, ExampleDomains]:
    """Return the examples whose domain is not held out, and the domains of all examples."""
    ids = _read_client_ids(source, arrays, partition.column)
    has_test_ids = _has_test_client_ids(arrays, partition.column)
    test_ids = _read_client_ids(source, arrays, f"{partition.column}_test") if has_test_ids else ids[:0]
    domains = ExampleDomains.from_ids(ids, test_ids)
    is_held_out = partition.mark_held_out(domains.names)
    train = np.flatnonzero(~is_held_out[domains.rows])
    if "y_test" not in arrays:
        return train, domains
    for domain, name in enumerate(domains.names):
        if is_held_out[domain] and domain not in domains.test:
            text = f"no test example has the domain {name}; give the test set its domains, or use no separate test set"
            raise ScenarioError(f"data.partition.held_out: {text}")
        if not is_held_out[domain] and domain not in domains.rows:
            raise ScenarioError(f"data.partition.held_out: only the test set has the domain {name}; list it here")
    if not has_test_ids:
        log.warning("data.partition: the test examples have no domains, so no accuracy per domain is reported")
        domains = replace(domains, test=np.full(len(arrays["y_test"]), UNKNOWN_DOMAIN))
    return train, domains


def check_array_shapes_and_dtypes(
    arrays: Mapping[str, Array | ArrayHeader], source: str, column: str | None, names: Iterable[str]
) -> Iterator[tuple[str, str]]:
    """Yield (scenario key, error message) pairs for dataset arrays that are missing or have a wrong dtype or shape.

    Parameters
    ----------
    arrays : the arrays by name. Their values are not read, so the headers of .npy files can be passed instead.
    column : the name of the array of client ids, if the partition needs one.
    """
    needed = ["x", "y"] + (["x_test", "y_test"] if "x_test" in arrays or "y_test" in arrays else [])
    missing = [name for name in (*needed[:2], *([column] if column else []), *needed[2:]) if name not in arrays]
    if missing:
        yield "path", f"{source} lacks {' and '.join(missing)}; it holds {', '.join(names) or 'nothing'}"
    for name in needed:
        if name in arrays:
            messages = _check_features(arrays, name) if name.startswith("x") else _check_labels(arrays, name)
            yield from (("path", f"{source}: {text}") for text in messages)
    if column is not None and column in arrays and "y" in arrays:
        for text in _check_client_ids(arrays, column, "y", source):
            yield "partition.column", text
    if column is not None and _has_test_client_ids(arrays, column):
        for text in _check_client_ids(arrays, f"{column}_test", "y_test", source):
            yield "partition.column", text
    if not missing and len(needed) == 4:
        x = arrays["x"]
        x_test = arrays["x_test"]
        if x.shape[1:] != x_test.shape[1:]:
            yield (
                "path",
                f"{source}: examples in x have shape {x.shape[1:]}, but those in x_test have {x_test.shape[1:]}",
            )


def find_mixed_types(arrays: Mapping[str, Array | ArrayHeader], source: str) -> Iterator[tuple[str, str]]:
    """Yield a problem if only one of the training and the test examples seems to be scaled already."""
    types = [arrays[name].dtype for name in ("x", "x_test") if name in arrays]
    if {dtype.kind for dtype in types} == {"u", "f"}:
        text = "`divide_by` applies to both arrays, so give them the same type"
        yield "path", f"{source}: x has type {types[0]}, but x_test has {types[1]}: {text}"


def _find_imprecise_columns(x: Array, source: str) -> Iterator[tuple[str, str]]:
    if x.ndim <= 2 and x.dtype.itemsize > 4:
        for column in np.flatnonzero(find_columns_imprecise_in_float32(x)):
            yield "path", f"{source}: column {column} of x holds {PRECISION_LOSS_MESSAGE}"


def find_unscaled_pixel_problems(arrays: Mapping[str, Array | ArrayHeader], source: str) -> Iterator[tuple[str, str]]:
    """Yield a (scenario key, error message) pair if the features are uint8, which requires `data.divide_by`."""
    stored = [name for name in ("x", "x_test") if name in arrays and arrays[name].dtype == np.uint8]
    if stored:
        text = f"{source}: found uint8 values in {' and '.join(stored)}; write `divide_by: 255` to train on numbers in"
        yield "divide_by", f"{text} [0, 1], or `divide_by: 1` to train on 0 to 255 as they are"


def detect_channels_last(example: tuple[int, ...]) -> tuple[int, ...] | None:
    """If an example's shape looks like (height, width, channels), return it with channels first. Else return None.

    >>> detect_channels_last((32, 32, 3)), detect_channels_last((3, 32, 32)), detect_channels_last((28, 28, 1))
    ((3, 32, 32), None, (1, 28, 28))
    """
    if len(example) == 3 and example[2] in (1, 3, 4) and min(example[:2]) > 4:
        return (example[2], *example[:2])
    return None


ArrayLayout = Literal["channels_first", "channels_last", "series", "series_channels_first"]
SERIES_LAYOUTS = ("series", "series_channels_first")
"""The axis orders of a series: (n, time, sensors) or (n, sensors, time)."""


def convert_to_channels_first(arrays: Mapping[str, Array], layout: ArrayLayout | None) -> dict[str, Array]:
    """Move the channel axis of the images in `x` and `x_test` to the front if `layout` is "channels_last".

    Raises
    ------
    ScenarioError : `layout` is set, but the arrays are not images or volumes.
    """
    converted = dict(arrays)
    for name in ("x", "x_test"):
        if layout is not None and name in arrays:
            if text := next(check_image_layout(arrays[name], name, layout), None):
                raise ScenarioError(f"data.layout: {text}")
            if layout == "channels_last" and arrays[name].ndim >= 4:
                converted[name] = np.ascontiguousarray(np.moveaxis(arrays[name], -1, 1))
    return converted


def check_image_layout(array: Array | ArrayHeader, name: str, layout: ArrayLayout | None = None) -> Iterator[str]:
    """Yield an error message if an array has too few or too many axes for `data.layout`."""
    if layout in SERIES_LAYOUTS and array.ndim != 3:
        yield f"{layout} needs three axes, but {name} has the shape {array.shape}; give even one sensor its own axis"
    elif array.ndim not in (3, 4, 5):
        yield f"applies only to image arrays (3 to 5 axes), but {name} has the shape {array.shape}; remove this key"


def _check_features(arrays: Mapping[str, Array | ArrayHeader], name: str) -> Iterator[str]:
    x = arrays[name]
    if x.dtype.hasobject:
        yield _format_object_dtype_error(name, "float")
    elif x.dtype.kind not in "fiub" or x.ndim == 0 or 0 in x.shape:
        yield f"{name} must be a numeric array of shape (n, ...), got {_describe_array(x)}"


def _check_labels(arrays: Mapping[str, Array | ArrayHeader], name: str) -> Iterator[str]:
    y = arrays[name]
    x = arrays.get(name.replace("y", "x", 1))
    if y.dtype.hasobject:
        yield _format_object_dtype_error(name, "int")
    elif y.dtype.kind not in "fiub" or y.ndim == 0 or 0 in y.shape:
        advice = (
            f"; convert them to integers with numpy.unique({name}, return_inverse=True)[1]"
            if y.dtype.kind in "US"
            else ""
        )
        yield f"{name} should be integer labels or numbers, shape (n, ...), got {_describe_array(y)}{advice}"
    elif x is not None and x.ndim and len(y.shape) and x.shape[0] != y.shape[0]:
        yield f"there are {x.shape[0]} examples but {y.shape[0]} labels in {name}; give one label per example"


def _has_test_client_ids(arrays: Mapping[str, Array | ArrayHeader], column: str) -> bool:
    return f"{column}_test" in arrays and "y_test" in arrays


def _check_client_ids(arrays: Mapping[str, Array | ArrayHeader], name: str, labels: str, source: str) -> Iterator[str]:
    values = arrays[name]
    length = (arrays[labels].shape or (0,))[0]
    if values.dtype.hasobject:
        yield f"{source}: {_format_object_dtype_error(name, 'str')}"
    elif values.dtype.kind not in "fiubUS" or values.shape != (length,):
        wanted = f"should be integers or text of shape ({length},)"
        yield f"{name} in {source} {wanted}, got {_describe_array(values)}"


def _format_object_dtype_error(name: str, kind: str) -> str:
    return f"{name} holds Python objects; save it with .astype({kind})"


def convert_features_to_storage_dtype(source: str, arrays: Mapping[str, Array], name: str, *, tokens: bool) -> Features:
    """Convert a feature array to its stored form: uint8 and token ids are unchanged, and all else becomes float32.

    Arrays of shape (n,) and (n, height, width) get a second axis of size 1.

    Raises
    ------
    ScenarioError : a value is not a finite float32, or float32 cannot tell a column's values apart.
    """
    x = arrays[name]
    if x.dtype != np.uint8 and not (tokens and x.dtype == np.int64):
        with np.errstate(over="ignore"):  # A number that is too large becomes infinite, and is rejected below.
            x = x.astype(np.float32)
        if not np.isfinite(x).all():
            raise ScenarioError(f"data.path: {source}: {describe_nonfinite_value(name, _find_first_nonfinite_row(x))}")
    return x[:, None] if x.ndim in (1, 3) else x


PRECISION_LOSS_MESSAGE = "numbers that differ only beyond the 7 digits that float32 keeps; subtract their minimum"
"""The error message for a column whose values float32 cannot tell apart."""


def find_columns_imprecise_in_float32(x: Array) -> Any:
    """Return a mask of the feature columns that float32 cannot represent precisely enough, such as timestamps.

    In such a column, nearly all values would round to the same number.

    Values that differ only by float64 rounding error count as equal.

    >>> find_columns_imprecise_in_float32(np.array([[1.7e9, 5.0, 0.3], [1.7e9 + 400, 6.0, 0.1 + 0.2]]))
    array([ True, False, False])
    """
    low = x.min(axis=0)
    high = x.max(axis=0)
    with np.errstate(invalid="ignore"):  # infinity minus infinity
        spread = high - low
        size = np.maximum(abs(low), abs(high))
    return (spread < 1e-6 * size) & (spread > 1e-12 * size)


def describe_nonfinite_value(name: str, row: int) -> str:
    """Return the error message for a feature array that contains NaN or infinite values."""
    return f"{name} holds NaN or infinite numbers, first in row {row}; fill them, or leave such rows out"


def _read_client_ids(source: str, arrays: Mapping[str, Array], name: str) -> Array:
    values = arrays[name]
    row = _find_first_noninteger_row(values)
    if row is not None:
        text = f"{name} in {source} should be integers or text, got {values[row]} in row {row}"
        raise ScenarioError(f"data.partition.column: {text}")
    return values.astype(np.int64) if values.dtype.kind == "f" else values


def _find_first_noninteger_row(values: Array) -> int | None:
    """Return the index of the first row in a float array that is fractional or too large (over 2**53), or None."""
    if values.dtype.kind != "f":
        return None
    broken = ~((np.floor(values) == values) & (np.abs(values) <= 2.0**53))
    return int(np.flatnonzero(broken)[0]) if broken.any() else None


def _describe_array(array: Array | ArrayHeader) -> str:
    return f"{array.dtype} of shape {array.shape}"


def _find_first_nonfinite_row(x: Array) -> int:
    return int(np.flatnonzero(~np.isfinite(x).reshape(len(x), -1).all(axis=1))[0])
