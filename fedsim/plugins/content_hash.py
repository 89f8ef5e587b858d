"""Hash the contents of arrays, tensors, tables and datasets, without importing the libraries that they come from."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import numpy.typing as npt

from fedsim.plugins.dataset_cache import CachedItems, cache_items, get_cached_items, summing_loaded_sizes
from fedsim.plugins.object_hash import hash_object_contents, holds_generator
from fedsim.plugins.randomness import generator_states, seeded_from_key

SAMPLED_ITEMS = 16
"""How many items of a lazy dataset are hashed."""


def is_frame(value: Any) -> bool:
    """Return whether a value is a pandas frame."""
    return _get_library_name(value) == "pandas" and hasattr(value, "columns")


def is_hub(value: Any) -> bool:
    """Return whether a value is a Dataset of Hugging Face's `datasets`."""
    return _get_library_name(value) == "datasets" and hasattr(value, "column_names") and hasattr(value, "with_format")


def is_array(value: Any) -> bool:
    """Return whether a value is a numpy array, a tensor, or a column of a pandas frame."""
    column = _get_library_name(value) == "pandas" and hasattr(value, "to_numpy") and not is_frame(value)
    return isinstance(value, np.ndarray) or column or (hasattr(value, "detach") and hasattr(value, "numpy"))


def is_items(value: Any) -> bool:
    """Return whether a value is a map-style dataset, with `__len__` and `__getitem__`."""
    named = isinstance(value, type | str | bytes | list | tuple | Mapping)
    return not (named or is_array(value) or is_frame(value)) and all(
        hasattr(value, name) for name in ("__len__", "__getitem__")
    )


def is_dataset(value: Any) -> bool:
    """Return whether a value is a table or a dataset of any supported library."""
    return is_frame(value) or is_hub(value) or is_items(value)


def as_array(value: Any) -> npt.NDArray[Any]:
    """Convert a tensor, an image, a number or nested lists of numbers to an array."""
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) in ("torch.bfloat16", "torch.float16") else value
        return np.asarray(value.numpy())
    return np.asarray(value)


def hash_examples(target: Any) -> str:
    """Return a hash of the examples in a value, or an empty string if it holds none or they cannot be hashed."""
    if not (isinstance(target, Mapping | list | tuple) or is_dataset(target)) or not len(target):
        return ""
    known = is_items(target) and getattr(type(target), "__hash__", None) == object.__hash__
    if known and target in _known:
        inside, digest = _known[target]
        if inside and inside == hash_object_contents(target):
            return digest
    found = sha256()
    with seeded_from_key(0), summing_loaded_sizes():  # items may use random transforms
        digest = found.hexdigest()[:16] if _add(found, target) else ""
    if known:
        # last, because the dataset may have cached items meanwhile
        _known[target] = (
            hash_object_contents(target),
            digest,
        )
    return digest


def hash_example_sample(target: Any) -> str:
    """Return a hash of lazy datasets: their lengths, their `targets` and a few evenly spaced items.

    The hash is empty if the value holds no examples or they cannot be hashed.
    """
    found = sha256()
    with seeded_from_key(0):
        sample = _sample(target)
        return found.hexdigest()[:16] if sample is not target and _add(found, sample) else ""


def _sample(value: Any) -> Any:
    """Return a value in which each map-style dataset is replaced by a summary."""
    if isinstance(value, Mapping):
        return {name: _sample(part) for name, part in value.items()}
    if isinstance(value, list | tuple):
        return [_sample(part) for part in value]
    if not is_items(value):
        return value
    places = np.linspace(0, len(value) - 1, min(len(value), SAMPLED_ITEMS)).astype(np.int64).tolist()
    return {"length": len(value), "targets": getattr(value, "targets", ()), "items": [value[k] for k in places]}


_known: WeakKeyDictionary[Any, tuple[str, str]] = WeakKeyDictionary()
"""The cached hash of each dataset, whose items may be slow to load, with a hash of the object's state at that time."""


def _add(found: Any, value: Any) -> bool:
    """Add a value to a hash. Return False if the value cannot be hashed."""
    if isinstance(value, Mapping):
        return all(isinstance(name, str) for name in value) and all(
            _hash_named_value(found, name, value[name]) for name in sorted(value)
        )
    if is_frame(value):
        return all(_hash_named_value(found, str(name), value[name]) for name in value.columns)
    if is_items(value):
        return _add_items(found, value)
    if isinstance(value, list | tuple) and any(not isinstance(part, bool | int | float | str) for part in value):
        found.update(f"({len(value)})".encode())
        return all(_add(found, part) for part in value)
    array = as_array(value)
    if array.dtype.hasobject and _get_library_name(value) == "pandas":  # text, dates, lists
        array = np.array([str(one.tolist() if isinstance(one, np.ndarray) else one) for one in array])
    if array.dtype.hasobject:
        return False
    found.update(f"{array.dtype.str} {array.shape} ".encode())  # different arrays can have the same bytes
    found.update(np.ascontiguousarray(array).tobytes())
    return True


def _add_items(found: Any, dataset: Any) -> bool:
    """Add all items of a dataset to a hash, and remember them if reading them again would give the same items."""
    if (known := get_cached_items(dataset)) is not None:
        return all(_add(found, (np.asarray(x), y)) for x, y in zip(known.x, known.y, strict=True))
    # The tensors of a TensorDataset are used directly, so a copy would be wasted.
    pairs = None if hasattr(dataset, "tensors") or holds_generator(dataset) else CachedItems(len(dataset))
    states = generator_states()
    for place in range(len(dataset)):
        item = dataset[place]
        if not _add(found, item):
            return False
        if pairs is not None and ((place == 0 and generator_states() != states) or not _try_append_pair(pairs, item)):
            pairs = None
    # Random transforms must be drawn again under the run's seed, which is not known yet.
    if pairs is not None and pairs.y and generator_states() == states:
        cache_items(dataset, pairs)
    return True


def _try_append_pair(pairs: CachedItems, item: Any) -> bool:
    """Append an item to `pairs` if it is a pair of an array like the earlier ones and a target."""
    if not isinstance(item, tuple | list) or len(item) != 2:
        return False
    features, target = item
    if not (is_array(features) or hasattr(features, "__array_interface__")):  # the latter is a PIL image
        return False
    if not (is_array(target) or np.isscalar(target)):
        return False
    x, y = as_array(features), as_array(target)
    if pairs.y and (x.shape, x.dtype, y.shape) != (pairs.x.shape[1:], pairs.x.dtype, pairs.y[0].shape):
        return False
    if isinstance(features, np.ma.MaskedArray) or isinstance(target, np.ma.MaskedArray) or x.dtype.kind not in "fiub":
        return False
    pairs.append(x, y)
    return True


def _hash_named_value(found: Any, name: str, value: Any) -> bool:
    found.update(f"{name} ".encode())
    return _add(found, value)


def _get_library_name(value: Any) -> str:
    return "" if isinstance(value, type) else type(value).__module__.partition(".")[0]
