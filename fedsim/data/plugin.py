"""Custom datasets: a user's function, class or object that provides the examples.

`fedsim.data.reading.dataset_to_arrays` lists the accepted forms of examples. The user's code receives its own
options by name, and any of the arguments `seed`, `folder`, `clients` and `test_fraction` that it declares.
"""

from __future__ import annotations

import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, fields, make_dataclass, replace
from typing import Annotated, Any, get_type_hints

import numpy as np
from annotated_types import Ge, Gt, Lt, MinLen

from fedsim.core import ClientData, ScenarioError
from fedsim.core.errors import naming_likely_cause, raise_first_problem
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.example_reader import ExampleReader
from fedsim.data.frames import FRAME_KEYS, find_frames, load_frames, open_frames
from fedsim.data.lazy import attach_lazy_example_reader
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets, split_client_test_sets
from fedsim.data.partitions import IID, AnyPartition
from fedsim.data.partitions.domains import find_domains
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.natural import Natural
from fedsim.data.quadratic import QuadraticData
from fedsim.data.reading.arrays import (
    CLIENT_ID_ARRAY,
    SERIES_LAYOUTS,
    ArrayLayout,
    ColumnNames,
    convert_to_channels_first,
    partition_arrays,
)
from fedsim.data.reading.dataset_to_arrays import (
    ARRAY_NAMES,
    DatasetArrays,
    convert_custom_dataset_to_arrays,
    has_named_columns,
)
from fedsim.data.reading.dict_inputs import is_dict_of_inputs, pack_dict_inputs
from fedsim.data.reading.likely_codes import find_codes_in_arrays
from fedsim.data.reading.normalization import Normalization, find_blurred_channels, normalize_data
from fedsim.data.reading.table_options import FrameTable, TableOptions
from fedsim.data.reading.targets import drop_masked_labels
from fedsim.data.seeded_client_data import SeededClientData
from fedsim.data.time_split import SplitBy, find_split_problems
from fedsim.data.traits import DataConfig, read_data_traits
from fedsim.plugins.dataset_hash import is_array, is_dataframe, is_dataset
from fedsim.plugins.errors import InvalidPluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    PluginConfig,
    accepts_var_kwargs,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef

log = logging.getLogger(__name__)

DATASET_ARGUMENTS = ("seed", "folder", "clients", "test_fraction")
"""The arguments that fedsim can pass to a custom dataset."""
CLIENT_DATA_ATTRIBUTES = ("num_examples", "input_shape", "num_classes", "test", "rows", "label_counts")
"""The attributes that a custom implementation of `ClientData` must have."""
COLUMN_KEYS = ("label", "features", "client")
"""The keys under `data` that name columns of a table."""
_KEYS_FOR_KWARGS = ("lazy", "test_split_seed", "split_by", "gap")
OVERRIDABLE_KEYS = (*COLUMN_KEYS, "layout", *_KEYS_FOR_KWARGS)
"""The keys under `data` that fedsim passes on to a custom dataset, and ignores itself, if the dataset has a parameter
of the same name."""


