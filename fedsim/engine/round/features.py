"""List the features of a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fedsim.core.update_age import read_max_update_age
from fedsim.engine.round.averaging import AverageModels
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.classes import ReportClasses
from fedsim.engine.round.departed_clients import WarnOfDepartedClients
from fedsim.engine.round.diagnostics import AuditMemory, CustomMetrics, Probe, RecordScalars, ReportStaleness
from fedsim.engine.round.early_stopping import StopConditions
from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.forgotten_updates import CheckUpdateAges
from fedsim.engine.round.groups import ReportGroups
from fedsim.engine.round.label_shift import ReportLabelShift
from fedsim.engine.round.limits import ReportLimits
from fedsim.engine.round.log_time import KeepLogTime
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.next_start import AnnounceBufferedStart, has_time_budget
from fedsim.engine.round.overflow import StopAfterOverflows
from fedsim.engine.round.personal_evaluation import PersonalEvaluation
from fedsim.engine.round.privacy import PrivacyAccount
from fedsim.engine.round.robustness import Robustness
from fedsim.engine.round.selection import RunSelection
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.engine.round.step_warnings import StepWarnings
from fedsim.engine.round.unchanged_model import PauseReporter
from fedsim.engine.round.unused_clients import WarnOfUnusedClients
from fedsim.engine.round.uploads import ReportUploads
from fedsim.metrics.metric import Metric


def list_features(loop: AnyRoundLoop, metrics: Sequence[Metric], callbacks: Callbacks) -> Iterator[RoundFeature]:
    """Yield the features in the order in which they run. Those that read metrics follow those that add them."""
    experiment = loop.experiment
    scenario = loop.experiment.scenario
    if scenario.buffered_server is None:
        yield KeepLogTime(loop)
    if scenario.buffered_server is not None and has_time_budget(loop):
        yield AnnounceBufferedStart(loop)
    if isinstance(loop, ServerLoop):
        if scenario.server.average_rounds is not None:
            yield AverageModels(loop, scenario.server.average_rounds)
        if probe := experiment.create_bias_variance_probe():
            yield Probe(loop, probe)
        yield RecordScalars(loop)
        yield RunSelection(loop)
        yield Robustness(loop)
        yield StepWarnings(loop)
        if max_age := read_max_update_age(scenario.strategy):
            yield CheckUpdateAges(max_age)
        elif scenario.strategy.stores_updates:
            yield WarnOfDepartedClients(loop)
        if scenario.buffered_server is not None:
            yield ReportStaleness(loop)
        if scenario.memory.audit is not None:
            yield AuditMemory(loop, scenario.memory.audit)
    else:
        yield from _list_gossip_features(loop)
    yield PersonalEvaluation(loop)
    if experiment.membership is not None:
        yield ReportGroups(loop)
    yield PauseReporter(loop)
    yield WarnOfUnusedClients(loop)
    if experiment.task is not None:
        yield ReportClasses(loop)
    yield ReportLimits(loop)
    yield ReportLabelShift(loop)
    if experiment.privacy_ledger is not None:
        yield PrivacyAccount(loop, experiment.privacy_ledger)
    if metrics:
        yield CustomMetrics(loop, metrics)
    yield StopAfterOverflows(loop)
    yield StopConditions(loop)
    if callbacks:
        yield callbacks
    # Any other feature may ask for an evaluation.
    yield ReportUploads(loop)


def _list_gossip_features(loop: AnyRoundLoop) -> Iterator[RoundFeature]:
    from fedsim.engine.gossip.bias import ReportBias
    from fedsim.engine.gossip.loop import GossipLoop
    from fedsim.engine.gossip.mixing_warnings import MixingWarnings

    assert isinstance(loop, GossipLoop)
    yield RunSelection(loop)
    yield MixingWarnings(loop)
    yield ReportBias(loop)
