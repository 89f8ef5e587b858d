"""Find out before training which metrics a run will report, for example for a stop condition or a search objective."""

from __future__ import annotations

from fedsim.engine.experiment.components import Experiment
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import FACTS
from fedsim.metrics.missing_tenths import explain_unevaluated_tenth
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.scenario.plugins import build_run_catalog, find_plugins
from fedsim.server.probe import OWN_STRATEGY_TAG, select_probed_rules


def explain_missing_metric(experiment: Experiment, name: str) -> str | None:
    """Return the reason why a run will never report the metric `name`.

    Return None if the run reports the metric, or if that depends on the user's own client code.
    """
    facts, additional = experiment.list_used_features_and_metrics()
    catalog = build_run_catalog(experiment.scenario)
    metric = catalog.find(name)
    if metric is None:
        return f"{name} is never measured in this run: neither its `task.metrics` nor its plugins define it"
    if catalog.is_custom(name) and "told" in metric.when and find_plugins(experiment.scenario):
        return None
    if name == SAMPLING_VARIANCE and isinstance(reason := experiment.sampling_variance, str):
        return f"{name} is never measured in this run: {reason}"
    per_client = experiment.client_evaluation
    if per_client is not None and (cause := explain_unevaluated_tenth(name, per_client.description)):
        return f"{name} is never measured in this run: it scores a tenth of all clients, and {cause}"
    tag = name.partition(".")[2]
    if metric.tagged != bool(tag):
        correct = f"{metric.name}.TAG" if metric.tagged else metric.name
        return f"{name} is never measured: the name is {correct}"
    if "groups" in metric.when and (groups := experiment.scenario.groups):
        if tag not in groups:
            return f"{name} is never measured in this run: the groups are {', '.join(groups)}"
        if name in additional:
            return None
    missing_features = [FACTS[fact] for fact in metric.when if fact not in facts]
    reported = catalog.list_reported(facts, additional)
    if not metric.tagged:
        if name in reported:
            return None
    elif not missing_features:
        probe = experiment.scenario.probe
        if probe is None or not metric.name.startswith("probe_"):
            return None
        tags = (OWN_STRATEGY_TAG, *select_probed_rules(probe.family, probe.betas, experiment.population))
        return (
            None if tag in tags else f"{name} is never measured in this run: the probe reports only {', '.join(tags)}"
        )
    available = [other for other in reported if other in MAIN_METRICS or catalog.require(other).when == ("task",)]
    needs = " and ".join(missing_features)
    return f"{name} is never measured in this run: it needs {needs}; the run measures {', '.join(available)}"