@dataclass(frozen=True, kw_only=True)
class CustomData(DatasetConfig, ABC):
    """The config of a custom dataset, whose examples come from user code and are partitioned by fedsim.

    A pandas frame also takes all keys of `dataset: table` that do not describe a file, unless its function has
    `**kwargs`. For arrays, `missing_values: []` says that a number such as -9999 is a reading.
    """

    dataset: str
    """The reference to the user's dataset function or class, such as `./data.py:load`."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. It is optional if the data have client IDs or are `ClientData`."""
    partition: AnyPartition = IID
    """How the examples are divided among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction of the examples that is held out if the data have no test set. The split is stratified by label, or
    by client for the natural partition."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    divide_by: Annotated[float, Gt(0)] | None = None
    """Features are divided by this number, such as 255 for images."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    layout: ArrayLayout | None = None
    """The order of the axes. Images are `channels_first`, or `channels_last`, which moves the channels to the front.
    `series` is (examples, time, sensors), and `series_channels_first` is (examples, sensors, time). A series reaches
    the model as it is, and `normalise` scales each sensor."""
    label: Annotated[str, MinLen(1)] | None = None
    """The target column of a DataFrame or Hugging Face dataset. The default is `label`, `labels` or `y`."""
    features: Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The feature columns of a DataFrame or Hugging Face dataset. The default is all other numeric columns, except
    for row IDs and the other columns of a one-hot label."""
    client: Annotated[str, MinLen(1)] | None = None
    """The column of client IDs. Each distinct value is one client, in sorted order."""
    lazy: bool = False
    """Read a map-style Dataset or a Hugging Face dataset batch by batch, instead of loading it into memory."""
    split_by: SplitBy = None
    """`time` takes the test set, `validation` and `test_per_client` from the end of each client's examples, which must
    be stored in order. It is the default for overlapping windows. A frame is split as a table is."""
    gap: Annotated[int, Ge(0)] | None = None
    """With `split_by: time`, the number of examples that are left out before each held-out part. By default, it is the
    length of their overlap, or 0."""

    @abstractmethod
    def call_user_code(self, seed: int, folder: str) -> Any:
        """Call the user's dataset function or class, and return the examples as it gives them."""

    def load(self, seed: int, folder: str = ".") -> ClientData:
        """Get the examples from the user's code and partition them. Raise ScenarioError if they are ambiguous."""
        data, ambiguities = read_custom_data(self, seed, folder)
        if isinstance(data, FrameTable):
            data = load_frames(data, seed, folder, None, None)
            ambiguities += data.ambiguities
        raise_first_problem("data", ambiguities)
        return data


_WIDER_KEYS = ("label", "features", "normalise")
_TABLE_KEYS = tuple(key for key in FRAME_KEYS if key not in {option.name for option in fields(CustomData)})
_TABLE_TYPES = get_type_hints(TableOptions, include_extras=True)
_CustomDataWithTableKeys = make_dataclass(
    "_CustomDataWithTableKeys",
    [(key, _TABLE_TYPES[key], field(default=getattr(TableOptions, key))) for key in (*_WIDER_KEYS, *_TABLE_KEYS)],
    bases=(CustomData,),
    frozen=True,
    kw_only=True,
)
_CustomDataWithTableKeys.__module__ = __name__


def read_custom_data(
    config: CustomData, seed: int, folder: str
) -> tuple[ClientData | FrameTable, list[tuple[str, str]]]:
    """Call the user's code. Return its frames as a table that has yet to be split, or else its partitioned examples.

    Also return (key, message) for each problem for which a new run is refused.
    """
    assert isinstance(config, PluginConfig), "the extension point creates all subclasses"
    plugin_ref = config.plugin_ref
    # A Dataset also runs user code while its items are read.
    with running_user_code(str(plugin_ref.text), seed):
        returned = config.call_user_code(seed, folder)
        with _naming_plugin(plugin_ref):
            frames = None if get_builtin_data_option(config, "lazy") else find_frames(returned)
            if frames is not None:
                return open_frames(*frames, _list_frame_keys(config)), []
        _reject_table_keys(config, plugin_ref)
        data = to_client_data(config, plugin_ref, returned, seed)
        return data, list(_find_ambiguities(config, plugin_ref, returned, data))


def _find_ambiguities(
    config: CustomData, plugin_ref: PluginRef, returned: Any, data: ClientData
) -> Iterator[tuple[str, str]]:
    source = _describe_dataset_plugin(plugin_ref)
    for option in fields(CustomData) if _is_client_data(returned) else ():
        used = option.name in ("dataset", "normalise", *DATASET_ARGUMENTS, *_get_plugin_option_names(config))
        # A stored scenario has these values, which ask for nothing.
        used |= (option.name, getattr(config, option.name)) in (("split_by", "random"), ("gap", 0))
        if not used and getattr(config, option.name) != option.default:
            text = f"applies only if fedsim partitions the data, but {plugin_ref.text} returns ClientData; leave it out"
            yield option.name, text
    for key, text in data.ambiguities if isinstance(data, Partitioned) else ():
        yield "dataset" if key == "path" else key, text
    if isinstance(data, SeededClientData) and (reason := data.explain_unrepeatable()):
        yield "dataset", f"{source}: {reason}"
    if len(empty := np.flatnonzero(np.asarray(data.num_examples) == 0)):
        yield "dataset", f"{source}: client {empty[0]} has no examples to train on; leave it out"


