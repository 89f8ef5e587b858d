"""The doubts that follow from a run's settings, given as text by dotted key and without the nulls.

A view has only this text of a stored run. A new run uses the same functions, so that both get the same marks.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from fedsim.metrics.doubts import PLAIN_STEPS

MEMORYLESS = frozenset({"full", "bernoulli", "uniform", "groups", "all_of"})
"""The kinds of participation whose cohort does not depend on the earlier ones."""

_KIND = re.compile(r"(groups\..+\.)?participation\.(.+\.)?kind")
_OWN_LENGTH = re.compile(r"groups\..+\.client\.local_(steps|epochs)")
_MAY_REMEMBER = re.compile(r"(strategy\.(correction|server_optimizer)|client\.(app|hooks)|personal)(\..+)?")
_PLAIN_VALUES = {
    "strategy.name": ("fedavg", "fedprox", "fednova"),
    "strategy.normalise": ("participants",),
    "client.work.name": ("sgd",),
    "client.objective.name": ("feddecorr", "fedlc", "fedntd", "fedrs"),
    "uplink.feedback": ("none",),
    "model.buffers": ("average",),
}


def list_kinds(settings: Mapping[str, str]) -> list[str]:
    """Return the kind of each participation process, including those inside others."""
    return [value for key, value in settings.items() if _KIND.fullmatch(key)]


def is_plain_averaging(settings: Mapping[str, str]) -> bool:
    """Return whether the server applies the participants' mean, and neither it nor a client remembers earlier rounds.

    Only then does the estimate of the variance hold for clients that stay for many rounds. Even a server's momentum,
    or weights of 1/p, fit the model to those clients enough to halve it.

    >>> is_plain_averaging({"strategy.name": "fedavg"}), is_plain_averaging({"strategy.name": "fedau"})
    (True, False)
    """
    if any(_MAY_REMEMBER.fullmatch(key) and value != "[]" for key, value in settings.items()):
        return False
    return all(settings[key] in values for key, values in _PLAIN_VALUES.items() if key in settings)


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
