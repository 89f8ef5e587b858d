"""Check that `auto` stands only for a run's whole strategy, where it is replaced by explicit values."""

from __future__ import annotations

from fedsim.core import Strategy
from fedsim.scenario.checks.needs import walk_configs
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import ProbeConfig
from fedsim.strategies.shorthands.auto import Auto


@register_check("strategy.inner", "probe.family", for_each_strategy=True)
def check_auto_is_not_nested(strategy: Strategy, probe: ProbeConfig | None) -> ProblemIterator:
    """Reject `auto` inside a clustered strategy or the probe's family."""
    for path, config in (*walk_configs(strategy, ("strategy",)), *walk_configs(probe, ("probe",))):
        if isinstance(config, Auto) and config is not strategy:
            yield path, f"auto can only be a run's own strategy; name a rule, such as {config.expand().name}"