def _is_client_data(returned: Any) -> bool:
    return hasattr(returned, "rows") and hasattr(returned, "num_clients")


def _list_frame_keys(config: CustomData) -> dict[str, Any]:
    if get_builtin_data_option(config, "layout") is not None:
        raise ScenarioError("data.layout: applies only to arrays of images or series, not to a frame; remove this key")
    keys = {key: get_builtin_data_option(config, key) for key in FRAME_KEYS}
    keys["test_split_seed"] = get_builtin_data_option(config, get_split_seed_key(config))
    # A function that gets this key and returns no test set leaves the split to fedsim.
    keys["split_by"] = config.split_by if config.split_by in ("random", "time") else None
    return {key: value for key, value in keys.items() if value is not None}


def _reject_table_keys(config: CustomData, plugin_ref: PluginRef) -> None:
    values = {key: get_builtin_data_option(config, key) for key in (*_WIDER_KEYS, *_TABLE_KEYS)}
    keys = [key for key in _TABLE_KEYS if values[key] not in (None, (), getattr(TableOptions, key))]
    is_wider = isinstance(values["label"], tuple), values["features"] == "all", values["normalise"] == "client"
    keys += [key for key, is_set in zip(_WIDER_KEYS, is_wider, strict=True) if is_set]
    if keys:
        problem = f"this value applies only to a table or a pandas frame, which {plugin_ref.text} is not"
        raise ScenarioError(f"data.{keys[0]}: {problem}; remove the key, or give the data as a frame")


@contextmanager
def _naming_plugin(plugin_ref: PluginRef) -> Iterator[None]:
    try:
        yield
    except InvalidPluginError as error:
        location = "" if plugin_ref.location == str(plugin_ref.text) else f"{plugin_ref.location}: "
        raise ScenarioError(f"data.dataset: {plugin_ref.text}: {location}{error}") from error
    except ScenarioError as error:
        if str(error).startswith("data.path: "):  # `partition_arrays` assumes that the arrays come from a file.
            raise ScenarioError(f"data.dataset: {str(error).removeprefix('data.path: ')}") from error
        raise


