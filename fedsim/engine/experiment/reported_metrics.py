"""What a run will report: asked of every goal before anything is started."""

from __future__ import annotations

from fedsim.engine.experiment.components import Experiment
from fedsim.metrics import appearing
from fedsim.metrics.metric import FACTS
from fedsim.metrics.registry import HEADLINES, find, metric_of
from fedsim.server.probe import OWN, shown


def unmeasured(experiment: Experiment, name: str) -> str | None:
    """Return why a run never reports a metric, None where it does, or where only its clients can tell."""
    metric, (facts, told) = metric_of(name), experiment.facts()
    assert metric is not None, f"{name}: was asked for, and is no metric"
    tag = name.partition(".")[2]
    if metric.tagged != bool(tag):
        how = f"{metric.name}.TAG is" if metric.tagged else f"{metric.name} is"
        return f"{name} is never measured: {how} the name"
    lacking = [FACTS[fact] for fact in metric.when if fact not in facts]
    reported = appearing(facts, told)
    if not metric.tagged:
        if name in reported:
            return None
    elif not lacking:
        probe = experiment.scenario.probe
        if probe is None or not metric.name.startswith("probe_"):
            return None
        tags = (OWN, *shown(probe.family, probe.betas, experiment.population))
        return None if tag in tags else f"{name} is never measured in this run: the probe shows {', '.join(tags)}"
    had = [one for one in reported if one in HEADLINES or find(one).when == ("task",)]
    return f"{name} is never measured in this run: it takes {' and '.join(lacking)}; measured are {', '.join(had)}"
