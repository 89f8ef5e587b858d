"""Robust aggregation rules, one per module. `base` has what they share."""

from fedsim.strategies.robust.base import Aggregate, AggregationContext, RobustRule
from fedsim.strategies.robust.preaggregation import PreAggregation

__all__ = ["Aggregate", "PreAggregation", "RobustRule"]