def to_client_data(config: CustomData, plugin_ref: PluginRef, returned: Any, seed: int) -> ClientData:
    """Convert the examples that a custom dataset returned to `ClientData`, partitioning them if necessary.

    Raises
    ------
    ScenarioError : the result holds no examples, its arrays are inconsistent, or the section's keys do not fit it.
    """
    source = _describe_dataset_plugin(plugin_ref)
    if _is_client_data(returned):
        lacking = [name for name in CLIENT_DATA_ATTRIBUTES if not hasattr(returned, name)]
        if lacking:
            text = f"returns client data that lack {' and '.join(lacking)}; see fedsim.core.ClientData"
            raise ScenarioError(f"data.dataset: {source}: {text}")
        data = _check_custom_client_data(config, plugin_ref, returned)
        # The user's own class may augment its examples at random.
        return data if isinstance(data, Partitioned | QuadraticData) else SeededClientData(data, seed)
    columns = ColumnNames(**{name: get_builtin_data_option(config, name) for name in COLUMN_KEYS})
    client_column = config.partition.id_column
    if find_domains(config.partition) and columns.client is None and has_named_columns(returned):
        columns = replace(columns, client=client_column)
    from fedsim.data.lazy_datasets import prepare_datasets_for_lazy_loading

    with _naming_plugin(plugin_ref):
        if get_builtin_data_option(config, "lazy"):
            rows, reader = prepare_datasets_for_lazy_loading(
                returned, columns, client_column, f"data.dataset: {source}"
            )
            return _partition_lazy_data(
                config, source, rows, replace(reader, code=plugin_ref.collect_source_code()), seed
            )
        returned, input_fields = pack_dict_inputs(returned, columns)
        if input_fields is not None:
            return replace(
                _partition_dict_inputs(config, source, returned, client_column, seed), input_fields=input_fields
            )
        examples = convert_custom_dataset_to_arrays(returned, columns, client_column or CLIENT_ID_ARRAY)
        if examples.feature_names and config.features is None and "features" not in _get_plugin_option_names(config):
            examples = _leave_out_revealing_columns(examples, columns.label)
        layout = get_builtin_data_option(config, "layout")
        examples = replace(examples, arrays=convert_to_channels_first(examples.arrays, layout))
        partitioned = _partition_examples(config, source, examples, seed, is_series=layout in SERIES_LAYOUTS)
        if getattr(config, "missing_values", None) is None:
            partitioned = partitioned.add_ambiguities(find_codes_in_arrays(examples.arrays))
        if config.normalise is not None:
            blurred = find_blurred_channels(examples.arrays["x"], layout, examples.feature_names)
            partitioned = partitioned.add_ambiguities(blurred)
        return normalize_data(partitioned, config.normalise, layout)


def _leave_out_revealing_columns(examples: DatasetArrays, label: str | None) -> DatasetArrays:
    """Treat a Hugging Face dataset's row IDs and the other columns of its label as those of a table."""
    from fedsim.data.reading.revealed_labels import describe_left_out, find_revealing_columns

    x = examples.arrays["x"]
    if x.shape[1:] != (len(examples.feature_names),) or x.dtype.kind != "f":
        return examples
    reasons = find_revealing_columns(dict(zip(examples.feature_names, x.T, strict=True)), examples.arrays["y"], label)
    if not reasons:
        return examples
    kept = [index for index, name in enumerate(examples.feature_names) if name not in reasons]
    if not kept:
        raise ScenarioError(f"data.features: no feature remains: {describe_left_out(reasons)}")
    log.warning("data.features: note: %s", describe_left_out(reasons))
    inputs = {name: examples.arrays[name].take(kept, axis=1) for name in ("x", "x_test") if name in examples.arrays}
    names = tuple(examples.feature_names[index] for index in kept)
    return replace(examples, arrays={**examples.arrays, **inputs}, feature_names=names)


def _partition_dict_inputs(
    config: CustomData, source: str, packed: Any, client_column: str | None, seed: int
) -> Partitioned:
    for key in ("divide_by", "normalise", "layout"):
        if get_builtin_data_option(config, key) is not None:
            raise ScenarioError(
                f"data.{key}: cannot be applied to inputs that are a dict; remove this key, and preprocess the inputs "
                f"in {source}"
            )
    return _partition_examples(
        config, source, convert_custom_dataset_to_arrays(packed, ColumnNames(), client_column or CLIENT_ID_ARRAY), seed
    )


def _partition_lazy_data(
    config: CustomData, source: str, rows: DatasetArrays, reader: ExampleReader, seed: int
) -> ClientData:
    """Partition a custom dataset among the clients without loading its features, which are read on demand."""
    partitioned = _partition_examples(replace(config, divide_by=None, normalise=None), source, rows, seed)
    layout = get_builtin_data_option(config, "layout")
    return attach_lazy_example_reader(
        partitioned,
        reader,
        seed,
        divisor=config.divide_by,
        normalise=config.normalise,
        channels_last=layout == "channels_last",
        series=layout if layout in SERIES_LAYOUTS else None,
    )


