"""A *doubt* is the reason why a run's bias, variance or simulated time may be far off.

Its *subject* is `objective_tv`, `sampling_variance` or `virtual_s`. A summary holds it under `SUBJECT.unreliable`. A
doubt that is known before the first round is also sent as a notice, because a running run has no summary. The probe has
a doubt for each rule that it measures, under `probe_marks.TAG.unreliable`.
"""

from __future__ import annotations

import re
from typing import Final

from fedsim.metrics.measured.gossip import OBJECTIVE_TV
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.measured.time import VIRTUAL_S

NOTICE_KINDS = {OBJECTIVE_TV: "unreliable-bias", SAMPLING_VARIANCE: "unreliable-variance", VIRTUAL_S: "unreliable-time"}
WARM_START: Final = "warm_start"
"""The summary's section, and the kind of notice, for the doubt that the initial weights have seen the test set."""
PROBE_MARKS: Final = "probe_marks"
OWN_RULE = "this"

RESCALED = "stored updates are rescaled to a changing learning rate, and that factor counts as weight"
PLAIN_STEPS = "gossip counts all local steps alike, but momentum, a proximal term or a schedule makes them differ"
REMEMBERED = (
    "who takes part depends on the earlier rounds, which also shape this method's updates, so the participants are no "
    "fair sample of all clients"
)
PROBE_MEASURES = "`probe` measures the update's error instead"
SAME_PHASE = "the probe draws all cohorts at one point of the cycle, so it counts their change over time as bias"
UNPLANNED_FAILURES = "clients failed, and the sampling design knows only the failures of `faults`"
UNEQUAL_ROUNDS = "the traces disagree on round_s, so the time counts only the devices' work; give all the same round_s"
OVERRUNS = (
    "rounds that outlast round_s add over 5 % to the time, while the log advances only by round_s; "
    "set `pace: ready` on the trace, or raise round_s"
)
LATER_EVENTS = (
    "the log is also the data, so a round trains on events that lie in its future; for the fleet's times, set "
    "`between` on the trace to a period after the training rows"
)
MIXED_CLOCKS = (
    "this branch does not continue from its parent's time on a log, because it adds or removes the trace, or changes "
    "its round_s or its start"
)

_FROM_DRAWS = re.compile(r"probe_(?:(?:factor_)?(?:bias2|variance)(?:_exact)?|error)(?:\.(.+))?")
_FROM_INFLUENCE = (OBJECTIVE_TV, "group_weight", "attacker_weight", "weight_by_tenth")


def get_subject(metric: str) -> str | None:
    """Return the subject whose doubts concern a metric.

    >>> get_subject("group_weight.phones"), get_subject("test_loss")
    ('objective_tv', None)
    """
    if metric.partition(".")[0] in _FROM_INFLUENCE:
        return OBJECTIVE_TV
    return metric if metric in NOTICE_KINDS else None


def get_probed_rule(metric: str) -> str | None:
    """Return the rule's tag if a metric rests on the cohorts that the probe draws.

    >>> [get_probed_rule(name) for name in ("probe_bias2.fedstale_0.5", "probe_variance", "probe_update_error")]
    ['fedstale_0.5', 'this', None]
    """
    match = _FROM_DRAWS.fullmatch(metric)
    return None if match is None else match[1] or OWN_RULE


def is_held_out_score(metric: str) -> bool:
    """Return whether the doubt of a warm start concerns a metric.

    >>> [is_held_out_score(name) for name in ("test_mae", "client_accuracy_mean", "train_loss")]
    [True, True, False]
    """
    return bool(
        re.match(
            r"(test|latest|personal)_|client_\w+_(mean|min|max|held_out|p\d+)$|(?!train)\w+_(accuracy|loss)", metric
        )
    )


def suggest_probe(doubt: str, rounds: int) -> str:
    """Add the line that turns the probe on, for about twenty of a run's rounds."""
    return f"{doubt}; {PROBE_MEASURES}: add `probe: {{every: {max(1, rounds // 20)}}}` to the scenario"
