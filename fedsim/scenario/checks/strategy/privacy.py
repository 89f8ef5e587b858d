"""Check the keys `server_noise` and `dp_delta`, and choose the analysis of central privacy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.core.client_hooks import overrides
from fedsim.core.strategy_traits import read_traits
from fedsim.models.config import Model
from fedsim.models.traits import read_model_traits
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.participation.faults import Faults
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.uniform import Uniform
from fedsim.personal.ditto import Ditto
from fedsim.personal.pfedme import PFedMe
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario.checks.privacy_validity import find_invalid_parts
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.client_hooks import list_client_hooks
from fedsim.strategies.fedavg import FedAvg

NOISE_KEY = ("strategy", "server_noise")
DELTA_KEY = ("strategy", "dp_delta")
METHODS_WITH_STATELESS_UPDATES = (Ditto, PFedMe)
"""The personalization methods whose shared update does not depend on the client's earlier rounds."""


@register_check("strategy.server_noise", for_each_strategy=True)
def check_sensitivity_is_known(strategy: Strategy) -> ProblemIterator:
    """Reject differential privacy noise if the maximum influence of one client on the aggregate is unknown."""
    if type(strategy) is not FedAvg:
        yield (
            NOISE_KEY,
            "is not available in a subclass of fedavg, because the noise is calibrated "
            "to the built-in aggregation; use fedavg itself, or remove this key",
        )
    traits = read_traits(strategy)
    if traits.normalise == "inverse_probability" and traits.probabilities == "estimated":
        yield (
            NOISE_KEY,
            "needs a bound on each client's weight, but `probabilities: estimated` gives no such bound; "
            "give the probabilities as a list",
        )


@register_check("strategy.server_noise", for_each_strategy=True)
def check_noise_has_clipping_norm(strategy: Strategy, client: LocalTrainingConfig) -> ProblemIterator:
    """Require a clipping norm for differential privacy noise, because the noise is a multiple of that norm."""
    if client.clip_update is None:
        yield NOISE_KEY, "is a multiple of client.clip_update, the clipping norm; set client.clip_update too"


@register_check("strategy.dp_delta", for_each_strategy=True)
def check_noise_multiplier_range(strategy: Strategy) -> ProblemIterator:
    """Require a noise multiplier in the range that the privacy accountant supports."""
    noise = read_traits(strategy).server_noise
    if not 0.1 <= noise <= 1e6:
        yield DELTA_KEY, f"needs server_noise between 0.1 and 1e6, got {noise:g}"


@register_check("strategy.dp_delta", for_each_strategy=True)
def check_every_sampled_client_replies(
    strategy: Strategy, devices: Devices | None, faults: Faults | None, on_client_error: str
) -> ProblemIterator:
    """Reject privacy accounting if sampled clients can drop out, because of deadlines, faults or errors."""
    if devices is not None or faults is not None or on_client_error == "drop":
        yield (
            DELTA_KEY,
            "privacy accounting assumes that every sampled client replies; "
            "remove `devices`, `faults` and `on_client_error: drop`",
        )


@register_check("strategy.dp_delta", for_each_strategy=True)
def check_accountant_assumptions(
    strategy: Strategy, participation: Participation, client: LocalTrainingConfig, model: Model
) -> ProblemIterator:
    """Reject settings for which the reported privacy budget (epsilon) would not be a valid bound."""
    yield from ((DELTA_KEY, text) for text in find_unmet_privacy_assumptions(strategy, participation, client, model))


def find_unmet_privacy_assumptions(
    strategy: Strategy, participation: Participation, client: LocalTrainingConfig, model: Model
) -> Iterator[str]:
    """Yield an error message for each assumption of the privacy accountant that a scenario violates."""
    yield from _check_client_sampling_for_privacy(strategy, participation)
    if read_model_traits(model).buffers == "local":
        yield (
            "cannot be combined with model.buffers: local, because the global model would hold the clients' buffers "
            "(such as BatchNorm statistics) without clipping or noise; use buffers: frozen"
        )
    if type(participation) is Uniform and (key := _find_stateful_client_option(client)):
        # With a fixed cohort size, one client's participation displaces another's. A client that remembers its
        # rounds can therefore reveal earlier samples, and amplification needs them secret. Under Poisson sampling
        # the other clients' draws are independent, and the bound holds for each history of the protected client.
        yield (
            f"cannot be combined with client.{key} under uniform participation: state that clients keep between rounds "
            "can reveal who was sampled earlier; use bernoulli or full participation"
        )


