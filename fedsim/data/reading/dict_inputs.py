"""Store inputs that are a dict of arrays as one array, and pad sequences of different lengths.

See `fedsim.core.model_input_fields` for the format of a row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX, InputField, InputFields
from fedsim.data.reading.arrays import CLIENT_ID_ARRAY, ColumnNames
from fedsim.plugins.dataset_hash import as_array, is_array, is_huggingface_dataset
from fedsim.plugins.errors import InvalidPluginError

Array = npt.NDArray[Any]
Part = tuple[Mapping[str, Any], Any]
"""One set of examples, such as a training set: a dict of input arrays, and the targets."""
Convert = Callable[[Mapping[str, Any], Any], tuple[Any, Any]]

MAX_EXACT_FLOAT32_INTEGER = 2**24
"""The limit up to which float32 represents every integer exactly."""


def pack_dict_inputs(data: Any, columns: ColumnNames) -> tuple[Any, InputFields | None]:
    """Convert a custom dataset's dict inputs, such as {input_ids, attention_mask}, to arrays with one row per example.

    Sequences are padded to one length across the training set, the test set and all clients.

    Returns
    -------
    The converted data, and a description of which array columns hold which input.
    If no input is a dict, the result is the unchanged `data` and None.

    Raises
    ------
    InvalidPluginError : the arrays are not numeric, or their names or shapes are inconsistent.
    """
    parts: list[Part] = []

    def collect(inputs: Mapping[str, Any], targets: Any) -> Part:
        parts.append((inputs, targets))
        return inputs, targets

    _map_over_input_dicts(data, columns, collect)
    if not parts:
        return data, None
    packed, fields = pack_and_pad_inputs(parts)
    remaining = iter(packed)
    return _map_over_input_dicts(data, columns, lambda inputs, targets: next(remaining)), fields


def pack_and_pad_inputs(parts: Sequence[Part], pad_id: int = 0) -> tuple[list[tuple[Array, Array]], InputFields]:
    """Pad named model inputs, such as `input_ids` and `attention_mask`, and join them into one row per example.

    `parts` holds (dict of inputs, targets) for each split or client. Return the arrays (x, y) for each of them, and
    the `InputFields` that say which columns of x hold which input.

    Sequences are padded on the right: `input_ids` with `pad_id`, targets with -100, and all else with 0.

    >>> (part,), fields = pack_and_pad_inputs([({"input_ids": [[5, 6], [7]]}, [[6, 1], [1]])])
    >>> list(fields.columns), part[0].tolist(), part[1].tolist()
    (['input_ids', 'attention_mask'], [[5, 6, 1, 1], [7, 0, 1, 0]], [[6, 1], [1, -100]])
    """
    names = list(parts[0][0])
    for inputs, _ in parts:
        if set(inputs) != set(names):
            raise InvalidPluginError(
                f"all parts of the data need the same inputs, but one part has {', '.join(names)} and another "
                f"{', '.join(inputs)}"
            )
    rows = {name: [_convert_input_to_arrays(name, inputs[name]) for inputs, _ in parts] for name in names}
    if ATTENTION_MASK not in rows and len(set(_list_sequence_lengths(rows.get("input_ids", ())))) > 1:
        rows[ATTENTION_MASK] = [[np.ones(len(row), np.int64) for row in part] for part in rows["input_ids"]]
    arrays = {
        name: _pad_sequences(name, per_part, pad_id if name == "input_ids" else 0) for name, per_part in rows.items()
    }
    targets = _pad_sequences("y", [_convert_input_to_arrays("y", y, text=True) for _, y in parts], IGNORE_INDEX)
    for name, per_part in arrays.items():
        for array, y in zip(per_part, targets, strict=True):
            if len(array) != len(y):
                raise InvalidPluginError(f"{name} has {len(array)} rows, but y has {len(y)}; give one target per row")
    fields = tuple(
        InputField(name, per_part[0].shape[1:], _choose_model_input_dtype(per_part))
        for name, per_part in arrays.items()
    )
    dtype = np.float32 if any(field.dtype == "float32" for field in fields) else np.int64
    for field in fields:
        exact = dtype == np.int64 or field.dtype != "int64"
        if not exact and max(np.abs(part).max() for part in arrays[field.name]) > MAX_EXACT_FLOAT32_INTEGER:
            raise InvalidPluginError(
                f"{field.name} has integers that are too large for float32, in which all inputs are stored if any is "
                "a float; use smaller values, or only integer inputs"
            )
    x = [
        np.concatenate(
            [per_part[k].reshape(len(y), -1) for per_part in arrays.values()], axis=1, dtype=dtype, casting="unsafe"
        )
        for k, y in enumerate(targets)
    ]
    padded = _has_removable_trailing_padding(arrays.get(ATTENTION_MASK, ()), targets)
    return list(zip(x, targets, strict=True)), InputFields(fields, padded)


def is_dict_of_inputs(value: Any) -> bool:
    """Return whether a value is a dict of named model inputs, such as {input_ids, attention_mask}.

    A dict that describes a whole dataset, such as {x, y} or {train, test}, does not count.
    """
    return isinstance(value, Mapping) and bool(value) and not {"x", "train", "dataset"} & {*value}


def _map_over_input_dicts(data: Any, columns: ColumnNames, convert: Convert) -> Any:
    """Return a copy of a custom dataset in which a function has converted every dict of model inputs.

    The function is called as `convert(inputs, targets)`. It is applied to the training set, the test set and each
    client's data. The copy has the same structure as the original.
    """
    if isinstance(data, list):
        return [_map_over_input_dicts(part, columns, convert) for part in data]
    if isinstance(data, tuple):
        if (
            len(data) in (2, 4)
            and all(map(is_dict_of_inputs, data[::2]))
            and not _is_tokenized_dataset(data[1], columns)
        ):
            return tuple(value for x, y in zip(data[::2], data[1::2], strict=True) for value in convert(x, y))
        return tuple(
            _map_over_input_dicts(part, columns, convert) if _may_contain_input_dicts(part) else part for part in data
        )
    if _is_tokenized_dataset(data, columns):
        return _convert_tokenized_dataset(data, columns, convert)
    if not isinstance(data, Mapping):
        return data
    result = {
        key: _map_over_input_dicts(value, columns, convert)
        if key in ("train", "test") and _may_contain_input_dicts(value)
        else value
        for key, value in data.items()
    }
    for x, y in (("x", "y"), ("x_test", "y_test")):
        if isinstance(data.get(x), Mapping) and data[x] and y in data:
            result[x], result[y] = convert(data[x], data[y])
    return result


def _may_contain_input_dicts(value: Any) -> bool:
    """Return whether a part of a custom dataset's result is a container that may hold dicts of model inputs.

    A list of numbers is not searched, because it is an array and may be very long.
    """
    if isinstance(value, list):
        return bool(value) and _may_contain_input_dicts(value[0])
    return isinstance(value, tuple | Mapping) or is_huggingface_dataset(value)


def _list_column_names(value: Any) -> list[str]:
    if is_huggingface_dataset(value):
        return list(value.column_names)
    return list(value) if isinstance(value, Mapping) else []


def _find_label_column(value: Any, columns: ColumnNames) -> str | None:
    names = [columns.label] if columns.label else ["labels", "label", "y"]
    return next((name for name in names if name in _list_column_names(value)), None)


def _is_tokenized_dataset(value: Any, columns: ColumnNames) -> bool:
    """Return whether a value is a Hugging Face dataset or a mapping with a tokenizer's output and a label column."""
    inputs = columns.features or _list_column_names(value)
    return {"input_ids", ATTENTION_MASK} <= {*inputs} <= {*_list_column_names(value)} and bool(
        _find_label_column(value, columns)
    )


