"""Check the `privacy:` section, and reject whatever could make its epsilon false. See `fedsim.core.privacy_kinds`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any

from fedsim.core import ClientHooks, LocalTrainingConfig, Strategy
from fedsim.core.personalization import PersonalMethod
from fedsim.core.privacy_kinds import read_privacy_kinds
from fedsim.core.strategy_traits import read_traits
from fedsim.data.plugin import get_builtin_data_option
from fedsim.data.traits import read_data_traits
from fedsim.models.lora import find_lora
from fedsim.participation.distributions import LabelDirichlet
from fedsim.participation.processes.trace import Trace
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.hook_collection import collect_hooks
from fedsim.privacy.config import ClientSidePrivacy, Privacy
from fedsim.privacy.pld import explain_missing_library
from fedsim.scenario.checks.features import Key
from fedsim.scenario.checks.needs import TAGS, walk_availability, walk_configs
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import ProbeConfig
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.peers import is_gossip
from fedsim.strategies.shorthands.base import FedAvgVariant
from fedsim.task import LearningTask
from fedsim.task.class_options import read_class_options
from fedsim.task.losses.bce import balances_positives
from fedsim.task.pytorch_losses import WEIGHTED_MEAN_COUPLES, has_weighted_mean

WITHOUT_DELTA = "the run works without `privacy.delta`, and then reports no epsilon"
UNRELATED_SECTIONS = frozenset(
    {"privacy", "origin", "evaluate", "probe", "engine", "metrics"}
    | {"compare", "across", "tune", "sweep", "card", "figure"}
)
"""The sections that do not act on a run's training."""
REVIEWED_SECTIONS = frozenset(
    {"data", "model", "task", "client", "participation", "server", "devices", "faults", "uplink", "memory"}
    | {"checkpoint", "stop", "groups"}
)
"""The sections that need no declaration themselves. Any other section must declare its kinds, as a method does."""


def is_weighted_average(rule: Strategy | None) -> bool:
    """Return whether a rule is built in, and is FedAvg's sum with coefficients that are known before training."""
    if not isinstance(rule, FedAvg | FedAvgVariant) or isinstance(rule, PluginConfig):
        return False
    has_fixed_weights = not isinstance(rule, FedAvg) or "central" in rule.privacy_kinds
    return type(rule).__module__.startswith("fedsim.") and has_fixed_weights


@register_check("privacy")
def check_privacy_options(privacy: Privacy, client: LocalTrainingConfig, probe: ProbeConfig | None) -> ProblemIterator:
    """Reject settings under which a kind has no meaning, with or without accounting."""
    has_budget = isinstance(privacy, ClientSidePrivacy) and privacy.budget is not None
    if probe is not None and (privacy.kind != "dp_sgd" or has_budget):
        text = "it samples its own cohorts, and sees the updates before they are clipped and noised"
        yield ("probe",), f"cannot measure a run with this `privacy`, because {text}; remove one of them"
    if privacy.kind == "dp_sgd" and client.accumulate > 1:
        yield ("client", "accumulate"), "does not apply to dp_sgd, which samples one batch; raise batch_size instead"
    if privacy.kind == "dp_sgd" and client.carry_batches:
        yield ("client", "carry_batches"), "does not apply to dp_sgd, which samples every batch anew; remove it"


@register_check("privacy")
def check_examples_are_weighed_alone(privacy: Privacy, task: LearningTask | None) -> ProblemIterator:
    """Reject class weights through which one example changes the gradients of others under DP-SGD."""
    if privacy.kind != "dp_sgd" or task is None:
        return
    if balances_positives(task.loss):
        yield (
            ("task", "loss", "pos_weight"),
            "`balanced` counts the labels of all training data without noise; give a number",
        )
    if not has_weighted_mean(task.loss):
        return
    text = f"dp_sgd clips each example's own gradient, but {WEIGHTED_MEAN_COUPLES}"
    if _balances_classes(task):
        text = f"`balanced` counts the labels of all training data without noise, so give fixed weights. Also, {text}"
    yield ("task", "loss"), text


def _balances_classes(task: LearningTask | None) -> bool:
    return task is not None and read_class_options(task.loss).get("class_weights") == "balanced"


@register_check("privacy")
def check_accountant_is_installed(privacy: Privacy) -> ProblemIterator:
    """Reject `accountant: pld` without its library."""
    is_needed = privacy.accountant == "pld" and privacy.delta is not None
    if is_needed and (problem := explain_missing_library()):
        yield ("privacy", "accountant"), problem


@register_check("privacy", for_each_strategy=True)
def check_one_source_of_noise(privacy: Privacy, strategy: Strategy) -> ProblemIterator:
    """Reject the older keys of central privacy beside the section."""
    for key in ("server_noise", "dp_delta"):
        if isinstance(strategy, FedAvg) and getattr(strategy, key):
            yield ("strategy", key), "is another way to write `privacy: {kind: central}`; keep only one of them"


@register_check("privacy.budget", for_each_strategy=True)
def check_available_clients_train(strategy: Strategy) -> ProblemIterator:
    """Reject a budget if availability does not tell how often a client trains."""
    if is_gossip(strategy) and strategy.asynchronous is not None:
        text = "lets available clients skip rounds, but `privacy.budget` counts every round; remove one of them"
        yield ("strategy", "asynchronous"), text


def check_epsilon_is_valid(sections: Mapping[str, Any], *, per_strategy: bool = False) -> ProblemIterator:
    """Yield (key path, message) for each part of a scenario that the accounting of `privacy.delta` does not cover."""
    privacy = sections.get("privacy")
    if privacy is not None and privacy.delta is not None:
        for path, reason in find_invalid_parts(sections, privacy.kind):
            if path[0] == "strategy" or not per_strategy:
                yield path, f"{reason}; {WITHOUT_DELTA}"


