"""Custom datasets: a function, class or object that provides examples in a form that `reading.conversion` accepts.

The user's code receives its own options by name, and any of fedsim's arguments (`GIVEN`) that it declares.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, Any

import numpy as np
from annotated_types import Ge, Gt, Lt, MinLen

from fedsim.core import ClientData, ScenarioError
from fedsim.core.config.accepted import is_accepted
from fedsim.core.config.plain import LATER
from fedsim.data.config import DatasetConfig
from fedsim.data.lazy import ExampleReader, with_reader
from fedsim.data.lazy_datasets import index_datasets
from fedsim.data.partitioned import Partitioned, hold_out_per_client, split_own_test
from fedsim.data.partitions import IID, AnyPartition
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.natural import Natural
from fedsim.data.quadratic import QuadraticData
from fedsim.data.reading.arrays import Layout, channels_first, partition_arrays
from fedsim.data.reading.conversion import ARRAYS, GivenArrays, convert_dataset
from fedsim.data.reading.dict_inputs import is_dict_of_inputs, pack_dict_inputs
from fedsim.data.reading.frames import CLIENT, ColumnNames
from fedsim.data.reading.normalise import Normalise, normalize_data
from fedsim.data.reading.targets import drop_masked_labels
from fedsim.data.seeded_rows import SeededRows
from fedsim.plugins.content_hash import is_array, is_dataset, is_frame
from fedsim.plugins.errors import InvalidPluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    PluginConfig,
    build_mismatch_error,
    build_plugin_config,
    read_plugin_options,
    takes_any_keyword,
)
from fedsim.plugins.reference import PluginRef

GIVEN = ("seed", "folder", "clients", "test_fraction")
"""The arguments that fedsim can pass to a custom dataset."""
OWN = ("num_examples", "input_shape", "num_classes", "test", "rows", "label_counts")
"""The attributes that custom `ClientData` must have."""
COLUMNS = ("label", "features", "client")
"""The keys that name columns of a table."""
OVERRIDABLE = (*COLUMNS, "layout", "lazy")
"""If the user's code has a parameter of one of these names, it receives the key and fedsim ignores it."""


@dataclass(frozen=True, kw_only=True)
class CustomData(DatasetConfig, ABC):
    """A custom dataset. Its examples are partitioned among the clients like those of a file."""

    dataset: str
    """The plugin reference, such as `./data.py:load`."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. It is optional if the data have client IDs or are `ClientData`."""
    partition: AnyPartition = IID
    """How the examples are divided among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The share held out if there is no test set: stratified by label, or by client for the natural partition."""
    divide_by: Annotated[float, Gt(0)] | None = None
    """Features are divided by this number, such as 255 for images."""
    normalise: Normalise = field(default=None, metadata=LATER)
    """{mean: [...], std: [...]} per channel; `channel` to measure them on the training set; null for no change."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = field(default=None, metadata=LATER)
    """The share of its examples that each client holds out for `evaluate.clients`; null holds out none."""
    layout: Layout | None = field(default=None, metadata=LATER)
    """The position of the channel axis in images. With channels_last, fedsim moves it to the front."""
    label: Annotated[str, MinLen(1)] | None = field(default=None, metadata=LATER)
    """The target column of a DataFrame or Hugging Face dataset. The default is `label`, `labels` or `y`."""
    features: Annotated[tuple[str, ...], MinLen(1)] | None = field(default=None, metadata=LATER)
    """The feature columns of a DataFrame or Hugging Face dataset. The default is all other numeric columns."""
    client: Annotated[str, MinLen(1)] | None = field(default=None, metadata=LATER)
    """The column of client IDs. Each distinct value is one client, in sorted order."""
    lazy: bool = field(default=False, metadata=LATER)
    """Read a map-style Dataset or a Hugging Face dataset batch by batch, instead of loading it into memory."""

    @abstractmethod
    def call_user_code(self, seed: int, folder: str) -> Any:
        """Call the user's code and return its result."""

    def load(self, seed: int, folder: str = ".") -> ClientData:
        """Get the examples from the user's code and partition them."""
        assert isinstance(self, PluginConfig), "the extension point creates all subclasses"
        with running_user_code(
            str(self.plugin_ref.text), seed
        ):  # A Dataset also runs user code while its items are read.
            data = to_client_data(self, self.plugin_ref, self.call_user_code(seed, folder), seed)
            idle = np.flatnonzero(np.asarray(data.num_examples) == 0)
        if len(idle) and not is_accepted():
            text = f"client {idle[0]} has no examples to train on; leave it out"
            raise ScenarioError(f"data.dataset: {_describe_source(self.plugin_ref)}: {text}")
        return data


