"""Check that all traces of a run can follow one clock under `pace: ready`."""

from __future__ import annotations

from fedsim.core import ScenarioError, Strategy
from fedsim.participation import Participation
from fedsim.participation.processes.trace import Trace, is_paced_by_training
from fedsim.scenario.checks.features import has_ready_pace
from fedsim.scenario.checks.needs import walk_configs
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("participation")
def check_traces_agree(participation: Participation) -> ProblemIterator:
    """Reject `pace: ready` unless all traces have it, with the same `round_s`."""
    if not has_ready_pace(participation):
        return
    traces = [(path, part) for path, part in walk_configs(participation, ("participation",)) if isinstance(part, Trace)]
    lengths = sorted({trace.round_s for _, trace in traces})
    for path, trace in traces:
        if is_paced_by_training(trace) and len(lengths) > 1:
            listed = " and ".join(f"{length:g}" for length in lengths)
            yield (*path, "pace"), f"`ready` needs one round_s for all traces, but they have {listed}; make them equal"
            return
        if not is_paced_by_training(trace):
            yield (*path, "pace"), "all traces share one clock, and another has `pace: ready`; set it here too"


@register_check("participation", for_each_strategy=True)
def check_contacts_keep_pace(participation: Participation, strategy: Strategy) -> ProblemIterator:
    """Reject `pace: ready` with gossip's timed contacts, which have a clock of their own."""
    if not has_ready_pace(participation):
        return
    from fedsim.graphs.topology import EdgeList

    for path, config in walk_configs(strategy, ("strategy",)):
        if isinstance(config, EdgeList) and config.round_s is not None:
            text = "contacts advance by round_s in each round, so they would fall behind a trace with `pace: ready`"
            yield (*path, "round_s"), f"{text}; use `pace: fixed`, or a fixed graph"


def reject_ready_pace(participation: Participation, feature: str) -> None:
    """Raise ScenarioError under `pace: ready`, for a feature that does not run fedsim's round loop."""
    if has_ready_pace(participation):
        text = f"{feature} needs the schedule in advance, but under `ready` it follows from the training"
        raise ScenarioError(f"participation.pace: {text}; use `pace: fixed`")
