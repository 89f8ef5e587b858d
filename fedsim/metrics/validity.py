"""Decide which of a run's recorded values mean something. Tables and figures show the others as not measured.

Summaries that were sent to a service can have any form.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite

from fedsim.metrics.catalog import read_catalog
from fedsim.metrics.summary_types import Summary

NOT_MEASURED = "not measured"
UNDEFINED = "undefined"


def is_global_model_untrained(summary: Summary) -> bool:
    """Return whether the global model keeps the initial values of parameters that are private to the clients."""
    # Releases up to 0.4 say so only in the description of per-client evaluation.
    sections = (summary, summary.get("judged")) if isinstance(summary, Mapping) else ()
    return any(isinstance(section, Mapping) and section.get("global_model") == "incomplete" for section in sections)


def is_undefined(metric: str, summary: Summary) -> bool:
    """Return whether a run's last score is NaN although its model is sound, as recall is without positive examples.

    >>> [is_undefined("test_recall", {"final": {"test_recall": float("nan"), "test_loss": x}}) for x in (1.0, "NaN")]
    [True, False]
    """
    final = summary.get("final") if isinstance(summary, Mapping) else None
    if not isinstance(final, Mapping):
        return False
    loss = final.get("test_loss")
    # In a file, NaN is text.
    return str(final.get(metric)).lower() == "nan" and isinstance(loss, int | float) and isfinite(loss)


def is_measured(metric: str, summary: Summary) -> bool:
    """Return False for a score of an untrained global model, and for an epsilon that the run withheld.

    >>> [is_measured(name, {"global_model": "incomplete"}) for name in ("test_f1", "train_loss")]
    [False, True]
    """
    privacy = summary.get("privacy") if isinstance(summary, Mapping) else None
    if (
        isinstance(privacy, Mapping)
        and privacy.get("withheld")
        and "privacy" in read_catalog([summary]).define(metric).when
    ):
        return False
    return not is_global_model_untrained(summary) or read_catalog([summary]).define(metric).model != "global"
