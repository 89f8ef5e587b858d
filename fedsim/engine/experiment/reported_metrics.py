"""Check before training that a run will report a given metric, such as a stop condition or a search objective."""

from __future__ import annotations

from fedsim.engine.experiment.components import Experiment
from fedsim.metrics import appearing
from fedsim.metrics.metric import FACTS
from fedsim.metrics.registry import HEADLINES, find_metric, get_metric_definition
from fedsim.server.probe import OWN, select_probed_rules


def explain_missing_metric(experiment: Experiment, name: str) -> str | None:
    """Return why a run never reports a metric. Return None if it does, or if that depends on custom client code."""
    metric, (facts, additional) = get_metric_definition(name), experiment.facts()
    assert metric is not None, f"{name}: is not a metric"
    tag = name.partition(".")[2]
    if metric.tagged != bool(tag):
        correct = f"{metric.name}.TAG" if metric.tagged else metric.name
        return f"{name} is never measured: the name is {correct}"
    lacking = [FACTS[fact] for fact in metric.when if fact not in facts]
    reported = appearing(facts, additional)
    if not metric.tagged:
        if name in reported:
            return None
    elif not lacking:
        probe = experiment.scenario.probe
        if probe is None or not metric.name.startswith("probe_"):
            return None
        tags = (OWN, *select_probed_rules(probe.family, probe.betas, experiment.population))
        return (
            None if tag in tags else f"{name} is never measured in this run: the probe reports only {', '.join(tags)}"
        )
    had = [one for one in reported if one in HEADLINES or find_metric(one).when == ("task",)]
    return f"{name} is never measured in this run: it needs {' and '.join(lacking)}; the run measures {', '.join(had)}"
