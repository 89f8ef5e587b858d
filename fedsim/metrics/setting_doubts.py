"""The doubts that follow from a run's settings, given as text by dotted key and without the nulls.

A view has only this text of a stored run. A new run uses the same functions, so that both get the same marks.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from fedsim.metrics.doubts import OWN_RULE, PLAIN_STEPS, REMEMBERED, SAME_PHASE

MEMORYLESS = frozenset({"full", "bernoulli", "uniform", "groups", "all_of"})
"""The kinds of participation whose cohort does not depend on the earlier ones."""

_KIND = re.compile(r"(groups\..+\.)?participation\.(.+\.)?(?<!modulate\.)kind")
_PHASE = re.compile(r"(groups\..+\.)?participation\.(.+\.)?phase")
_OWN_LENGTH = re.compile(r"groups\..+\.client\.local_(steps|epochs)")
_MAY_REMEMBER = re.compile(r"(strategy\.correction|client\.(app|hooks)|personal)(\..+)?")
_PLAIN_RULES = ("fedavg", "fedprox", "fednova", "fedbuff", "fedasync")
_PLAIN_TAG = re.compile(rf"({'|'.join(_PLAIN_RULES)})(_(uniform|examples|[\d.]+))*(-\d+)?")
_SERVER_SIDE_RULES = (
    *("fedau", "fedvarp", "fedstale", "fedstale_recent", "mifa", "fedar", "ca2fl", "ace", "fedstale_async"),
    *("fedavgm", "fedavg_muon", "fedadam", "fedadagrad", "fedyogi"),
)
"""What these rules remember does not enter a client's training."""
_STATELESS_CLIENTS = {
    "strategy.name": (*_PLAIN_RULES, *_SERVER_SIDE_RULES),
    "client.work.name": ("sgd",),
    "client.objective.name": ("feddecorr", "fedlc", "fedntd", "fedrs"),
    "uplink.feedback": ("none",),
    "model.buffers": ("average",),
}


def list_kinds(settings: Mapping[str, str]) -> list[str]:
    """Return the kind of each participation process, including those inside others."""
    return [value for key, value in settings.items() if _KIND.fullmatch(key)]


def doubt_variance(
    settings: Mapping[str, str], probed: str | None = None, *, has_independent_rounds: bool = False
) -> str | None:
    """Return a doubt if who takes part is tied to what a rule or its clients remember.

    The free estimate takes the participants for a fair sample, and the probe joins the present state to cohorts of
    other times. Where rounds are linked, both hold only for a plain mean. Even a server's momentum, or weights of 1/p,
    fit the model to the lasting clients enough to halve the estimate.

    Parameters
    ----------
    probed : the tag of a rule that the probe measures, or None for the free estimate.
    has_independent_rounds : whether the cohorts of a user's process have shown no link between rounds.

    Examples
    --------
    >>> settings = {"strategy.name": "fedau", "participation.kind": "markov"}
    >>> [doubt_variance(settings, probed) is None for probed in (None, "this", "mifa", "fedavg")]
    [False, False, False, True]
    """
    if has_independent_rounds or not may_link_rounds(settings):
        return None
    if not _is_plain_mean(settings, probed or OWN_RULE) or _may_clients_remember(settings):
        return REMEMBERED
    if probed and any(_PHASE.fullmatch(key) and value in ("turns", "inactive") for key, value in settings.items()):
        return SAME_PHASE
    return None


def may_link_rounds(settings: Mapping[str, str]) -> bool:
    """Return whether a cohort may depend on the earlier ones."""
    return settings.get("server.kind") == "buffered" or not MEMORYLESS.issuperset(list_kinds(settings))


def _is_plain_mean(settings: Mapping[str, str], tag: str) -> bool:
    if tag != OWN_RULE:
        return bool(_PLAIN_TAG.fullmatch(tag))
    return (
        settings.get("strategy.name", "fedavg") in _PLAIN_RULES
        and settings.get("strategy.normalise", "participants") == "participants"
        and not any(key.startswith("strategy.server_optimizer") for key in settings)
    )


def _may_clients_remember(settings: Mapping[str, str]) -> bool:
    if any(_MAY_REMEMBER.fullmatch(key) and value != "[]" for key, value in settings.items()):
        return True
    return any(settings[key] not in values for key, values in _STATELESS_CLIENTS.items() if key in settings)


def has_unequal_work(settings: Mapping[str, str], *, has_equal_sizes: bool) -> bool:
    """Return whether the clients may take different numbers of local steps."""
    has_unequal_epochs = "client.local_epochs" in settings and not has_equal_sizes
    return has_unequal_epochs or settings.get("devices.late") == "partial" or any(map(_OWN_LENGTH.fullmatch, settings))


def doubt_gossip_shares(settings: Mapping[str, str]) -> str | None:
    """Return a doubt if gossip's count of steps does not say how far a client has moved its model."""
    if settings.get("client.momentum", "0") != "0":
        return PLAIN_STEPS
    do_steps_differ = settings.get("client.proximal_mu", "0") != "0" or settings.get("client.schedule.by") == "step"
    return PLAIN_STEPS if do_steps_differ and has_unequal_work(settings, has_equal_sizes=False) else None