def to_client_data(config: CustomData, plugin_ref: PluginRef, found: Any, seed: int) -> ClientData:
    """Convert the result of the user's code to client data.

    Raises
    ------
    ScenarioError : the result holds no examples, its arrays are inconsistent, or the section's keys do not fit it.
    """
    source = _describe_source(plugin_ref)
    if hasattr(found, "rows") and hasattr(found, "num_clients"):
        lacking = [name for name in OWN if not hasattr(found, name)]
        if lacking:
            text = f"returns client data that lack {' and '.join(lacking)}; see fedsim.core.ClientData"
            raise ScenarioError(f"data.dataset: {source}: {text}")
        return _make_rows_reproducible(_check_custom_client_data(config, plugin_ref, found), plugin_ref, seed)
    columns = ColumnNames(**{name: _get_setting(config, name) for name in COLUMNS})
    owner = config.partition.column if isinstance(config.partition, Natural) else None
    try:
        if _get_setting(config, "lazy"):
            rows, reader = index_datasets(found, columns, owner, f"data.dataset: {source}")
            return _partition_lazy_data(config, source, rows, replace(reader, code=plugin_ref.collect_sources()), seed)
        found, input_fields = pack_dict_inputs(found, columns)
        if input_fields is not None:
            return replace(_partition_dict_inputs(config, source, found, owner, seed), input_fields=input_fields)
        examples = convert_dataset(found, columns, owner or CLIENT)
        examples = replace(examples, arrays=channels_first(examples.arrays, _get_setting(config, "layout")))
        return normalize_data(_partition_examples(config, source, examples, seed), config.normalise)
    except InvalidPluginError as error:
        place = "" if plugin_ref.location == str(plugin_ref.text) else f"{plugin_ref.location}: "
        raise ScenarioError(f"data.dataset: {plugin_ref.text}: {place}{error}") from error
    except ScenarioError as error:
        if str(error).startswith("data.path: "):  # `partition_arrays` assumes that the arrays come from a file.
            raise ScenarioError(f"data.dataset: {str(error).removeprefix('data.path: ')}") from error
        raise


def _partition_dict_inputs(config: CustomData, source: str, packed: Any, owner: str | None, seed: int) -> Partitioned:
    for key in ("divide_by", "normalise", "layout"):
        if _get_setting(config, key) is not None:
            raise ScenarioError(f"data.{key}: cannot be applied to inputs that are a dict; prepare them in {source}")
    return _partition_examples(config, source, convert_dataset(packed, ColumnNames(), owner or CLIENT), seed)


def _partition_lazy_data(
    config: CustomData, source: str, rows: GivenArrays, reader: ExampleReader, seed: int
) -> ClientData:
    """Partition row numbers, which must not be scaled, and attach the reader of the features."""
    partitioned = _partition_examples(replace(config, divide_by=None, normalise=None), source, rows, seed)
    last = _get_setting(config, "layout") == "channels_last"
    return with_reader(
        partitioned, reader, seed, divisor=config.divide_by, normalise=config.normalise, channels_last=last
    )


def _make_rows_reproducible(data: ClientData, plugin_ref: PluginRef, seed: int) -> ClientData:
    """Return client data whose random draws in `rows()` are reproducible. The built-in classes already are."""
    if isinstance(data, Partitioned | QuadraticData):
        return data
    seeded = SeededRows(data, seed)
    if not is_accepted():
        seeded.check_repeatable(_describe_source(plugin_ref))
    return seeded


def _pop_client_test_mask(config: CustomData, source: str, arrays: dict[str, Any]) -> Any | None:
    """Remove and return the mask `test` of the clients' own test rows, or None if there is none.

    If `arrays` has no global test set, the marked rows are added as that set.
    """
    marks = arrays.pop("test", None)
    if marks is None:
        return None
    x, y = arrays.get("x"), arrays.get("y")
    rows = (0 if y is None or not y.ndim else len(y),)
    if marks.dtype != bool or marks.shape != rows:
        text = f"`test` must be a boolean mask of the clients' own test rows, with shape {rows}"
        raise ScenarioError(f"data.dataset: {source}: {text}; got {marks.dtype} of shape {marks.shape}")
    if marks.all() or not marks.any():
        raise ScenarioError(f"data.dataset: {source}: test marks {'all' if marks.any() else 'none'} of the rows")
    if config.test_per_client is not None:
        raise ScenarioError(f"data.test_per_client: {source} already marks the clients' test rows; leave it out")
    if x is not None and len(x) == len(marks) and "x_test" not in arrays and "y_test" not in arrays:
        arrays |= {"x_test": x[marks], "y_test": arrays["y"][marks]}
    return marks