def _pop_client_test_mask(config: CustomData, source: str, arrays: dict[str, Any]) -> Any | None:
    """Remove and return the mask that marks which examples of a custom dataset form the clients' local test sets.

    The mask is `arrays["test"]`. Return None if there is no mask. If the dataset has no global test set, a copy of the
    marked examples is added to `arrays` as the global test set.
    """
    test_mask = arrays.pop("test", None)
    if test_mask is None:
        return None
    x = arrays.get("x")
    y = arrays.get("y")
    rows = (0 if y is None or not y.ndim else len(y),)
    if test_mask.dtype != bool or test_mask.shape != rows:
        text = f"`test` must be a boolean mask of the clients' local test rows, with shape {rows}"
        raise ScenarioError(f"data.dataset: {source}: {text}; got {test_mask.dtype} of shape {test_mask.shape}")
    if test_mask.all() or not test_mask.any():
        text = f"the mask `test` marks {'all' if test_mask.any() else 'none'} of the rows; mark only some as test rows"
        raise ScenarioError(f"data.dataset: {source}: {text}")
    if config.test_per_client is not None:
        raise ScenarioError(f"data.test_per_client: {source} already marks the clients' test rows; remove this key")
    if x is not None and len(x) == len(test_mask) and "x_test" not in arrays and "y_test" not in arrays:
        arrays |= {"x_test": x[test_mask], "y_test": arrays["y"][test_mask]}
    return test_mask


def _check_custom_client_data(config: CustomData, plugin_ref: PluginRef, returned: ClientData) -> ClientData:
    if config.clients not in (None, returned.num_clients):
        text = f"returns data for {returned.num_clients} clients, but `clients` is {config.clients}; remove `clients`"
        raise ScenarioError(f"data.clients: {plugin_ref.text}: {plugin_ref.location}: {text}")
    if config.normalise is None:
        return returned
    if not isinstance(returned, Partitioned):
        text = f"applies only to arrays, but {plugin_ref.text} returns ClientData; leave it out"
        raise ScenarioError(f"data.normalise: {text}")
    return normalize_data(returned, config.normalise)


def _get_plugin_option_names(config: DataConfig) -> set[str]:
    """Return the keys under `data` that are passed to the user's dataset code as arguments."""
    return {option.name for option in read_data_traits(config).passed}


def _describe_dataset_plugin(plugin_ref: PluginRef) -> str:
    """Return a custom dataset's name for error messages: its reference, and the file and line that define it."""
    text = str(plugin_ref.text)
    return text if plugin_ref.location == text else f"{text} ({plugin_ref.location})"


def get_builtin_data_option(config: DataConfig, key: str) -> Any:
    """Return the value of one of fedsim's own options under `data` for a custom dataset.

    Return None if the user's dataset code has a parameter of that name, and so handles the option itself.
    """
    return None if key in _get_plugin_option_names(config) else getattr(config, key, None)


