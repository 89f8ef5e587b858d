"""Say why a run lacks a score such as `client_accuracy_p1`, or why it is not that of a tenth of all clients."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from fedsim.core.wording import join_names_for_message
from fedsim.metrics.tenths import TENTHS

MISSING_TENTHS = "missing_tenths"
"""The key in a summary's `judged` if some clients are not evaluated. It has the reason for each tenth without any."""
NO_TEST_EXAMPLE = "no client there has a test example"
NOT_SAMPLED = "the sample of `evaluate.clients` has no client there"
_UNDEFINED = "the metric is undefined for each evaluated client there, as for examples of only one class"
_UNTRAINED = "no evaluated client there has trained a model of its own"
_TENTH = re.compile(r"(?P<kind>client|personal|last_seen)_(?P<metric>.+)_p(?P<number>10|[1-9])")


def explain_unevaluated_tenth(metric: str, judged: Mapping[str, Any]) -> str | None:
    """Return why the tenth that a metric scores has no evaluated client, or None."""
    match = _TENTH.fullmatch(metric)
    reasons = judged.get(MISSING_TENTHS)
    return reasons.get(match["number"]) if match and isinstance(reasons, Mapping) else None


def explain_missing_tenth(metric: str, judged: Mapping[str, Any], final: Mapping[str, Any]) -> str | None:
    """Return why a run's `final` metrics lack the score of a tenth, or None if it has that score or no tenths."""
    match = _TENTH.fullmatch(metric)
    if match is None or metric in final:
        return None
    if reason := explain_unevaluated_tenth(metric, judged):
        return reason
    # A card's record keeps only some metrics, and not the median.
    if f"{match['kind']}_{match['metric']}_q50" not in final or not any(map(_TENTH.fullmatch, final)):
        return None
    return _UNTRAINED if f"client_{match['metric']}_p{match['number']}" in final else _UNDEFINED


def describe_missing_tenths(kind: str, judged: Mapping[str, Any], final: Mapping[str, Any]) -> str:
    """List the tenths without a score for a kind of model, with the reasons.

    >>> describe_missing_tenths("client", {"metric": "mse", MISSING_TENTHS: dict.fromkeys("12", NO_TEST_EXAMPLE)}, {})
    '1, 2: no client there has a test example'
    """
    numbers: dict[str, list[int]] = {}
    for number in range(1, TENTHS + 1):
        if reason := explain_missing_tenth(f"{kind}_{judged.get('metric')}_p{number}", judged, final):
            numbers.setdefault(reason, []).append(number)
    return "; ".join(f"{join_names_for_message(tenths)}: {reason}" for reason, tenths in numbers.items())


def describe_tenth(metric: str, judged: Mapping[str, Any], final: Mapping[str, Any], clients: object) -> str | None:
    """Return a table's note on the score of a tenth, in a run with this number of `clients`."""
    if reason := explain_missing_tenth(metric, judged, final):
        return f"there is no {metric} for its tenth of all clients, because {reason}"
    scored = judged.get("clients", clients)
    if _TENTH.fullmatch(metric) and metric in final and scored != clients and MISSING_TENTHS not in judged:
        return f"the run began before release 0.10, so its tenths are those of only {scored} of its {clients} clients"
    return None
