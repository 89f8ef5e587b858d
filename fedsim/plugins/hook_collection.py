"""Collect the client hooks of a component: those that it creates, and its own hook methods. Each runs once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import wraps
from inspect import get_annotations, getclosurevars, isfunction
from typing import Any

from fedsim.core import ClientHooks, Rule, ScenarioError
from fedsim.core.client_hooks import HOOK_METHODS
from fedsim.core.privacy_kinds import read_privacy_kinds
from fedsim.plugins.errors import running_user_code
from fedsim.plugins.extension_point import is_users
from fedsim.plugins.unused_methods import can_have_hooks, explain_unfit_hook, list_hook_methods
from fedsim.plugins.users_members import list_users_members, mentions

_DECLARATIONS = (*get_annotations(ClientHooks), "zeroes_nonfinite_updates", "feature_layer")


class BorrowedHooks(ClientHooks):
    """Runs some methods of an object, such as a `PersonalMethod`, as a client hook."""

    def __init__(self, owner: object, names: frozenset[str]) -> None:
        self.owner = owner
        self.names = names

    def __reduce__(self) -> tuple[Any, ...]:
        return _borrow, (self.owner, self.names)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BorrowedHooks) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return hash(self.names)


def _borrow(owner: object, names: frozenset[str]) -> ClientHooks:
    # fedsim asks a hook's class which methods it overrides, so each owner needs a class.
    def forward(name: str) -> Any:
        return wraps(getattr(cls, name))(lambda self, *arguments: getattr(self.owner, name)(*arguments))

    cls = type(owner)
    namespace = {name: getattr(owner, name) for name in _DECLARATIONS if hasattr(owner, name)}
    # A personalization method has this name too, and makes absent clients train by itself.
    namespace.pop("trains_offline", None)
    namespace |= {name: forward(name) for name in names}
    namespace |= {"__module__": cls.__module__, "privacy_kinds": read_privacy_kinds(owner)}
    hook: ClientHooks = type(cls.__name__, (BorrowedHooks,), namespace)(owner, names)
    return hook


def collect_hooks(component: object, others: Sequence[ClientHooks] = (), *, is_hook: bool = False) -> list[ClientHooks]:
    """Return the hooks that a component creates, its own, and those of a rule's correction. Some may be idle.

    Parameters
    ----------
    others : further hooks of the run, which may already call the component's methods.
    is_hook : whether the component was given as a hook, so that its base class does not matter.
    """
    hooks: list[ClientHooks] = []
    for created in list_created_hooks(component):
        if _are_of_one_class(component, created):
            hooks += _find_own_hook(created, ())
        else:
            # A hook that is listed beside the one that creates it still runs once.
            nested = collect_hooks(created, is_hook=True)
            hooks += [
                hook
                for hook in nested
                if _are_of_one_class(hook, created) or not any(_are_of_one_class(hook, h) for h in hooks)
            ]
    if is_hook or can_have_hooks(type(component)):
        hooks += _find_own_hook(component, (*others, *hooks))
    if isinstance(component, Rule) and not is_hook:
        hooks += collect_hooks(component.get_correction(), others)
    return hooks


def list_created_hooks(component: Any) -> tuple[Any, ...]:
    """Return the result of a component's `create_client_hooks`, if it has that method."""
    create = getattr(component, "create_client_hooks", None)
    if not callable(create):
        return ()
    if not is_users(component):
        return tuple(create())
    _check_signatures(component)
    where = f"{type(component).__name__}.create_client_hooks"
    with running_user_code(where):
        created = tuple(create())
    for hook in created:
        if not isinstance(hook, ClientHooks) and not list_hook_methods(type(hook)):
            raise ScenarioError(f"{where} must return instances of fedsim.core.ClientHooks, got {hook!r}")
    return created


def _check_signatures(component: object) -> None:
    if text := explain_unfit_hook(type(component)):
        raise ScenarioError(f"the class {type(component).__name__} {text}")


def _find_own_hook(component: object, hooks: Sequence[ClientHooks]) -> Iterator[ClientHooks]:
    if any(_are_of_one_class(component, hook) for hook in hooks):
        return
    names: frozenset[str] = frozenset()
    if is_users(component):
        _check_signatures(component)
        names = list_hook_methods(type(component))
    reached = {name for name in names if any(_reaches(hook, component, name) for hook in hooks)}
    if isinstance(component, ClientHooks) and reached.isdisjoint(HOOK_METHODS):
        yield component
    elif names - reached:
        yield _borrow(component, names - reached)


def _get_users_class(component: object) -> Any:
    component = component.owner if isinstance(component, BorrowedHooks) else component
    return getattr(getattr(component, "plugin_ref", None), "target", type(component))


def _are_of_one_class(one: object, other: object) -> bool:
    return _get_users_class(one) is _get_users_class(other)


def _reaches(hook: ClientHooks, component: object, name: str) -> bool:
    """Return whether a hook calls a method of the component, or has the same code under that name."""
    members = list_users_members(type(hook))
    own = list_users_members(type(component))
    if members.get(name) is own[name] or mentions(own.get("create_client_hooks"), name):
        return True
    functions = [member for member in members.values() if isfunction(member)]
    held = [getattr(hook, key) for key in (*getattr(hook, "__dict__", ()), *getattr(hook, "__slots__", ()))]
    for variables in map(getclosurevars, functions):
        held += [*variables.nonlocals.values(), *variables.globals.values()]
    if not any(value is _get_users_class(component) or _are_of_one_class(component, value) for value in held):
        return False
    return any(mentions(function, name) for function in functions)
