"""Hash the contents of arrays, tensors, tables and datasets, without importing the libraries that they come from."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import numpy.typing as npt

from fedsim.plugins.dataset_cache import (
    CachedExamples,
    cache_dataset_examples,
    get_cached_examples,
    tracking_dataset_memory_use,
)
from fedsim.plugins.object_hash import has_random_generator, hash_object_contents
from fedsim.plugins.randomness import get_random_generator_states, seeding_global_generators

SAMPLED_ITEMS = 16
"""How many items of a lazy dataset are hashed."""


def is_dataframe(value: Any) -> bool:
    """Return whether a value is a pandas DataFrame, without importing pandas."""
    return _get_package_name_of_object(value) == "pandas" and hasattr(value, "columns")


def is_huggingface_dataset(value: Any) -> bool:
    """Return whether a value is a Dataset of Hugging Face's `datasets`."""
    return (
        _get_package_name_of_object(value) == "datasets"
        and hasattr(value, "column_names")
        and hasattr(value, "with_format")
    )


def is_array(value: Any) -> bool:
    """Return whether a value is a NumPy array, a PyTorch tensor or a pandas Series."""
    column = _get_package_name_of_object(value) == "pandas" and hasattr(value, "to_numpy") and not is_dataframe(value)
    return isinstance(value, np.ndarray) or column or (hasattr(value, "detach") and hasattr(value, "numpy"))


def is_map_style_dataset(value: Any) -> bool:
    """Return whether a value is a map-style dataset, with `__len__` and `__getitem__`."""
    is_built_in = isinstance(value, type | str | bytes | list | tuple | Mapping)
    return not (is_built_in or is_array(value) or is_dataframe(value)) and all(
        hasattr(value, name) for name in ("__len__", "__getitem__")
    )


def is_dataset(value: Any) -> bool:
    """Return whether a value is a table or a dataset of any supported library."""
    return is_dataframe(value) or is_huggingface_dataset(value) or is_map_style_dataset(value)


def as_array(value: Any) -> npt.NDArray[Any]:
    """Convert a tensor, an image, a number or nested lists of numbers to an array."""
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) in ("torch.bfloat16", "torch.float16") else value
        return np.asarray(value.numpy())
    return np.asarray(value)


def hash_examples(target: Any) -> str:
    """Return a hash of all examples in a dataset object, or an empty string if it has none that can be hashed."""
    if not (isinstance(target, Mapping | list | tuple) or is_dataset(target)) or not len(target):
        return ""
    is_cacheable = is_map_style_dataset(target) and getattr(type(target), "__hash__", None) == object.__hash__
    if is_cacheable and target in _hash_cache:
        state_hash, digest = _hash_cache[target]
        if state_hash and state_hash == hash_object_contents(target):
            return digest
    hasher = sha256()
    with seeding_global_generators(0), tracking_dataset_memory_use():  # items may use random transforms
        digest = hasher.hexdigest()[:16] if _add_data_to_hash(hasher, target) else ""
    if is_cacheable:
        # Hash the object's state last, because the dataset may have cached items in the meantime.
        _hash_cache[target] = hash_object_contents(target), digest
    return digest


def hash_subset_of_examples(target: Any) -> str:
    """Return a hash that identifies a large, lazily loaded dataset without reading all of it.

    The hash covers the dataset's length, its `targets` and a few evenly spaced examples.

    The hash is empty if the value holds no examples or they cannot be hashed.
    """
    hasher = sha256()
    with seeding_global_generators(0):
        sample = _summarize_datasets_for_hashing(target)
        return hasher.hexdigest()[:16] if sample is not target and _add_data_to_hash(hasher, sample) else ""


def _summarize_datasets_for_hashing(value: Any) -> Any:
    """Replace each map-style dataset in nested lists and dicts by a summary that is cheap to hash.

    The summary holds the dataset's length, its targets and a few evenly spaced examples.
    """
    if isinstance(value, Mapping):
        return {name: _summarize_datasets_for_hashing(part) for name, part in value.items()}
    if isinstance(value, list | tuple):
        return [_summarize_datasets_for_hashing(part) for part in value]
    if not is_map_style_dataset(value):
        return value
    indices = np.linspace(0, len(value) - 1, min(len(value), SAMPLED_ITEMS)).astype(np.int64).tolist()
    return {"length": len(value), "targets": getattr(value, "targets", ()), "items": [value[k] for k in indices]}