def _convert_tokenized_dataset(table: Any, columns: ColumnNames, convert: Convert) -> dict[str, Any]:
    available = _list_column_names(table)
    names = columns.features or [name for name in ("input_ids", "token_type_ids", ATTENTION_MASK) if name in available]
    client = columns.client or (None if is_huggingface_dataset(table) else CLIENT_ID_ARRAY)
    wanted = [*names, _find_label_column(table, columns), *([client] if client in available else [])]
    read = table.select_columns(wanted).with_format(None)[:] if is_huggingface_dataset(table) else table
    x, y = convert({name: read[name] for name in names}, read[wanted[len(names)]])
    return {"x": x, "y": y} | ({CLIENT_ID_ARRAY: read[client]} if client in available else {})


def _convert_input_to_arrays(name: str, value: Any, *, text: bool = False) -> Array | list[Array]:
    """Convert one model input, such as `input_ids`, to an array, or to a list of arrays if its rows differ in length.

    The values must be numbers. If the flag `text` is true, they may also be strings, such as class names.
    """
    try:
        array = as_array(value) if is_array(value) else None
        if array is None or array.dtype.hasobject:
            rows = [as_array(row) for row in value]
            array = np.stack(rows) if len({row.shape for row in rows}) == 1 else None
    except (ValueError, TypeError) as error:
        raise InvalidPluginError(f"{name} is not an array: {' '.join(str(error).split())}") from error
    checked = rows if array is None else [array]
    if not checked or any(
        not row_array.ndim or row_array.dtype.kind not in ("fiubU" if text else "fiub") for row_array in checked
    ):
        raise InvalidPluginError(f"{name} must be an array of numbers, or a list of sequences of numbers")
    return rows if array is None else array


