"""Every integer in the schema has an upper limit, or a reason to need none."""

import re

import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import from_dict
from fedsim.scenario.count_limits import COUNT_LIMITS
from fedsim.scenario.loading import override_stored
from fedsim.scenario.schema import json_schema
from tests.docs.test_limits import PAGE
from tests.scenario.test_idle_settings import BASE

UNLIMITED = {
    "a column or a state of a log": "client start end time state online any all",
    "a weight, which costs nothing": "average_rounds",
    "an interval, a cutoff or a round": """
        after at audit cutoff every interval joins_at lane_bytes last leaves_at max_age max_bytes max_staleness
        max_waiting min_characters patience period rounds selection_rounds smooth stride ticks worse_than
    """,
    "an ID or a value": """
        angles arrivals cohorts core held_out labels options pairs rename_labels root_client run_config target
        ignore_index padding positive rare_classes train_config
    """,
    "bounded by the clients, the data, the model or the run": """
        batch_size blocks candidates client_ranks clients core_size degree edges evaluate_nodes f gap groups high k keep
        lane low neighbours rows size clients_per_cluster
    """,
}


def list_unbounded_integers(node, key=None):
    if isinstance(node, list):
        for item in node:
            yield from list_unbounded_integers(item, key)
    elif isinstance(node, dict):
        if node.get("type") == "integer" and node.keys().isdisjoint({"maximum", "exclusiveMaximum", "enum", "const"}):
            yield key
        for name, child in node.items():
            for inner, schema in child.items() if name == "properties" else [(key, child)]:
                yield from list_unbounded_integers(schema, inner)


def test_every_count_in_the_schema_is_limited():
    keys = set(list_unbounded_integers(json_schema()))
    assert keys - set(" ".join(UNLIMITED.values()).split()) == set(COUNT_LIMITS)


def test_the_manual_lists_the_limits():
    rows = re.findall(r"^\| ((?:`\w+`,? )+)\| ([\d,]+) \|$", PAGE, re.MULTILINE)
    listed = {key: int(limit.replace(",", "")) for keys, limit in rows for key in re.findall(r"\w+", keys)}
    assert listed == COUNT_LIMITS


@pytest.mark.parametrize(
    ("key", "setting"),
    [
        ("planned_rounds", "privacy={kind: dp_sgd, clip: 1, noise: auto, budget: 3, delta: 1.0e-5, planned_rounds: @}"),
        ("iterations", "compare=[{name: geometric_median, iterations: @}]"),
        ("local_steps", "client.local_steps=@"),
        ("hidden", "model.hidden=[4, @]"),
        ("draws", "probe={every: 1, draws: @}"),
    ],
)
def test_only_a_stored_run_may_exceed_a_limit(key, setting):
    from_dict(BASE, [setting.replace("@", str(COUNT_LIMITS[key]))])
    beyond = [setting.replace("@", str(COUNT_LIMITS[key] + 1))]
    with pytest.raises(ScenarioError, match=key) as error:
        from_dict(BASE, beyond)
    assert error.value.exit_code == 2
    override_stored(from_dict(BASE), beyond)
