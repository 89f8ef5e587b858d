"""Load a custom strategy: a user's frozen dataclass derived from `Rule` or `Gossip`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any

import numpy as np

from fedsim.core.aggregation_requests import DELTA, MODEL_LAG, ROUNDING_ERROR_PREFIX, LinearSum
from fedsim.core.contracts import (
    ClientRows,
    Cohort,
    Diagnostics,
    Dot,
    PeerRule,
    Rule,
    Strategy,
    SumRequest,
    Sums,
    Vector,
)
from fedsim.plugins.client_hooks import check_hook_class
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    check_plugin_subclass,
)
from fedsim.plugins.instruction_checks import add_instruction_checks
from fedsim.plugins.reference import PluginRef
from fedsim.plugins.server_methods import (
    check_reported_metrics,
    check_step_result,
    wrap_server_method,
    wrap_server_methods,
)

RULE_METHODS = {"start": ("params", "population"), "ask": ("state", "cohort"), "step": ("state", "cohort", "sums")}
"""The methods that the engine calls on a rule, and their arguments."""
GOSSIP_METHODS = {"start": ("world",), "select_training_clients": ("state", "world", "round", "present")}
FLOWER_STRATEGY_ADVICE = (
    "is a Flower strategy. Select one of Flower's built-in strategies with `{name: stock, flower: FedAdam}`, or run "
    "your own inside its app with `fedsim flower-app PATH --participation ...`"
)
PEER_RULE_ADVICE = (
    "derives from PeerRule, which defines no round. Derive it from fedsim.strategies.gossip.Gossip, or keep "
    "`name: gossip` and give `strategy.average` or `strategy.topology` a function"
)
OPTIONAL_METHODS = (
    "find_problems",
    "needs_probabilities",
    "get_option_needing_independence",
    "get_stored_update_mean",
)


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's strategy class and return its config class for `strategy: {name: ...}`."""
    from fedsim.strategies.gossip import Gossip

    target_class = plugin_ref.target if isinstance(plugin_ref.target, type) else type(plugin_ref.target)
    if any(base.__module__.startswith("flwr.") for base in target_class.__mro__):
        raise build_invalid_plugin_error(extension_point, plugin_ref, FLOWER_STRATEGY_ADVICE)
    if issubclass(target_class, PeerRule) and not issubclass(target_class, Gossip):
        raise build_invalid_plugin_error(extension_point, plugin_ref, PEER_RULE_ADVICE)
    cls = check_plugin_subclass(extension_point, plugin_ref, (Rule, Gossip), "a rule must define start, ask and step")
    methods = RULE_METHODS if issubclass(cls, Rule) else GOSSIP_METHODS
    for name, arguments in methods.items():
        try:
            inspect.signature(getattr(cls, name)).bind(None, *arguments)  # None stands for self
        except TypeError:
            signature = inspect.signature(getattr(cls, name))
            raise build_invalid_plugin_error(
                extension_point,
                plugin_ref,
                f"defines {name}{signature}, but fedsim calls it with ({', '.join(arguments)})",
            ) from None
    label = str(plugin_ref.text)
    checked = wrap_server_methods(cls, methods, label)
    checked["build_diagnostics"] = _add_checks_to_diagnostics(plugin_ref, cls)
    if issubclass(cls, Rule):
        check_hook_class(extension_point, plugin_ref, cls)
        build_instructions = wrap_server_method(cls.build_instructions, label)
        checked["build_instructions"] = add_instruction_checks(build_instructions, plugin_ref)
        checked["ask"] = _add_checks_to_ask_method(plugin_ref, cls)
        checked["step"] = _add_checks_to_step_method(plugin_ref, cls)
        checked["__post_init__"] = _add_implied_defaults(cls)
    # Seeding takes time, and fedsim's own methods draw nothing from the global generators.
    for name in ("build_diagnostics", "build_instructions"):
        if getattr(cls, name, None) is getattr(Rule, name):
            del checked[name]
    return build_plugin_config(
        extension_point, plugin_ref, "name", cls, methods=checked, wrapped_methods=OPTIONAL_METHODS
    )


def _add_implied_defaults(cls: type[Rule]) -> Callable[[Rule], None]:
    # The user's own `__post_init__` need not call that of `Rule`.
    def initialize(self: Rule) -> None:
        self.apply_implied_defaults()
        cls.__post_init__(self)

    return initialize


def _add_checks_to_diagnostics(plugin_ref: PluginRef, cls: type[Strategy]) -> Callable[..., Any]:
    build = wrap_server_method(cls.build_diagnostics, str(plugin_ref.text))
    where = f"{plugin_ref.text}: {plugin_ref.location}: build_diagnostics"

    @wraps(cls.build_diagnostics)
    def checked_build(self: Strategy, state: Any, cohort: Cohort) -> Diagnostics:
        result = build(self, state, cohort)
        if not isinstance(result, Diagnostics):
            return Diagnostics(check_reported_metrics(result, where))
        # A name with a tag is that of a registered metric.
        plain = {name: value for name, value in result.values.items() if "." not in str(name)}
        return replace(result, values={**result.values, **check_reported_metrics(plain, where)})

    return checked_build