_hash_cache: WeakKeyDictionary[Any, tuple[str, str]] = WeakKeyDictionary()
"""The cached hash of each dataset, whose items may be slow to load, with a hash of the object's state at that time."""


def _add_data_to_hash(hasher: Any, value: Any) -> bool:
    """Feed the contents of a dataset, an array or a container of them into `hasher`, to identify the data.

    Return False if the value cannot be hashed.
    """
    if isinstance(value, Mapping):
        return all(isinstance(name, str) for name in value) and all(
            _hash_named_value(hasher, name, value[name]) for name in sorted(value)
        )
    if is_dataframe(value):
        return all(_hash_named_value(hasher, str(name), value[name]) for name in value.columns)
    if is_map_style_dataset(value):
        return _hash_dataset_examples(hasher, value)
    if isinstance(value, list | tuple) and any(not isinstance(part, bool | int | float | str) for part in value):
        hasher.update(f"({len(value)})".encode())
        return all(_add_data_to_hash(hasher, part) for part in value)
    array = as_array(value)
    if array.dtype.hasobject and _get_package_name_of_object(value) == "pandas":  # text, dates, lists
        array = np.array([str(one.tolist() if isinstance(one, np.ndarray) else one) for one in array])
    if array.dtype.hasobject:
        return False
    hasher.update(f"{array.dtype.str} {array.shape} ".encode())  # different arrays can have the same bytes
    hasher.update(np.ascontiguousarray(array).tobytes())
    return True


def _hash_dataset_examples(hasher: Any, dataset: Any) -> bool:
    """Feed all examples of a map-style dataset into `hasher`, and return whether all could be hashed.

    The examples are also cached for loading later, unless the dataset applies random transforms.
    """
    if (cached := get_cached_examples(dataset)) is not None:
        return all(_add_data_to_hash(hasher, (np.asarray(x), y)) for x, y in zip(cached.x, cached.y, strict=True))
    # The tensors of a TensorDataset are used directly, so a copy would be wasted.
    pairs = None if hasattr(dataset, "tensors") or has_random_generator(dataset) else CachedExamples(len(dataset))
    states = get_random_generator_states()
    for index in range(len(dataset)):
        item = dataset[index]
        if not _add_data_to_hash(hasher, item):
            return False
        if pairs is not None and (
            (index == 0 and get_random_generator_states() != states) or not _try_to_cache_example(pairs, item)
        ):
            pairs = None
    # Random transforms must be drawn again under the run's seed, which is not known yet.
    if pairs is not None and pairs.y and get_random_generator_states() == states:
        cache_dataset_examples(dataset, pairs)
    return True


def _try_to_cache_example(pairs: CachedExamples, item: Any) -> bool:
    """Try to add a dataset item to the cache, and return whether it was added.

    The item must be a (features, target) pair with the same shapes as the earlier items.
    """
    if not isinstance(item, tuple | list) or len(item) != 2:
        return False
    features, target = item
    if not (is_array(features) or hasattr(features, "__array_interface__")):  # the latter is a PIL image
        return False
    if not (is_array(target) or np.isscalar(target)):
        return False
    x = as_array(features)
    y = as_array(target)
    if pairs.y and (x.shape, x.dtype, y.shape) != (pairs.x.shape[1:], pairs.x.dtype, pairs.y[0].shape):
        return False
    if isinstance(features, np.ma.MaskedArray) or isinstance(target, np.ma.MaskedArray) or x.dtype.kind not in "fiub":
        return False
    pairs.append(x, y)
    return True


def _hash_named_value(hasher: Any, name: str, value: Any) -> bool:
    hasher.update(f"{name} ".encode())
    return _add_data_to_hash(hasher, value)


def _get_package_name_of_object(value: Any) -> str:
    return "" if isinstance(value, type) else type(value).__module__.partition(".")[0]
