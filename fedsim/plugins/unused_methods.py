"""Find the methods of a user's class that look like hooks, but that fedsim will not call."""

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches

from fedsim.core.client_hooks import HOOK_METHODS, ClientHooks
from fedsim.core.codec import Codec
from fedsim.plugins.users_members import (
    accepts,
    get_function,
    is_method,
    is_used_by_own_methods,
    list_parameters,
    list_users_members,
)

CLIENT_METHODS = {
    name: list_parameters(getattr(ClientHooks, name))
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
    """Return the methods of `ClientHooks` that a user's class defines, whether or not it derives from it."""
    members = list_users_members(cls)
    names = [name for name in CLIENT_METHODS if callable(getattr(cls, name, None)) and name in members]
    return frozenset(name for name in names if getattr(cls, name) is not getattr(ClientHooks, name))


def explain_unfit_hook(cls: type) -> str | None:
    """Return why fedsim cannot call one of a class's hook methods, or None if it can call all."""
    members = list_users_members(cls)
    for name, arguments in {**CLIENT_METHODS, "create_client_hooks": ()}.items():
        method = members.get(name)
        if is_method(method) and not accepts(method, arguments):
            defined = f"{name}({', '.join(list_parameters(method))})"
            remedy = "If this is your own helper, rename it"
            return f"defines {defined}, but fedsim calls it with ({', '.join(arguments)}). {remedy}"
    return None


def explain_unused_methods(cls: type, role: type) -> Iterator[str]:
    """Yield a warning for each such method of a class that fedsim uses as a `role`."""
    for name, member in list_users_members(cls).items():
        function = get_function(member)
        if function is None:
            continue
        if name in CLIENT_METHODS:
            reason = _explain_client_method(cls, role, name)
        else:
            reason = _explain_other_method(cls, role, name, member)
        if reason is not None:
            place = f"{function.__code__.co_filename}:{function.__code__.co_firstlineno}"
            yield f"{place}: warning: fedsim never calls {cls.__name__}.{name}; {reason}"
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


def _acts_on_clients(cls: type) -> bool:
    return any(getattr(cls, name, None) not in (None, getattr(ClientHooks, name)) for name in HOOK_METHODS)


def _explain_client_method(cls: type, role: type, name: str) -> str | None:
    if not can_have_hooks(role):
        return "move it to a ClientHooks class under `client.hooks`, or rename it if it is your own helper"
    if name != "check_setup" and not _acts_on_clients(cls):
        return f"it needs one of {', '.join(HOOK_METHODS)}"
    return None


def _explain_other_method(cls: type, role: type, name: str, member: object) -> str | None:
    bases = [base for base in role.__mro__ if base.__module__.startswith("fedsim.")]
    if name.startswith("_") or not is_method(member) or any(name in vars(base) for base in bases):
        return None
    reason = None
    for owner, methods in _OTHER_METHODS.items():
        if name in methods and list_parameters(member) == tuple(methods[name].split()):
            reason = f"only a class derived from {owner} has this method"
    # A scenario's sections can create hooks, and a custom codec is the section `uplink`.
    if name == "create_client_hooks" and not can_have_hooks(role) and not issubclass(cls, Codec):
        reason = "list the hooks under `client.hooks`"
    undefined = CLIENT_METHODS.keys() - list_users_members(cls).keys()
    if can_have_hooks(role) and (close := get_close_matches(name, undefined, 1, cutoff=0.84)):
        reason = f"did you mean {close[0]}?"
    return None if reason is None or is_used_by_own_methods(cls, name) else reason