def explain_withheld_epsilon(scenario: Any) -> str | None:
    """Return why a scenario that is accepted with `dp_delta` reports no epsilon, or None if it reports one."""
    if read_traits(scenario.strategy).dp_delta is None:
        return None
    if invalid := next(find_invalid_parts(vars(scenario), "central"), None):
        path, reason = invalid
        return f"of {'.'.join(path)}: {reason}"
    # A stored scenario is not checked again, so the bound must not rest on those checks.
    settings = scenario.strategy, scenario.effective_participation, scenario.client, scenario.model
    return next((f"it {text}" for text in find_unmet_privacy_assumptions(*settings)), None)


def find_secret_sampling(scenario: Any) -> Literal["poisson", "fixed size"] | None:
    """Return the sampling that amplifies central privacy, or None if the cohorts must count as public."""
    participation = scenario.effective_participation
    rule = scenario.strategy
    changes_cohort = scenario.effective_devices or scenario.faults or scenario.evaluate.held_out is not None
    if changes_cohort or participation.has_modulation_or_selection or scenario.effective_privacy.bands > 1:
        return None
    divides = read_traits(rule).divides_by_participants
    # The round in which a run reaches `stop.max_bytes` reveals how much its cohorts sent.
    stops_by_bytes = scenario.stop is not None and scenario.stop.max_bytes is not None
    # Subclasses do not count, because they can sample in any way.
    if type(participation) is Bernoulli:
        return None if divides or stops_by_bytes else "poisson"
    if type(participation) is not Uniform or (divides and rule.weights != "uniform"):
        return None
    hooks = list_client_hooks(scenario)
    if stops_by_bytes and any(overrides(hook, "mask_parameters") for hook in hooks):
        return None
    hooks_keep_state = any(hook.stored_vectors or overrides(hook, "declare_state") for hook in hooks)
    has_state = (
        hooks_keep_state or _find_stateful_client_option(scenario.client) or _personal_state_shapes_updates(scenario)
    )
    return None if has_state or scenario.on_client_error == "drop" else "fixed size"


def _personal_state_shapes_updates(scenario: Any) -> bool:
    method = scenario.personalization
    if method is None:
        return False
    has_private_tensors = scenario.model.private_tensor_patterns or (method.private and not method.freezes)
    return bool(has_private_tensors) or type(method) not in METHODS_WITH_STATELESS_UPDATES


def _find_stateful_client_option(client: LocalTrainingConfig) -> str | None:
    """Return the key under `client:` that lets clients keep state between rounds, or None."""
    if client.carry_batches:
        return "carry_batches"
    if client.app is not None:
        return "app"
    return "work" if isinstance(client.work, PluginConfig) else None


def _check_client_sampling_for_privacy(strategy: Strategy, participation: Participation) -> Iterator[str]:
    supported = "needs participation of kind full, uniform, or bernoulli with one probability for all clients"
    by_participants = read_traits(strategy).normalise == "participants"
    kind = type(participation)  # Subclasses do not count, because they can sample in any way.
    if kind not in (Full, Uniform, Bernoulli):
        yield f"{supported}; got {participation.kind}"
    elif isinstance(participation, Bernoulli):
        p = participation.probabilities
        if not (isinstance(p, float | int) or (isinstance(p, tuple | list) and len(set(p)) == 1)):
            yield f"{supported}; in this scenario, the probabilities differ"
        elif by_participants:
            yield (
                "needs `normalise: population` or `inverse_probability` with bernoulli participation, because "
                "`normalise: participants` divides by the cohort size, which the noise does not protect"
            )
    elif kind is Uniform and by_participants and strategy.weights != "uniform":
        yield (
            "needs `weights: uniform` with `normalise: participants`, because the sum is divided by the "
            "participants' total weight, which the noise does not protect"
        )
    if participation.has_modulation_or_selection:
        yield "cannot be combined with participation.modulate or participation.select; remove them"
