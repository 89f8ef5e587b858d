"""The built-in evaluation metrics. Each is one file, discovered automatically."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any

from fedsim.core.config.catalogue import discover

brought: dict[str, Any] = {}
"""The metrics of all tasks created in this process, by name. The latest one with a name wins."""


@cache
def catalogue() -> Mapping[str, type[Any]]:
    """Return every metric by its name in `task: {metrics: [...]}`.

    >>> sorted(catalogue())
    ['accuracy', 'auroc', 'f1', 'f1_binary', 'f1_macro', 'mae', 'mse', 'perplexity', 'r2', 'top_k']
    """
    return discover(__name__, __path__, "kind")


def expand_metric_name(word: str) -> dict[str, Any]:
    """Expand a metric's name to its mapping of options.

    >>> expand_metric_name("accuracy"), expand_metric_name("top_5")
    ({'kind': 'accuracy'}, {'kind': 'top_k', 'k': 5})
    """
    found = re.fullmatch(r"top_([1-9][0-9]{0,5})", word, re.ASCII)
    return {"kind": "top_k", "k": int(found[1])} if found else {"kind": word}


def find_configured_metric(name: str) -> Any:
    """Return the latest configured metric of this name, or else the built-in one, or None."""
    return brought.get(name) or find_builtin_metric(name)


def find_builtin_metric(name: str) -> Any:
    """Return the built-in metric with a name such as `top_5`, or None if there is none."""
    options = expand_metric_name(name)
    cls = catalogue().get(options.pop("kind"))
    return None if cls is None or name == "top_k" else cls(**options)
