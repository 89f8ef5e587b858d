"""The table of a scenario's values and their origins, for `fedsim validate --show` and `fedsim plan`."""

from __future__ import annotations

import json
import re
from typing import Any

from fedsim.core.addresses import hide_option
from fedsim.metrics.passwords import hide_nested_passwords
from fedsim.scenario import Scenario, get_value_sources
from fedsim.scenario.changes import format_node
from fedsim.scenario.error_messages import escape_control_characters
from fedsim.scenario.history import History
from fedsim.scenario.references import format_reference
from fedsim.scenario.sources import ValueWithSource, format_location
from fedsim.scenario.yaml_tree import ListNode, find_yaml_node_at_path

MAX_LIST_LENGTH = 60
VALUE_WIDTH = 24


def format_values(scenario: Scenario) -> list[str]:
    """Return a line for each value, with its dotted key and its origin."""
    history = History() if scenario.origin is None else scenario.origin.history
    values = get_value_sources(scenario)
    listed = scenario.origin and find_yaml_node_at_path(scenario.origin.tree, ["compare"])
    if isinstance(listed, ListNode):
        # `scenario.compare` lacks the variants, so the entries are shown as they were written.
        values = {key: item for key, item in values.items() if key.partition(".")[0] != "compare"}
        for index, node in enumerate(listed.items):
            values[f"compare.{index}"] = ValueWithSource(format_node(node), node.location.source, node.location)
    width = max(map(len, values))
    lines = []
    for key, item in values.items():
        shown = _format_value(hide_nested_passwords(hide_option(key, item.value)))
        lines.append(f"  {key:<{width}}  {shown:<{VALUE_WIDTH}}  {_format_origin(key, item, history)}")
    return [*map(escape_control_characters, lines)]


def _format_value(value: Any) -> str:
    if isinstance(value, str):
        return re.sub(r"://[^/\s]*@", "://***@", value)
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= MAX_LIST_LENGTH else f"{text[: MAX_LIST_LENGTH - 3]}..."


def _format_origin(key: str, item: ValueWithSource, history: History) -> str:
    if item.location is None:
        return item.source
    origin = format_location(item.location) if item.location.column else item.source
    target = history.references.get(tuple(key.split(".")))
    return origin if target is None else f"{origin}, from {format_reference(target)}"
