"""Report the doubts about a run's bias and variance; see `fedsim.metrics.doubts`."""

from __future__ import annotations

from fedsim.core.strategy_traits import read_traits
from fedsim.engine.experiment import Experiment
from fedsim.engine.round.log_time import find_time_doubt
from fedsim.metrics import Notice
from fedsim.metrics.doubts import NOTICE_KINDS, RESCALED
from fedsim.metrics.measured.gossip import OBJECTIVE_TV
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.measured.time import VIRTUAL_S
from fedsim.metrics.setting_doubts import doubt_gossip_shares
from fedsim.scenario.doubts import read_settings
from fedsim.server.sampling_variance import EstimateSamplingVariance


def build_doubt_notices(experiment: Experiment, run: str) -> list[Notice]:
    """Return a notice for each doubt that is known before the first round."""
    doubts = {OBJECTIVE_TV: _find_bias_doubt(experiment), VIRTUAL_S: find_time_doubt(experiment)}
    if isinstance(experiment.sampling_variance, EstimateSamplingVariance) and experiment.branch is not None:
        doubts[SAMPLING_VARIANCE] = experiment.branch.doubt
    return [Notice(run=run, round=0, kind=NOTICE_KINDS[name], text=text) for name, text in doubts.items() if text]


def summarize_bias(experiment: Experiment) -> dict[str, str]:
    """Return the summary's section `objective_tv`. Views take a summary without it for one of an earlier release."""
    section = {"assumes": "small learning rates"}
    if doubt := _find_bias_doubt(experiment):
        section["unreliable"] = doubt
    return section


def _find_bias_doubt(experiment: Experiment) -> str | None:
    if experiment.branch is not None and experiment.branch.doubt:
        return experiment.branch.doubt
    strategy = experiment.scenario.strategy
    if experiment.gossip_settings is not None:
        if read_traits(strategy).tracking:
            return "with `tracking`, a client's steps also follow the others' gradients"
        return doubt_gossip_shares(read_settings(experiment.scenario, "client", "devices", "groups"))
    if strategy.rule is None or not strategy.rule.linear:
        return None
    return RESCALED if experiment.rescales_stored_updates else None