def _add_checks_to_ask_method(plugin_ref: PluginRef, cls: type[Rule]) -> Callable[..., Any]:
    """Wrap a custom rule's `ask` method to validate the sums that it requests. Errors name the user's code."""
    ask = wrap_server_method(cls.ask, str(plugin_ref.text))

    @wraps(cls.ask)
    def checked_ask(self: Rule, state: Any, cohort: Cohort) -> Any:
        result = ask(self, state, cohort)
        if not isinstance(result, Mapping):
            raise _build_plugin_error(
                plugin_ref, f"ask() must return a dict of named requests such as LinearSum, got {type(result).__name__}"
            )
        for name, request in result.items():
            if not isinstance(request, SumRequest):
                kinds = "a LinearSum, Dot, ClientRows or ClientDots"
                raise _build_plugin_error(
                    plugin_ref, f"ask: {name!r} must be {kinds}, got {_describe_value_for_error(request)}"
                )
            if isinstance(request, ClientRows) and self.linear:
                raise _build_plugin_error(
                    plugin_ref,
                    f"ask: {name!r} requests individual client updates (ClientRows); set linear = False on the class",
                )
            if _sums_further_array(request) and _has_coefficients(self):
                text = f"ask: {name!r} sums the array {request.of!r}, not the updates; set linear = False on the class"
                raise _build_plugin_error(plugin_ref, text)
            if request.over == "cohort" and not isinstance(request, Dot):
                for coefficients in request.coefficients:
                    if np.shape(coefficients) != (len(cohort),):
                        text = f"of shape {np.shape(coefficients)} for {len(cohort)} clients"
                        raise _build_plugin_error(
                            plugin_ref, f"ask: {name!r} has coefficients {text}; give one coefficient per client"
                        )
            if request.reads_stored_updates and not self.stores_updates:
                text = (
                    "the clients' previous updates; set stores_updates = True on the class so that clients store them"
                )
                raise _build_plugin_error(plugin_ref, f"ask: {name!r} uses {text}")
        return result

    return checked_ask


def _sums_further_array(request: SumRequest) -> bool:
    is_update = request.of in (DELTA, MODEL_LAG) or request.of.startswith(ROUNDING_ERROR_PREFIX)
    return isinstance(request, LinearSum) and not is_update


def _has_coefficients(rule: Rule) -> bool:
    correction = rule.get_correction()
    return rule.linear and (correction is None or correction.linear)


def _add_checks_to_step_method(plugin_ref: PluginRef, cls: type[Rule]) -> Callable[..., Any]:
    """Wrap a custom rule's `step` so that it raises an error if the update has the wrong shape or is not finite."""
    step = wrap_server_method(cls.step, str(plugin_ref.text))

    @wraps(cls.step)
    def checked_step(self: Rule, state: Any, cohort: Cohort, sums: Sums) -> Any:
        result = check_step_result(step(self, state, cohort, sums), f"{plugin_ref.text}: {plugin_ref.location}: step")
        if result[1] is None:
            return result
        # Without a model, only the sums tell d. Dot products have length 1, and further uploads any length.
        lengths = [np.shape(total)[-1] for total in sums.values() if np.shape(total)]
        length = max(lengths, default=1)
        if _has_coefficients(self):
            # fedsim also calls such a rule with unit vectors, which are shorter than the model.
            lengths = []
        elif cohort.server.layout.size:
            length = cohort.server.layout.size
        shape = np.shape(result[1])
        if len(shape) != 1 or (length > 1 and shape[0] not in (length, *lengths)):
            raise _build_plugin_error(
                plugin_ref,
                f"step: the update must be of shape ({length},) or None, got {_describe_value_for_error(result[1])}",
            )
        if bad := _count_non_finite_update_entries(result[1], sums):
            raise _build_plugin_error(
                plugin_ref, f"step: {bad} of {np.size(result[1])} numbers of the update are not finite"
            )
        return result

    return checked_step


def _count_non_finite_update_entries(update: Vector, sums: Sums) -> int:
    """Count the NaN and infinite entries that a custom rule introduced into its model update.

    Return 0 if the sums of client updates that the rule received were already non-finite.
    """
    bad = np.size(update) - int(np.isfinite(update).sum())
    # If the clients diverged, the rule is not at fault.
    return bad if bad and all(np.isfinite(total).all() for total in sums.values()) else 0


def _describe_value_for_error(value: Any) -> str:
    return f"shape {value.shape}" if isinstance(value, np.ndarray) else type(value).__name__


def _build_plugin_error(plugin_ref: PluginRef, text: str) -> PluginError:
    return PluginError(f"{plugin_ref.text}: {plugin_ref.location}: {text}")


EXTENSION_POINT = ExtensionPoint(
    "fedsim.strategies",
    "a strategy: a frozen dataclass derived from fedsim.core.Rule, with the methods start, ask and step",
    build_config_class,
)
"""The extension point for `strategy: {name: ...}`."""
