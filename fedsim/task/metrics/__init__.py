"""The built-in evaluation metrics. Each is one file, discovered automatically."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any

from fedsim.core.config.catalog import discover_config_classes

configured_metrics: dict[str, Any] = {}
"""The metrics of all tasks that were created in this process, by name. A later metric replaces an earlier one of the
same name. It serves look-ups by name alone, such as `fedsim.metrics.higher_is_better`; no run reads it."""


@cache
def get_catalog() -> Mapping[str, type[Any]]:
    """Return the config class of each built-in metric, by the name that selects it in `task.metrics`.

    >>> sorted(get_catalog())[:4]
    ['accuracy', 'auroc', 'average_precision', 'balanced_accuracy']
    """
    return discover_config_classes(__name__, __path__, "kind")


def parse_metric_short_name(short_name: str) -> dict[str, Any]:
    """Convert a metric's short name, such as `top_5`, to the equivalent mapping of options.

    >>> parse_metric_short_name("accuracy"), parse_metric_short_name("top_5")
    ({'kind': 'accuracy'}, {'kind': 'top_k', 'k': 5})
    """
    match = re.fullmatch(r"top_([1-9][0-9]{0,5})", short_name, re.ASCII)
    return {"kind": "top_k", "k": int(match[1])} if match else {"kind": short_name}


def find_builtin_metric(name: str) -> Any:
    """Return the built-in metric with a name such as `top_5`, or None if there is none."""
    options = parse_metric_short_name(name)
    cls = get_catalog().get(options.pop("kind"))
    return None if cls is None or name == "top_k" else cls(**options)