def _check_custom_client_data(config: CustomData, plugin_ref: PluginRef, found: ClientData) -> ClientData:
    if config.clients not in (None, found.num_clients):
        text = f"returns data for {found.num_clients} clients, but `clients` is {config.clients}; remove `clients`"
        raise ScenarioError(f"data.clients: {plugin_ref.text}: {plugin_ref.location}: {text}")
    for one in fields(CustomData):
        used = one.name in ("dataset", "normalise", *GIVEN, *_get_option_names(config))
        if not used and not is_accepted() and getattr(config, one.name) != one.default:
            text = f"applies only if fedsim partitions the data, but {plugin_ref.text} returns ClientData; leave it out"
            raise ScenarioError(f"data.{one.name}: {text}")
    if config.normalise is None:
        return found
    if not isinstance(found, Partitioned):
        text = f"applies only to arrays, but {plugin_ref.text} returns ClientData; leave it out"
        raise ScenarioError(f"data.normalise: {text}")
    return normalize_data(found, config.normalise)


def _get_option_names(config: CustomData) -> set[str]:
    """Return the keys that are passed to the user's code."""
    return {option.name for option in getattr(config, "passed", ())}


def _describe_source(plugin_ref: PluginRef) -> str:
    """Return the name of the dataset in messages: its reference and the line that defines it."""
    text = str(plugin_ref.text)
    return text if plugin_ref.location == text else f"{text} ({plugin_ref.location})"


def _get_setting(config: CustomData, key: str) -> Any:
    """Return the value of one of the `OVERRIDABLE` keys, or None if it belongs to the user's code."""
    return None if key in _get_option_names(config) else getattr(config, key)


def _partition_examples(config: CustomData, source: str, one: GivenArrays, seed: int) -> Partitioned:
    """Hold out the test set and divide the other examples among the clients."""
    arrays, partition = dict(one.arrays) if one.numbers else drop_masked_labels(one.arrays), config.partition
    if one.natural or (CLIENT in arrays and isinstance(partition, Iid)):
        if not isinstance(partition, Iid | Natural):
            text = "remove this key, or return the examples without client IDs"
            raise ScenarioError(f"data.partition: {source} has client IDs; {text}")
        partition = partition if isinstance(partition, Natural) else Natural(column=CLIENT)
    if config.clients is None and not isinstance(partition, Natural):
        text = "is required, because the examples have no client IDs; in Python, write"
        raise ScenarioError(f"data.clients: {text} data={{'dataset': ..., 'clients': 20}}")
    if "test" in arrays and not isinstance(partition, Natural) and not is_accepted():
        text = "`test` marks the clients' own test rows, but there is no `client` array with client IDs"
        raise ScenarioError(f"data.dataset: {source}: {text}; a global test set is x_test and y_test")
    marks = _pop_client_test_mask(config, source, arrays)
    pooled = partition_arrays(
        arrays,
        source,
        clients=config.clients,
        partition=partition,
        test_fraction=config.test_fraction,
        # Measured statistics give the same result for any divisor, so bytes need none.
        divisor=1.0 if config.divide_by is None and config.normalise == "channel" else config.divide_by,
        seed=seed,
        numbers=one.numbers,
        tokens=config.normalise is None,
        texts=one.texts,
    )
    if marks is not None:
        return split_own_test(pooled, ~marks[pooled.order])  # The mask is indexed by row of the pool.
    return hold_out_per_client(pooled, config.test_per_client, seed)


