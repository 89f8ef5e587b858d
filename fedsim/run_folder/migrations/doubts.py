"""Find the doubts of `fedsim.metrics.doubts` that an earlier release did not write into a run's summary.

A view cannot load the scenario, whose files and plugins may be on another machine. So it reads the settings as text,
and doubts whatever they leave open.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

from fedsim.core.releases import FORMATS, RELEASES
from fedsim.metrics.doubts import RESCALED, suggest_probe
from fedsim.metrics.measured.gossip import OBJECTIVE_TV
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.measured.time import VIRTUAL_S
from fedsim.metrics.sampling_summary import UNDECLARED, get_section
from fedsim.metrics.setting_doubts import (
    doubt_gossip_shares,
    doubt_variance,
    has_unequal_work,
    list_kinds,
)
from fedsim.metrics.summary_types import Summary

IGNORED_DESIGN = "the run began before release 0.8, and keeps an estimate that ignores its sampling design"
IGNORED_WORK = "the run began before release 0.8, and does not count the clients' unequal local steps"
IGNORED_WAITING = (
    "the run began before release 0.10, and counts only the devices' work, without the waiting on its trace"
)
_CHANGES_COHORT = re.compile(r"(.+\.)?participation\.(.+\.)?(select|modulate)\..+|devices\.deadline_s|privacy\.budget")
_INDEPENDENT = {"full", "bernoulli", "markov", "cyclic", "groups", "all_of"}
_RESCALING_RULES = ("fedvarp", "mifa", "fedar")
_PROBED_RULES = ("fedavg", "fedavgm", "fedadam", "fedau", "fedstale", "fedvarp", "mifa", "scaffold")
_MAY_EXCLUDE_PROBE = ("uplink.codec", "privacy.kind", "attack.presence", "devices.late")
_ONE = ("1", "1.0")


def infer_doubts(summary: Summary, signature: frozenset[tuple[str, str]]) -> dict[str, str]:
    """Return the doubts by subject. Those in the summary take precedence."""
    doubts = {}
    section = get_section(summary)
    if "mean" in section and not section.get("independent_rounds") and (doubt := _doubt_sample(signature)):
        doubts[SAMPLING_VARIANCE] = doubt
    match summary:
        case {"strategy": "gossip", "objective_tv": {"assumes": _}} if doubt := doubt_gossip_shares(dict(signature)):
            doubts[OBJECTIVE_TV] = doubt
    if (
        isinstance(summary, Mapping)
        and summary.get("rounds")
        and summary.get(VIRTUAL_S) is None
        and _times_trace(signature)
    ):
        doubts[VIRTUAL_S] = IGNORED_WAITING
    return doubts | _infer_before_release_0_8(summary, signature)


@lru_cache(maxsize=1_000)
def _times_trace(signature: frozenset[tuple[str, str]]) -> bool:
    settings = dict(signature)
    has_devices = any(re.match(r"(groups\..+\.)?devices\b", key) for key in settings)
    return has_devices and "trace" in list_kinds(settings) and settings.get("server.kind") != "buffered"


def find_probe_doubt(summary: Summary, signature: frozenset[tuple[str, str]], tag: str) -> str | None:
    """Return the doubt about a probed rule. The settings decide for a run that has written no marks, or none yet."""
    match summary:
        case {"probe_marks": {**marks}}:
            mark = marks.get(tag)
            return str(mark.get("unreliable", "")) if isinstance(mark, Mapping) else None
    return None if get_section(summary).get("independent_rounds") else _doubt_probe(signature, tag)


@lru_cache(maxsize=1_000)
def _doubt_probe(signature: frozenset[tuple[str, str]], tag: str) -> str | None:
    return doubt_variance(dict(signature), tag)


@lru_cache(maxsize=1_000)
def _doubt_sample(signature: frozenset[tuple[str, str]]) -> str | None:
    settings = dict(signature)
    doubt = doubt_variance(settings)
    if doubt is None:
        return None
    rounds = settings.get("rounds", "")
    can_probe = (
        settings.get("strategy.name") in _PROBED_RULES
        and settings.get("participation.select.how", "uniform") == "uniform"
        and settings.keys().isdisjoint(_MAY_EXCLUDE_PROBE)
    )
    return suggest_probe(doubt, int(rounds[:10])) if can_probe and rounds.isdecimal() else doubt


def _infer_before_release_0_8(summary: Summary, signature: frozenset[tuple[str, str]]) -> dict[str, str]:
    match summary:
        case {"strategy": "gossip"}:
            return {}
        case {"objective_tv": _} if not _began_before_release_0_8(summary):
            return {}
        case {"engine": {"kind": "deployment"}}:
            doubts = {SAMPLING_VARIANCE: UNDECLARED}
        case {"client_sizes": {"min": smallest, "max": largest}}:
            doubts = dict(_read_settings(signature, has_equal_sizes=smallest == largest))
        case {"scenario_hash": _}:
            doubts = dict(_read_settings(signature, has_equal_sizes=False))
        case _:
            return {}
    if "mean" not in get_section(summary):
        doubts.pop(SAMPLING_VARIANCE, None)
    return doubts


def _began_before_release_0_8(summary: Summary) -> bool:
    """A resumed run goes on from the sums of its earlier rounds."""
    match summary:
        case {"trained_by": [{"release": str(releases)}, *_]}:
            return releases.split()[0] in ("0.1", *(RELEASES[number] for number in range(1, FORMATS["0.8"])))
    return False


@lru_cache(maxsize=1_000)
def _read_settings(signature: frozenset[tuple[str, str]], *, has_equal_sizes: bool) -> Mapping[str, str]:
    settings = dict(signature)
    doubts = {} if _has_plain_design(settings) else {SAMPLING_VARIANCE: IGNORED_DESIGN}
    if has_unequal_work(settings, has_equal_sizes=has_equal_sizes):
        doubts[OBJECTIVE_TV] = IGNORED_WORK
    elif _rescales_stored_updates(settings):
        doubts[OBJECTIVE_TV] = RESCALED
    return doubts


def _has_plain_design(settings: Mapping[str, str]) -> bool:
    """Return whether clients were independent at constant rates, or one uniform draw gave the cohort."""
    for key, value in settings.items():
        if _CHANGES_COHORT.fullmatch(key) or (key.endswith((".joins_at", "devices.invite")) and value not in _ONE):
            return False
        if "participation." in key and ".phase" in key and value != "uniform":
            return False
    kinds = list_kinds(settings)
    if kinds == ["uniform"]:
        return settings.get("attack.presence") != "always" and not any(key.endswith(".leaves_at") for key in settings)
    return _INDEPENDENT.issuperset(kinds)


def _rescales_stored_updates(settings: Mapping[str, str]) -> bool:
    default = "gradient" if settings.get("strategy.name") in _RESCALING_RULES else "update"
    if settings.get("memory.of", default) != "gradient":
        return False
    if "client.schedule.kind" in settings:
        return settings["client.schedule.kind"] != "constant" and settings.get("client.schedule.by") != "step"
    return settings.get("client.lr_decay", "1") not in _ONE