def _list_sequence_lengths(parts: Iterable[Array | list[Array]]) -> list[int]:
    """Return the lengths of the sequences in a model input such as `input_ids`, to decide how to pad them."""
    # All rows of an array have the same length, so only its first row is measured. In a list, every row is measured.
    return [len(row) for part in parts for row in (part if isinstance(part, list) else part[:1]) if row.ndim]


def _pad_sequences(name: str, parts: Sequence[Array | list[Array]], fill: int) -> list[Array]:
    """Pad the sequences of one model input with `fill`, to the longest length over all data splits and clients."""
    if not all(len(part) for part in parts):
        raise InvalidPluginError(f"{name} has no rows in the training set, the test set or one client's data")
    if len({(part[0].ndim, part[0].shape[1:]) for part in parts}) > 1:
        raise InvalidPluginError(
            f"the shape of {name} differs between parts of the data (training set, test set or clients); "
            "only the sequence length may differ"
        )
    lengths = set(_list_sequence_lengths(parts))
    if len(lengths) <= 1 and not any(isinstance(part, list) for part in parts):
        return [np.asarray(part) for part in parts]
    padded = []
    for part in parts:
        # An empty list has the dtype float64, which must not decide the dtype of the others.
        kind = np.result_type(*{row.dtype for row in part if row.size}, np.int64 if fill else np.bool_)
        if (fill == IGNORE_INDEX and kind.kind != "i") or any(row.shape[1:] != part[0].shape[1:] for row in part):
            raise InvalidPluginError(
                f"the rows of {name} have different shapes and cannot be padded; give all examples the same shape"
            )
        padded.append(np.full((len(part), max(lengths), *part[0].shape[1:]), fill, kind))
        for index, row in enumerate(part):
            padded[-1][index, : len(row)] = row
    return padded


def _choose_model_input_dtype(parts: Sequence[Array]) -> Literal["int64", "float32", "bool"]:
    kinds = {part.dtype.kind for part in parts}
    if "f" in kinds:
        return "float32"
    return "bool" if kinds == {"b"} else "int64"


def _has_removable_trailing_padding(masks: Sequence[Array], targets: Sequence[Array]) -> bool:
    """Return whether some token sequences end in padding that can be cut off without changing the loss.

    Padding is where the attention mask is 0. It can be cut off only if all its targets are -100, which the loss
    ignores.
    """
    if not masks or masks[0].ndim != 2:
        return False
    for mask, y in zip(masks, targets, strict=True):
        after_end = np.cumsum(mask[:, ::-1] != 0, axis=1)[:, ::-1] == 0
        if y.shape[:2] == mask.shape and (y[after_end] != IGNORE_INDEX).any():
            return False
    return not all(mask[:, -1].all() for mask in masks)
