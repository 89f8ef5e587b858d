"""Which keys a branch may change. A key that this module does not name is refused."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Literal

from fedsim.core import ScenarioError
from fedsim.core.config.key_history import is_same_setting
from fedsim.core.strategy_traits import read_traits
from fedsim.core.update_age import read_max_update_age
from fedsim.participation.selector import Selector, get_adaptive_selector
from fedsim.scenario import STUDY_SECTIONS, Scenario, to_mapping
from fedsim.scenario.checks.features import has_ready_pace
from fedsim.scenario.checks.idle_options import explain_idle_option
from fedsim.scenario.checks.needs import walk_availability
from fedsim.strategies.clusters.clustered import Clustered
from fedsim.strategies.fedsteer import FedSteer

Kind = Literal["outside training", "rate", "steps", "availability", "rule"]

ANY_VALUE: Mapping[Kind, str] = {
    "outside training": r"name|rounds|metrics|checkpoint|stop|on_divergence|on_client_error|task\.(metrics|score)"
    r"|engine|evaluate(?!\.held_out)",
    "rate": r"client\.(lr|lr_decay|schedule)",
    "steps": r"(groups\..+\.)?client\.local_(steps|epochs)",
    "availability": r"participation|faults|groups\..+\.(participation|joins_at|leaves_at)",
    "rule": r"strategy\.server_schedule",
}
"""The keys that may change, with all keys below them."""
NUMBERS_ONLY: Mapping[Kind, str] = {"outside training": "probe", "availability": "devices", "rule": "strategy"}
"""The sections whose numeric options may change."""
PLAIN_SECTIONS = r"task|groups\..+\.client"
"""The sections for which null means that each of their keys is null."""
ALLOWED = "it may change the rounds, rates, local steps, availability, evaluation and a rule's numeric options"
REMEDY = "to keep only the weights, start a new run with `model.init: {file: FOLDER}`"
MAX_VALUE_LENGTH = 40


@dataclass(frozen=True)
class Change:
    """A dotted key with its values in the parent and in the branch."""

    key: str
    before: Any
    after: Any

    @property
    def is_numeric(self) -> bool:
        """Whether only numbers change. Known probabilities are numbers too."""
        return all(_is_numeric(value) or value in (None, "known") for value in (self.before, self.after))

    @property
    def kind(self) -> Kind | None:
        """What the key controls, or None if no branch may change it."""
        patterns = [*ANY_VALUE.items(), *(NUMBERS_ONLY.items() if self.is_numeric else ())]
        return next((kind for kind, keys in patterns if re.match(rf"({keys})(\.|$)", self.key)), None)

    @property
    def affects_training(self) -> bool:
        """Whether a round may give another model."""
        return self.kind != "outside training"


def _is_numeric(value: Any) -> bool:
    return all(map(_is_numeric, value)) if isinstance(value, list) else type(value) in (int, float)


def list_changes(parent: Scenario, branch: Scenario, round: int) -> list[Change]:
    """Return the keys in which two scenarios differ. Raise ScenarioError if one cannot change after `round`."""
    ignored = dict.fromkeys(STUDY_SECTIONS)
    changes = list(_compare(to_mapping(parent) | ignored, to_mapping(branch) | ignored, ""))
    spent = _list_spent_options(branch, round) | _list_spent_options(parent, round)
    keys_by_reason: dict[str, list[str]] = {}
    for change in changes:
        if reason := _explain_refusal(change, parent, branch) or spent.get(change.key):
            keys_by_reason.setdefault(reason, []).append(change.key)
    if keys_by_reason:
        raise ScenarioError("\n".join(str(refuse(keys, reason)) for reason, keys in keys_by_reason.items()))
    return changes


def refuse(keys: Sequence[str], reason: str) -> ScenarioError:
    """Return the error for keys that a branch cannot change."""
    return ScenarioError(f"{', '.join(keys)}: cannot change in a branch: {reason}; {REMEDY}")


def _compare(before: Any, after: Any, key: str) -> Iterator[Change]:
    if re.fullmatch(PLAIN_SECTIONS, key):
        before = before or {}
        after = after or {}
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        for name in {**before, **after}:
            yield from _compare(before.get(name), after.get(name), f"{key}.{name}" if key else name)
    # Comparing `repr` makes NaN equal to NaN.
    elif not is_same_setting(key.rpartition(".")[2], before, after) and repr(before) != repr(after):
        yield Change(key, before, after)


def _explain_refusal(change: Change, parent: Scenario, branch: Scenario) -> str | None:
    key = change.key
    kind = change.kind
    if key == "strategy.probabilities" and change.after == "estimated":
        return "the parent has kept no estimates, so give a list of probabilities, or run it again with `estimated`"
    if kind is None:
        return ALLOWED
    if kind == "rule" and _raises_update_age(parent, branch):
        age = read_max_update_age(parent.strategy)
        return f"the parent's rule forgets updates after {age} rounds, and a branch can only lower that age"
    if key in ("stop", "stop.metric") and change.after is not None:
        return "the parent has not tracked what this condition needs"
    if kind in ("rate", "steps", "availability") and parent.buffered_server is not None:
        return "a buffered server has updates in flight, which began with the parent's value"
    if kind in ("steps", "availability") and parent.effective_privacy is not None:
        return "the privacy account assumes one value for the whole run"
    if kind == "rule" and parent.effective_privacy != branch.effective_privacy:
        return "the privacy account assumes one value for the whole run"
    if kind == "steps" and parent.client.carry_batches:
        return "with client.carry_batches, a client's position in its data follows from its steps"
    if kind == "rate" and _rescales_residuals(parent):
        return "the residuals of uplink.feedback would need rescaling, unless the parent has `memory.of: update`"
    if kind == "availability" and any(map(_selects_ahead, (parent, branch))):
        return "a selector that is not adaptive plans all cohorts from round 1"
    if kind == "availability" and any(has_ready_pace(one.effective_participation) for one in (parent, branch)):
        return "under `pace: ready`, the checkpoint's position in the log holds only for the parent's fleet and pace"
    has_selector = get_adaptive_selector(parent.participation) is not None
    if key.startswith("participation.select") and has_selector and not change.is_numeric:
        return "the checkpoint holds the state of the parent's selector"
    return None


def explain_idle_change(branch: Scenario, key: str) -> str | None:
    """Return why a key would have no effect in an ordinary run either, or None. The branch follows it as that would."""
    if key in ("strategy.f", "strategy.inner.f") and not read_traits(branch.strategy.rule).needs_f:
        return "it has no effect, because neither the rule nor a pre-aggregation uses it"
    return explain_idle_option(branch, key, ())


def _list_spent_options(scenario: Scenario, round: int) -> dict[str, str]:
    """Return the options that act only in a phase which has ended by `round`, each with its reason."""
    strategy = scenario.strategy
    begins = f"and the branch begins after round {round}"
    if isinstance(strategy, Clustered) and strategy.after is not None and strategy.after < round:
        keys = ("strategy.after", "strategy.clusters", "strategy.distance")
        return dict.fromkeys(keys, f"clients are clustered only in round {strategy.after + 1}, {begins}")
    if isinstance(strategy, FedSteer) and strategy.selection_rounds <= round:
        return {"strategy.selection_rounds": f"the core is chosen by round {strategy.selection_rounds}, {begins}"}
    return {}


def _raises_update_age(parent: Scenario, branch: Scenario) -> bool:
    before = read_max_update_age(parent.strategy)
    after = read_max_update_age(branch.strategy)
    return before is not None and branch.strategy.stores_updates and (after is None or after > before)


def _rescales_residuals(parent: Scenario) -> bool:
    if parent.uplink is None or parent.uplink.feedback == "none":
        return False
    return parent.memory.of != "update"


def _selects_ahead(scenario: Scenario) -> bool:
    return any(isinstance(config, Selector) and not config.is_adaptive for _, config in walk_availability(scenario))


def describe_history(parent: Scenario, round: int, changes: Sequence[Change]) -> str:
    """Return the branch's key `branch`. It names no run, so that the branches of several seeds count as repeats."""
    parts = [
        f"{one.key} from {_shorten(one.before)} to {_shorten(one.after)}" for one in changes if one.affects_training
    ]
    own = f"{', '.join(parts) or 'continued'} after round {round}"
    return own if parent.branch is None else f"{parent.branch}; {own}"


def _shorten(value: Any) -> str:
    text = json.dumps(value, default=str)
    return text if len(text) <= MAX_VALUE_LENGTH else f"sha256:{sha256(text.encode()).hexdigest()[:12]}"
