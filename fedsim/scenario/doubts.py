"""Find the doubts of `fedsim.metrics.doubts` in a scenario, and whether the probe can settle them."""

from __future__ import annotations

from collections.abc import Iterable

from fedsim.core.config.serialization import serialize_config_value
from fedsim.metrics.doubts import PROBE_MEASURES, suggest_probe
from fedsim.metrics.setting_doubts import MEMORYLESS, doubt_variance, may_link_rounds
from fedsim.participation import Participation
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.scenario.checks.needs import check_needs, walk_configs
from fedsim.scenario.checks.privacy_validity import check_privacy_options
from fedsim.scenario.checks.probe import check_strategy_supports_probe
from fedsim.scenario.paper_names import flatten_settings
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.sections import ProbeConfig


def read_settings(scenario: Scenario, *sections: str) -> dict[str, str]:
    """Return some sections as `fedsim.metrics.setting_doubts` takes them."""
    flat = (flatten_settings(serialize_config_value(getattr(scenario, name)), name) for name in sections)
    return {key: value for section in flat for key, value in section.items() if value != "null"}


def list_linked_processes(scenario: Scenario) -> list[Participation]:
    """Return the processes whose cohorts may depend on the earlier ones."""
    parts = (part for _, part in walk_configs(scenario.effective_participation, ()))
    return [part for part in parts if isinstance(part, Participation) and part.kind not in MEMORYLESS]


def read_variance_settings(scenario: Scenario) -> dict[str, str]:
    """Return what `doubt_variance` reads. The whole participation could hold millions of numbers."""
    settings = {} if scenario.buffered_server is None else {"server.kind": "buffered"}
    for index, process in enumerate(list_linked_processes(scenario)):
        settings[f"participation.{index}.kind"] = str(process.kind)
        if isinstance(process, Cyclic):
            settings[f"participation.{index}.phase"] = process.phase
    if may_link_rounds(settings):
        settings |= read_settings(scenario, "strategy", "client", "personal", "uplink", "model")
    return settings


def mark_probed_rules(
    scenario: Scenario, tags: Iterable[str], *, has_independent_rounds: bool = False
) -> dict[str, dict[str, str]]:
    """Return a summary's section `probe_marks`."""
    settings = read_variance_settings(scenario)
    doubts = {tag: doubt_variance(settings, tag, has_independent_rounds=has_independent_rounds) for tag in tags}
    return {tag: {"unreliable": doubt} for tag, doubt in doubts.items() if doubt}


def add_remedy(doubt: str, scenario: Scenario) -> str:
    """Point to the probe, if the scenario can have it."""
    if scenario.probe is not None:
        return f"{doubt}; {PROBE_MEASURES}"
    probe = ProbeConfig(every=1)
    sections = {**vars(scenario), "participation": scenario.effective_participation, "probe": probe}
    problems = [*check_needs(sections, per_strategy=False), *check_strategy_supports_probe(probe, scenario.strategy)]
    if scenario.privacy is not None:
        problems += check_privacy_options(scenario.privacy, scenario.client, probe)
    return doubt if problems else suggest_probe(doubt, scenario.rounds)