def _partition_examples(
    config: CustomData, source: str, examples: DatasetArrays, seed: int, *, is_series: bool = False
) -> Partitioned:
    """Hold out the test set and divide the other examples among the clients."""
    arrays = drop_masked_labels(examples.arrays)
    partition = config.partition
    by_domain = find_domains(partition)
    if by_domain is not None:
        # A column of domains is read as one of client IDs.
        for suffix in ("", "_test"):
            if by_domain.column + suffix not in arrays and CLIENT_ID_ARRAY + suffix in arrays:
                arrays[by_domain.column + suffix] = arrays[CLIENT_ID_ARRAY + suffix]
    elif examples.has_client_ids or (CLIENT_ID_ARRAY in arrays and isinstance(partition, Iid)):
        if not isinstance(partition, Iid | Natural):
            text = "remove this key, or return the examples without client IDs"
            raise ScenarioError(f"data.partition: {source} has client IDs; {text}")
        partition = partition if isinstance(partition, Natural) else Natural(column=CLIENT_ID_ARRAY)
    if config.clients is None and not isinstance(partition, Natural):
        text = "is required, because the examples have no client IDs; in Python, write"
        raise ScenarioError(f"data.clients: {text} data={{'dataset': ..., 'clients': 20}}")
    ambiguities = [(key, f"{source}: {text}" if key == "path" else text) for key, text in examples.ambiguities]
    if "test" in arrays and not isinstance(partition, Natural):
        text = "`test` marks the clients' local test rows, but there is no `client` array with client IDs"
        ambiguities.append(("path", f"{source}: {text}; for a global test set, give x_test and y_test"))
    split_by = get_builtin_data_option(config, "split_by")
    gap = get_builtin_data_option(config, "gap") or 0
    raise_first_problem("data", find_split_problems(split_by, gap, partition))
    test_mask = _pop_client_test_mask(config, source, arrays)
    with naming_likely_cause("data", ambiguities):
        pooled = partition_arrays(
            arrays,
            source,
            clients=config.clients,
            partition=partition,
            test_fraction=config.test_fraction,
            split_seed=get_builtin_data_option(config, get_split_seed_key(config)),
            # Measured statistics give the same result for any divisor, so bytes need none.
            divisor=1.0 if config.divide_by is None and config.normalise == "channel" else config.divide_by,
            seed=seed,
            allow_token_ids=config.normalise is None and not is_series,
            class_names=examples.class_names,
            time_gap=gap if split_by == "time" else None,
            is_series=is_series,
            columns=examples.feature_names,
        ).add_ambiguities(ambiguities)
    if test_mask is not None:
        return split_client_test_sets(pooled, ~test_mask[pooled.order])  # The mask is indexed by row of the pool.
    return hold_out_client_test_sets(pooled, config.test_per_client, seed)


@dataclass(frozen=True, kw_only=True)
class _CustomDataWithKwargs(CustomData):
    """The config class of a custom dataset whose function takes `**kwargs`."""

    # These are left out of the saved scenario. Otherwise a resumed run would pass them to the user's function.
    lazy: bool = field(default=False, metadata={"internal": True})
    test_split_seed: SplitSeed = field(default=None, metadata={"internal": True})
    split_by: SplitBy = field(default=None, metadata={"internal": True})
    gap: int | None = field(default=None, metadata={"internal": True})
    fedsim_test_split_seed: SplitSeed = None
    """Takes the place of `test_split_seed`, which goes to the function."""


