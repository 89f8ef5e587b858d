"""The schema does not depend on which scenario a process has loaded before."""

from collections import defaultdict
from types import UnionType

from fedsim.scenario import schema


def test_equal_unions_are_written_in_one_order(monkeypatch):
    """They share an entry of the cache, so the first one to be used decides the order for all."""
    orders = defaultdict(set)
    analyze = schema.get_values_allowed_by_annotation

    def record(annotation):
        if isinstance(annotation, UnionType):
            orders[annotation].add(annotation.__args__)
        return analyze(annotation)

    monkeypatch.setattr(schema, "get_values_allowed_by_annotation", record)
    schema.json_schema()
    assert orders
    assert [found for found in orders.values() if len(found) > 1] == []