def find_invalid_parts(sections: Mapping[str, Any], kind: str) -> ProblemIterator:
    """Yield (key path, reason) for each part of a scenario under which a kind's epsilon could be false."""
    rejected: set[Key] = set()
    for path, name, method in _list_methods(sections):
        if (reason := explain_invalid_method(method, kind)) and path not in rejected:
            rejected.add(path)
            yield path, f"{name} {reason}"
    client, uplink, server = (sections.get(name) for name in ("client", "uplink", "server"))
    if client is not None and client.timeout_s is not None:
        yield ("client", "timeout_s"), "whether a client times out can depend on its data, which epsilon does not cover"
    if uplink is not None and uplink.weights == "smoothness":
        yield ("uplink", "weights"), "smoothness constants are computed from the clients' data without noise"
    if kind != "central":
        return
    if uplink is not None:
        yield ("uplink",), "a decoded update can be longer than the clipping norm, to which central noise is scaled"
    if server is not None and server.kind == "buffered":
        yield (
            ("server", "kind"),
            "a buffered server can sum several updates of one client, but central noise covers one",
        )
    strategy = sections.get("strategy")
    if (
        strategy is not None
        and not is_weighted_average(strategy.rule)
        and not any(p[0] == "strategy" for p in rejected)
    ):
        yield ("strategy", "name"), "central noise is scaled to the built-in FedAvg's sum, and fits no other rule"


def explain_invalid_method(method: Any, kind: str) -> str | None:
    """Return why a method would make the epsilon of this kind of privacy invalid, or None."""
    kinds = read_privacy_kinds(method)
    if kind not in kinds:
        declared = f"only {' and '.join(kinds)}" if kinds else "none"
        return (
            f"could read or send the clients' data in a way that the noise of {kind} does not cover "
            f"(its class declares {declared} in `privacy_kinds`)"
        )
    if any(getattr(method, need, False) for need in ("needs_full_gradient", "needs_fisher", "needs_initial_loss")):
        return "reads the clients' data outside the training that the noise covers"
    if isinstance(method, ClientHooks) and method.hook_order <= Privacy.hook_order:
        return (
            f"would run before the clipping and the noise, because its `hook_order` is not above {Privacy.hook_order}"
        )
    # Personal state is never sent. But under dp_sgd, private layers that took further steps would shape later updates.
    if getattr(method, "trains_offline", False) and (kind == "dp_sgd" or isinstance(method, ClientHooks)):
        return "trains absent clients, and these trainings are not charged"
    return None


def _list_methods(sections: Mapping[str, Any]) -> Iterator[tuple[Key, str, Any]]:
    """Yield each object that must declare its kinds, with its key and its name."""
    for section, config in sections.items():
        if section in UNRELATED_SECTIONS or not is_dataclass(config):
            continue
        parts = list(walk_configs(config, (section,)))
        for path, part in parts:
            is_method = isinstance(part, ClientHooks | Strategy | PersonalMethod) or hasattr(part, "privacy_kinds")
            is_new_section = part is config and section not in REVIEWED_SECTIONS
            if is_method or is_new_section or path[-1] == "select" or getattr(part, "sends_scalars", False):
                yield *_locate(path, part), part
        walked = {id(part) for _, part in parts}
        implied = collect_hooks(config)
        # The hooks of `participation` are those of its selector.
        selector = getattr(config, "select", None) if section == "participation" else None
        owner = _locate((section,), config) if selector is None else _locate((section, "select"), selector)
        yield from ((*owner, part) for part in implied if part and id(part) not in walked)
    if "model" in sections and (lora := find_lora(sections["model"])) is not None:
        yield ("model", "lora", "method"), lora.method, lora.method_implementation


def _locate(path: Key, config: Any) -> tuple[Key, str]:
    tag = next((tag for tag in (*TAGS, "how") if hasattr(config, tag)), None)
    return (path, ".".join(path)) if tag is None else ((*path, tag), str(getattr(config, tag)))


def list_uncovered_uses(scenario: Any) -> Iterator[tuple[str, str]]:
    """Yield (key, what it does) for each use of the data without noise that a run with accounting accepts."""
    if read_data_traits(scenario.data).normalise == "channel":
        yield "data.normalise", "computes each channel's mean and deviation from all clients' data"
    if read_data_traits(scenario.data).normalise == "client":
        yield "data.normalise", "computes each column's mean and deviation from all examples of a client"
    if get_builtin_data_option(scenario.data, "scale_label"):
        yield "data.scale_label", "computes the label's mean and deviation from the clients' data"
    if get_builtin_data_option(scenario.data, "ids"):
        yield "data.ids", "lists the IDs that occur in all clients' data"
    if read_data_traits(scenario.data).missing == "impute":
        yield "data.missing", "fills empty cells with statistics of all clients' data"
    if _balances_classes(scenario.task):
        yield "task.loss.class_weights", "counts the labels of all clients' data"
    if scenario.task is not None and balances_positives(scenario.task.loss):
        yield "task.loss.pos_weight", "counts the labels of all clients' data"
    for path, part in walk_availability(scenario):
        if isinstance(part, LabelDirichlet):
            yield ".".join(path), "chooses the cohorts from the clients' labels"
        elif isinstance(part, Trace) and part.tie:
            yield ".".join((*path, "tie")), "chooses the cohorts from the clients' labels"
    if scenario.stop is not None and scenario.stop.metric is not None:
        yield "stop.metric", "chooses the last round from a metric"
    if scenario.server.examples is not None:
        yield "server.examples", "gives the server examples"
    elif read_traits(scenario.strategy.rule).num_server_examples:
        yield "strategy.root_examples", "gives the server examples"