def get_split_seed_key(config: DataConfig) -> str:
    """Return the key under `data` that seeds fedsim's split of the test set."""
    return "fedsim_test_split_seed" if isinstance(config, _CustomDataWithKwargs) else "test_split_seed"


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the dataclass that holds a custom dataset's options, which are set in the scenario's `data` section.

    The custom dataset may be a function, a class, or an object that holds the examples.
    """
    target = plugin_ref.target
    is_data = is_dataset(target) or isinstance(target, Mapping | list | tuple) or not callable(target)
    if not is_data:
        options, argument_names = read_plugin_options(extension_point, plugin_ref, without=DATASET_ARGUMENTS)
        # `**kwargs` receives these keys too, as it did before the section had them.
        options = tuple(
            replace(option, is_from_kwargs=False) if option.name in _KEYS_FOR_KWARGS else option for option in options
        )
        # A Dataset is read item by item, so fedsim does not call its `load` method.
        may_have_load = isinstance(target, type) and not (hasattr(target, "__getitem__") and hasattr(target, "__len__"))
        method = inspect.getattr_static(target, "load", None) if may_have_load else None
        if (
            inspect.isfunction(method)
            and _match_load_method_arguments(method, dict.fromkeys(DATASET_ARGUMENTS), None) is None
        ):
            allowed = ", ".join(DATASET_ARGUMENTS)
            text = f"defines load{inspect.signature(method)}, but its only allowed parameters are {allowed}"
            raise build_invalid_plugin_error(extension_point, plugin_ref, text)
    elif is_dataset(target) or isinstance(target, Mapping | list | tuple) or hasattr(target, "rows"):
        options = ()
        argument_names = frozenset()
    else:
        raise build_invalid_plugin_error(extension_point, plugin_ref)

    def call_user_code(self: Any, seed: int, folder: str) -> Any:
        arguments = {"seed": seed, "folder": folder, "clients": self.clients, "test_fraction": self.test_fraction}
        if is_data:
            return target
        instance = target(**{name: arguments[name] for name in argument_names}, **self.options())
        if is_dataset(instance):
            return instance
        load = getattr(instance, "load", None)
        if callable(load):
            values, by_name = _match_load_method_arguments(load, arguments) or ((), {})
            return load(*values, **by_name)
        if isinstance(target, type) and callable(instance):
            return instance()
        if isinstance(target, type) and hasattr(instance, "x") and not hasattr(instance, "rows"):
            arguments = {name: getattr(instance, name, None) for name in ARRAY_NAMES}
            return {k: v for k, v in arguments.items() if v is not None and (k != "test" or np.ndim(v))}
        return instance

    return build_plugin_config(
        extension_point,
        plugin_ref,
        "dataset",
        _CustomDataWithKwargs if not is_data and accepts_var_kwargs(target) else _CustomDataWithTableKeys,
        options=options,
        methods={"call_user_code": call_user_code},
        replaceable_keys=(*OVERRIDABLE_KEYS, *_TABLE_KEYS),
    )


def _match_load_method_arguments(
    load: Any, arguments: Mapping[str, Any], *self_argument: None
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Return the positional and keyword arguments with which to call a custom dataset's `load` method.

    Return None if the method's signature is not supported.
    """
    signature = inspect.signature(load)
    by_name = {name: value for name, value in arguments.items() if name in signature.parameters}
    # First try the declared parameters as keywords. Then try the seed and the scenario's folder by position.
    for values, keywords in (((), by_name), ((arguments["seed"], arguments["folder"]), {})):
        with suppress(TypeError):
            signature.bind(*self_argument, *values, **keywords)
            return values, keywords
    return None


def contains_examples(value: Any) -> bool:
    """Return whether a Python value holds examples: arrays, tables or datasets, pooled or per client."""
    if isinstance(value, list):
        return (
            bool(value)
            and all(isinstance(part, Mapping | tuple) or is_dataset(part) for part in value)
            and (all(map(contains_examples, value)))
        )
    if isinstance(value, tuple):
        if len(value) in (2, 4) and all(map(is_dict_of_inputs, value[::2])):
            return True
        return len(value) in (2, 4) and (
            all(is_array(part) or is_dataframe(part) for part in value)
            or (len(value) == 2 and all(map(contains_examples, value)))
        )
    if isinstance(value, Mapping):
        holds_arrays = {"x", "y"} <= {*value} or "input_ids" in value
        return "dataset" not in value and (holds_arrays or ("train" in value and contains_examples(value["train"])))
    return is_dataset(value)


def get_partitioning_keys(value: Any) -> tuple[str, ...]:
    """Return the names of the `data` options that still apply when a user replaces a scenario's dataset from Python.

    These options control the partition and the test split. If the new examples have client IDs, they are already
    partitioned, and only a split by time remains.
    """
    if not contains_examples(value):
        return ()
    pooled = () if _has_client_ids(value) else ("clients", "partition", "test_fraction", "test_per_client")
    return (*pooled, "split_by", "gap")


def _has_client_ids(value: Any) -> bool:
    """Return whether a user's data says which client owns each example.

    For a pair (train, test), only the training set is checked.
    """
    if isinstance(value, Mapping):
        return CLIENT_ID_ARRAY in value or _has_client_ids(value.get("train"))
    return isinstance(value, list) or (isinstance(value, tuple) and any(map(_has_client_ids, value[:1])))


EXTENSION_POINT = ExtensionPoint(
    "fedsim.datasets",
    "a dataset: examples, or a function, class or dataclass that gives them",
    build_config_class,
    contains_examples,
    get_partitioning_keys,
)
"""Describes how fedsim loads a custom dataset that is named in `data.dataset`."""
