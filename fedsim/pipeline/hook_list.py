"""A run's list of client hooks, with what each one declares."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from inspect import unwrap
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientHooks, ClientSetup, Correction, Rule, ScenarioError, Task
from fedsim.core.aggregation_requests import BUFFERS, DELTA, ClientBatchVectors, NodeRequest
from fedsim.core.client_hooks import HOOK_METHODS, Shape
from fedsim.pipeline.protocols import StoredArrays
from fedsim.plugins.extension_point import is_users

_FILE_NAME = re.compile(r"[\w .-]+")


STATISTIC = "statistic "
"""The prefix of a name under which a hook returns one number for the statistics of the node's reply."""


@dataclass(frozen=True)
class TaskContext:
    """What stays the same for all lanes of a task.

    Attributes
    ----------
    arrival_round : the round in which the server receives the updates.
    start_rounds : by client, the round in which it trained, if that is not the arrival round.
    """

    task: Task
    setup: ClientSetup
    store: StoredArrays
    get_learning_rate: Callable[[int], float]
    arrival_round: int
    start_rounds: Mapping[int, int] | None


class BuiltInHook(ClientHooks):
    """A hook that stands for a part of the simulator, such as compression. Its uploads are taken as they are."""

    reads_client_state: ClassVar[bool] = False
    """Whether training depends on what the client stored, so that it cannot happen ahead of time."""

    def bind(self, context: TaskContext) -> ClientHooks | None:
        """Return the hook to use in a task, or None to skip it."""
        return self

    def filter_terms(self, request: NodeRequest, terms: ClientBatchVectors) -> ClientBatchVectors:
        """Change the terms of a sum, but not what is stored."""
        return terms


@dataclass(frozen=True)
class DeclaredHook:
    """A hook with the methods that it overrides, the initial values of its state, and the shapes of its uploads."""

    hook: ClientHooks
    methods: frozenset[str]
    state: Mapping[str, npt.NDArray[Any]]
    uploads: Mapping[str, Shape]

    @cached_property
    def is_custom(self) -> bool:
        return is_users(self.hook)

    @cached_property
    def is_strategy(self) -> bool:
        return isinstance(self.hook, Rule | Correction)

    @property
    def state_names(self) -> tuple[str, ...]:
        return (*self.hook.stored_vectors, *self.state)

    def locate(self, method: str) -> str:
        """Return `FILE:LINE: Class.method`, to begin an error message."""
        return locate_method(self.hook, method)


def locate_method(hook: ClientHooks, method: str) -> str:
    """Return `FILE:LINE: Class.method` of a hook's method."""
    code = getattr(unwrap(getattr(type(hook), method)), "__code__", None)
    place = "" if code is None else f"{code.co_filename}:{code.co_firstlineno}: "
    return f"{place}{type(hook).__name__}.{method}"


class HookList:
    """The hooks of a run, in the order in which they are called.

    Raises
    ------
    ScenarioError : a declaration is invalid, or two hooks declare the same name.
    """

    def __init__(self, hooks: Iterable[ClientHooks], setup: ClientSetup) -> None:
        self.setup = setup
        self.entries = tuple(_declare(hook, setup) for hook in hooks)
        _reject_shared_names(self.entries)
        self.stored_vectors = tuple(name for entry in self.entries for name in entry.hook.stored_vectors)
        self.strategy_vectors = tuple(name for e in self.entries if e.is_strategy for name in e.hook.stored_vectors)
        self.state = {name: initial for entry in self.entries for name, initial in entry.state.items()}
        self.uploads = {name: shape for entry in self.entries for name, shape in entry.uploads.items()}
        self.zeroes_nonfinite_updates = any(entry.hook.zeroes_nonfinite_updates for entry in self.entries)
        self.needs_full_gradient = any(entry.hook.needs_full_gradient for entry in self.entries)

    def without_strategy(self) -> tuple[DeclaredHook, ...]:
        """Return the hooks that are neither a rule nor a correction."""
        return tuple(entry for entry in self.entries if not entry.is_strategy)

    def select_for_absent_clients(self) -> tuple[DeclaredHook, ...]:
        """Return the hooks of clients that train while they are absent."""
        # A strategy that does not expect them would change state, such as a control variate, behind the server's back.
        expected = any(entry.hook.trains_offline for entry in self.entries)
        return self.entries if expected else self.without_strategy()

    @property
    def allows_early_training(self) -> bool:
        """Whether an update depends only on the model that the client received."""
        return all(isinstance(entry.hook, BuiltInHook) and not entry.hook.reads_client_state for entry in self.entries)


def list_overridden_methods(cls: type[ClientHooks]) -> frozenset[str]:
    """Return the hook methods that a class defines itself."""
    return frozenset(name for name in HOOK_METHODS if getattr(cls, name) is not getattr(ClientHooks, name))


def _declare(hook: ClientHooks, setup: ClientSetup) -> DeclaredHook:
    hook.check_setup(setup)
    methods = list_overridden_methods(type(hook))
    state = hook.declare_state(setup)
    uploads = hook.declare_uploads(setup)
    if not isinstance(state, Mapping) or not all(map(_is_numeric, state.values())):
        text = "must return a dict that maps each name to one client's initial value, a number or an array of numbers"
        raise ScenarioError(f"{locate_method(hook, 'declare_state')} {text}")
    if not isinstance(uploads, Mapping) or not all(map(_is_shape, uploads.values())):
        text = "must return a dict that maps each name to a shape, such as (10, 64), or () for one number"
        raise ScenarioError(f"{locate_method(hook, 'declare_uploads')} {text}")
    for method, names in (("declare_state", state), ("declare_uploads", uploads)):
        for name in names:
            if not isinstance(name, str) or not _FILE_NAME.fullmatch(name) or name in (DELTA, BUFFERS):
                text = f"use letters, digits and underscores, but not {DELTA!r} or {BUFFERS!r}"
                raise ScenarioError(f"{locate_method(hook, method)} declares the name {name!r}; {text}")
    initial = {name: np.asarray(value) for name, value in state.items()}
    return DeclaredHook(hook, methods, initial, {name: tuple(map(int, shape)) for name, shape in uploads.items()})


def _is_numeric(value: object) -> bool:
    try:
        return np.asarray(value).dtype.kind in "biufc"
    except (TypeError, ValueError, RuntimeError):
        return False


def _is_shape(shape: object) -> bool:
    return isinstance(shape, Sequence) and all(isinstance(n, int | np.integer) and n >= 0 for n in shape)


def _reject_shared_names(entries: Sequence[DeclaredHook]) -> None:
    owners: dict[str, DeclaredHook] = {}
    for entry in entries:
        for name in (*entry.state_names, *entry.uploads):
            if (owner := owners.setdefault(name, entry)) is not entry:
                both = " and ".join(getattr(e.hook, "name", type(e.hook).__name__) for e in (owner, entry))
                raise ScenarioError(f"client.hooks: {both} both declare an array called {name!r}; rename one")
