"""Upper limits for the counts that cost time or memory. They catch a slip of the keyboard, and are far above real use.

A key has the same limit in every built-in section. `tests/scenario/test_count_limits.py` finds the keys in the schema.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fedsim.plugins.type_hints import get_annotations

_KEYS_BY_LIMIT = {
    10**9: "planned_rounds",
    10
    ** 8: "examples test_examples root_examples min min_examples per_client dimension vocabulary hidden dense duration",
    10**7: "local_steps steps head_steps samples draws buffer concurrency tokens classes max_length window",
    10**6: "local_epochs epochs head_epochs personal_epochs inner_steps iterations accumulate nodes clusters "
    "clustering_epochs channels embedding width rank spectral_window trials batch",
    10**5: "hosts seeds layers heads kernel",
}
COUNT_LIMITS = {key: limit for limit, keys in _KEYS_BY_LIMIT.items() for key in keys.split()}


def check_count_limits(cls: type, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each count beyond its limit. A plugin's own options have none."""
    for key, value in values.items():
        if key not in COUNT_LIMITS:
            continue
        counts = [count for count in (value if isinstance(value, tuple) else (value,)) if isinstance(count, int)]
        if max(counts, default=0) > COUNT_LIMITS[key] and _is_built_in(cls, key):
            yield key, f"must be at most {COUNT_LIMITS[key]:,}, got {max(counts):,}"


def _is_built_in(cls: type, key: str) -> bool:
    owner = next((base for base in cls.__mro__ if key in get_annotations(base)), cls)
    return owner.__module__.startswith("fedsim.") and "plugin_ref" not in vars(owner)