@dataclass(frozen=True, kw_only=True)
class _KeywordData(CustomData):
    """Custom data whose function has `**kwargs`. A saved `lazy: false` would reach that function on resume."""

    lazy: bool = field(default=False, metadata={"internal": True})


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class of `data: {dataset: ...}` for a user's function, class or examples."""
    target = plugin_ref.target
    whole = is_dataset(target) or isinstance(target, Mapping | list | tuple) or not callable(target)
    if not whole:
        options, named = read_plugin_options(extension_point, plugin_ref, without=GIVEN)
        # `**kwargs` receives `lazy` too, as it did before the section had this key.
        options = tuple(replace(one, loose=False) if one.name == "lazy" else one for one in options)
        # A Dataset is read item by item, so fedsim does not call its `load` method.
        loads = isinstance(target, type) and not (hasattr(target, "__getitem__") and hasattr(target, "__len__"))
        method = inspect.getattr_static(target, "load", None) if loads else None
        if inspect.isfunction(method) and _find_load_arguments(method, dict.fromkeys(GIVEN), None) is None:
            text = f"defines load{inspect.signature(method)}, but its only allowed parameters are {', '.join(GIVEN)}"
            raise build_mismatch_error(extension_point, plugin_ref, text)
    elif is_dataset(target) or isinstance(target, Mapping | list | tuple) or hasattr(target, "rows"):
        options, named = (), frozenset()
    else:
        raise build_mismatch_error(extension_point, plugin_ref)

    def call_user_code(self: Any, seed: int, folder: str) -> Any:
        given = {"seed": seed, "folder": folder, "clients": self.clients, "test_fraction": self.test_fraction}
        if whole:
            return target
        made_of = target(**{name: given[name] for name in named}, **self.options())
        if is_dataset(made_of):
            return made_of
        load = getattr(made_of, "load", None)
        if callable(load):
            values, by_name = _find_load_arguments(load, given) or ((), {})
            return load(*values, **by_name)
        if isinstance(target, type) and callable(made_of):
            return made_of()
        if isinstance(target, type) and hasattr(made_of, "x") and not hasattr(made_of, "rows"):
            given = {name: getattr(made_of, name, None) for name in ARRAYS}
            return {k: v for k, v in given.items() if v is not None and (k != "test" or np.ndim(v))}
        return made_of

    return build_plugin_config(
        extension_point,
        plugin_ref,
        "dataset",
        _KeywordData if not whole and takes_any_keyword(target) and "lazy" not in plugin_ref.given else CustomData,
        options=options,
        methods={"call_user_code": call_user_code},
        yields=OVERRIDABLE,
    )


def _find_load_arguments(
    load: Any, given: Mapping[str, Any], *own: None
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Return the positional and keyword arguments for a `load` method, or None if its signature does not fit.

    The method gets the values that it names. If its parameters have other names, it gets the seed and the folder.
    """
    signature = inspect.signature(load)
    by_name = {name: value for name, value in given.items() if name in signature.parameters}
    for values, named in (((), by_name), ((given["seed"], given["folder"]), {})):
        with suppress(TypeError):
            signature.bind(*own, *values, **named)
            return values, named
    return None


def holds_examples(value: Any) -> bool:
    """Return whether a Python value holds examples: arrays, tables or datasets, pooled or per client."""
    if isinstance(value, list):
        return (
            bool(value)
            and all(isinstance(part, Mapping | tuple) or is_dataset(part) for part in value)
            and (all(map(holds_examples, value)))
        )
    if isinstance(value, tuple):
        if len(value) in (2, 4) and all(map(is_dict_of_inputs, value[::2])):
            return True
        return len(value) in (2, 4) and (
            all(is_array(part) or is_frame(part) for part in value)
            or (len(value) == 2 and all(map(holds_examples, value)))
        )
    if isinstance(value, Mapping):
        holds_arrays = {"x", "y"} <= {*value} or "input_ids" in value
        return "dataset" not in value and (holds_arrays or ("train" in value and holds_examples(value["train"])))
    return is_dataset(value)


def get_partitioning_keys(value: Any) -> tuple[str, ...]:
    """Return the partitioning keys that stay in effect when examples without client IDs replace the section."""
    return (
        ()
        if _has_clients(value) or not holds_examples(value)
        else ("clients", "partition", "test_fraction", "test_per_client")
    )


def _has_clients(value: Any) -> bool:
    """Return whether examples come with client IDs. In (train, test), only the training set counts."""
    if isinstance(value, Mapping):
        return CLIENT in value or _has_clients(value.get("train"))
    return isinstance(value, list) or (isinstance(value, tuple) and any(map(_has_clients, value[:1])))


EXTENSION_POINT = ExtensionPoint(
    "fedsim.datasets",
    "a dataset: examples, or a function, class or dataclass that gives them",
    build_config_class,
    holds_examples,
    get_partitioning_keys,
)
"""The extension point of `data: {dataset: ...}`."""
