"""Decide which of a run's recorded values mean something. Tables and figures show the others as not measured.

Summaries that were sent to a service can have any form.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from fedsim.metrics.declarations import read_declaration
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.registry import get_metric_or_placeholder

NOT_MEASURED = "not measured"
_EMPTY_MODEL = sha256().hexdigest()


def is_global_model_untrained(summary: Any) -> bool:
    """Return whether the global model keeps the initial values of parameters that are private to the clients."""
    if not isinstance(summary, Mapping):
        return False
    # Releases up to 0.4 say so only in the description of per-client evaluation.
    sections = (summary, summary.get("judged"))
    return any(isinstance(section, Mapping) and section.get("global_model") == "incomplete" for section in sections)


def is_measured(metric: str, summary: Any) -> bool:
    """Return False for a score of an untrained global model, the variance of an empty one, and a withheld epsilon.

    >>> [is_measured(name, {"global_model": "incomplete"}) for name in ("test_f1", "train_loss")]
    [False, True]
    """
    privacy = summary.get("privacy") if isinstance(summary, Mapping) else None
    if isinstance(privacy, Mapping) and privacy.get("withheld") and "privacy" in get_metric_or_placeholder(metric).when:
        return False
    if not is_global_model_untrained(summary):
        return True
    # A user's metric of that name has no section in the summary.
    if metric == SAMPLING_VARIANCE and metric in summary:
        return bool(summary.get("params_sha256") != _EMPTY_MODEL)
    return read_declaration(metric, [summary]).model != "global"
