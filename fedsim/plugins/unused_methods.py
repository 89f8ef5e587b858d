"""Find the methods of a user's class that look like hooks, but that fedsim will not call."""

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches
from inspect import isfunction

from fedsim.compat.descriptors import HiddenAttribute, HiddenField, HiddenHelper
from fedsim.compat.signatures import (
    accepts,
    count_equal_names,
    find_own_callers,
    get_function,
    list_users_members,
    read_signature,
)
from fedsim.core.client_hooks import HOOK_METHODS, ClientHooks
from fedsim.core.codec import Codec
from fedsim.plugins.type_hints import get_annotations

CLIENT_METHODS = {
    name: tuple(read_signature(getattr(ClientHooks, name)).parameters)
    for name in (*HOOK_METHODS, "check_setup", "declare_state", "declare_uploads", "get_reference_vectors")
}
"""The methods of `ClientHooks`, with their arguments."""
_HOOK_OWNERS = frozenset({"ClientHooks", "Strategy", "PersonalMethod", "Selector"})
_OTHER_METHODS = {
    "Rule": {
        "start": "params population",
        "ask": "state cohort",
        "step": "state cohort sums",
        "build_instructions": "state cohort",
        "build_diagnostics": "state cohort",
        "select_model_receivers": "state round",
        "get_correction": "",
    },
    "RobustRule": {"aggregate": "rows context"},
    "PersonalMethod": {
        "select_private": "model",
        "train": "lane",
        "create_rule": "setup",
        "get_fine_tuning": "work",
        "predict": "prediction shared",
        "count_gradients": "work counts",
        "get_evaluation_params": "params state",
    },
    "Attack": {"poison_batch": "step x y setup", "collude": "trial", "forge": "row attacker"},
    "Selector": {"select": "state round", "observe": "state round feedback"},
    "EvaluationHook": {"evaluate": "server test"},
}


def can_have_hooks(cls: type) -> bool:
    """Return whether the hook methods of a class run on all clients. For an attack, for example, that is unclear."""
    return any(base.__name__ in _HOOK_OWNERS and base.__module__.startswith("fedsim.") for base in cls.__mro__)


def list_hook_methods(cls: type) -> frozenset[str]:
    """Return the methods of `ClientHooks` that a user's class defines for fedsim, whether or not it derives from it."""
    members = list_users_members(cls)
    names = [name for name in CLIENT_METHODS if name in members]
    if issubclass(cls, ClientHooks):
        return frozenset(name for name in names if getattr(cls, name) is not getattr(ClientHooks, name))
    fitting = (name for name in names if accepts(members[name], CLIENT_METHODS[name]))
    alike = (name for name in fitting if count_equal_names(members[name], CLIENT_METHODS[name]))
    hooks = frozenset(name for name in alike if find_own_callers(cls, name) <= {"create_client_hooks"})
    # Selectors had no hook methods in release 0.4, so a lone `check_setup` is their own unless it asks for ours.
    if hooks == {"check_setup"} and _is_selector(cls):
        annotations = get_annotations(get_function(members["check_setup"]))
        return hooks if "ClientSetup" in str(annotations) else frozenset()
    return hooks


def explain_unused_methods(cls: type, role: type) -> Iterator[str]:
    """Yield a warning for each such method of a class that fedsim uses as a `role`."""
    hooks = list_hook_methods(cls) if can_have_hooks(role) else frozenset()
    for name, member in list_users_members(cls).items():
        reason: str | None
        if isinstance(member, HiddenField | HiddenAttribute):
            reason = None
        elif isinstance(member, HiddenHelper):
            reason = _explain_helper(member)
        elif name in hooks:
            is_idle = name != "check_setup" and not _acts_on_clients(cls)
            reason = f"it needs one of {', '.join(HOOK_METHODS)}" if is_idle else None
        elif name in CLIENT_METHODS and get_function(member):
            reason = _explain_client_method(name, role)
        else:
            reason = _explain_other_method(cls, role, name, member)
        if reason is not None:
            code = getattr(get_function(getattr(member, "helper", member)), "__code__", None)
            place = "" if code is None else f"{code.co_filename}:{code.co_firstlineno}: "
            yield f"{place}warning: fedsim never calls {cls.__name__}.{name}; {reason}"
    yield from _explain_shadowed_methods(cls)


def _explain_shadowed_methods(cls: type) -> Iterator[str]:
    """Yield a warning for each method of a mixin that comes after fedsim's class among the bases."""
    known = set(CLIENT_METHODS).union(*_OTHER_METHODS.values(), ["create_client_hooks"])
    shadowed = known - list_users_members(cls).keys()
    for mixin in cls.__mro__:
        if not mixin.__module__.startswith("fedsim.") and "plugin_ref" not in vars(mixin):
            for name in sorted(shadowed.intersection(vars(mixin))):
                remedy = f"list {mixin.__name__} first among the base classes of {cls.__name__}"
                yield f"warning: fedsim never calls {mixin.__name__}.{name}; {remedy}"


def _is_selector(cls: type) -> bool:
    return any(base.__name__ == "Selector" and base.__module__.startswith("fedsim.") for base in cls.__mro__)


def _acts_on_clients(cls: type) -> bool:
    return any(getattr(cls, name, None) not in (None, getattr(ClientHooks, name)) for name in HOOK_METHODS)


def _explain_helper(member: HiddenHelper) -> str:
    expected = vars(member.base)[member.name]
    arguments = f"({', '.join(read_signature(expected).parameters)})" if isfunction(expected) else ""
    return f"it differs from {member.base.__name__}.{member.name}{arguments}. If it is your own helper, rename it"


def _explain_client_method(name: str, role: type) -> str:
    if not can_have_hooks(role):
        return "move it to a ClientHooks class under `client.hooks`, or rename it if it is your own helper"
    if name == "check_setup" and _is_selector(role):
        return "the hook takes (setup: ClientSetup), with that annotation. If this is your own helper, rename it"
    hook = f"the hook takes ({', '.join(CLIENT_METHODS[name])}), and its own class does not call it"
    return f"{hook}. If this is your own helper, rename it"


def _explain_other_method(cls: type, role: type, name: str, member: object) -> str | None:
    bases = [base for base in role.__mro__ if base.__module__.startswith("fedsim.")]
    if name.startswith("_") or not get_function(member) or any(name in vars(base) for base in bases):
        return None
    reason = None
    for owner, methods in _OTHER_METHODS.items():
        arguments = methods.get(name, "").split()
        if name in methods and accepts(member, arguments) and count_equal_names(member, arguments) == len(arguments):
            reason = f"only a class derived from {owner} has this method"
    # A scenario's sections can create hooks, and a custom codec is the section `uplink`.
    if name == "create_client_hooks" and not can_have_hooks(role) and not issubclass(cls, Codec):
        reason = "list the hooks under `client.hooks`"
    elif name == "create_client_hooks" and not accepts(member, ()):
        reason = "it must take no arguments. If it is your own helper, rename it"
    undefined = CLIENT_METHODS.keys() - list_users_members(cls).keys()
    if can_have_hooks(role) and (close := get_close_matches(name, undefined, 1, cutoff=0.84)):
        reason = f"did you mean {close[0]}?"
    return None if reason is None or find_own_callers(cls, name) else reason
