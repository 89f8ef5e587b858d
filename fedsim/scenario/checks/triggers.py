"""A decorator that registers a scenario check and names the settings that trigger it.

    @register_check("engine.nodes")
    def check_node_count(data, engine):
        if engine.nodes > data.num_clients:
            yield ("engine", "nodes"), "must not exceed the number of clients"

Use it for conditions on values. If two features exclude each other, declare a need instead (`fedsim.core.needs`).

A check's parameters name the sections that it needs (or `folder`). It runs only if all of them are valid. Checks are
discovered in every module of this package, so there is no list to edit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import cache
from importlib import import_module
from inspect import signature
from pkgutil import walk_packages
from typing import Any, TypeVar

from fedsim.core import Strategy
from fedsim.core.config.class_cache import cache_per_class
from fedsim.core.strategy_traits import read_traits

ProblemIterator = Iterator[tuple[tuple[str, ...], str]]
F = TypeVar("F", bound=Callable[..., ProblemIterator])


@dataclass(frozen=True)
class ScenarioCheckCondition:
    """A condition on a scenario's settings that decides whether a validation check runs.

    The condition requires one of the following:

    - A section is present.
    - A key has a non-empty value other than its default.
    - A key has one specific value.
    """

    section: str
    key: str = ""
    value: str = ""
    is_method: bool = False
    """Whether the trigger names a method of the section's config, whose return value is then tested."""


@dataclass(frozen=True)
class RegisteredScenarioCheck:
    """A registered function that validates a scenario, together with the conditions under which it runs.

    Attributes
    ----------
    function : the validation function.
    required_sections : the scenario sections that the function reads. It runs only if all of them are valid.
    triggers : conditions on the scenario's settings. The function runs only if at least one of them holds.
    for_each_strategy : whether the function also runs for each strategy under `compare:`.
    """

    function: Callable[..., ProblemIterator]
    required_sections: tuple[str, ...]
    triggers: tuple[ScenarioCheckCondition, ...]
    for_each_strategy: bool


def register_check(*triggers: str, for_each_strategy: bool = False) -> Callable[[F], F]:
    """Return a decorator that registers a function to validate scenarios that use certain settings.

    Each argument in `triggers` is a condition. The function runs if a scenario meets one of them:

    - `"section"`: the scenario has this section.
    - `"section.key"`: the key has a non-empty value other than its default.
    - `"section.key=value"`: the key has this value.
    - `"section.method()"`: this method of the section's config returns a non-empty value.

    With `for_each_strategy=True`, the function also runs for each strategy under `compare:`.
    """
    # A trigger's method is called only if it is defined outside the base classes in `fedsim.core.contracts`.

    def register(check: F) -> F:
        check.__dict__["check"] = RegisteredScenarioCheck(
            check, tuple(signature(check).parameters), tuple(map(_parse_check_trigger, triggers)), for_each_strategy
        )
        return check

    return register


def _parse_check_trigger(text: str) -> ScenarioCheckCondition:
    key, _, value = text.partition("=")
    section, _, inner = key.partition(".")
    return ScenarioCheckCondition(section, inner.removesuffix("()"), value, inner.endswith("()"))


def get_dry_run_client_count(rule: Strategy) -> int:
    """Return how many clients to use in a small test run of an aggregation rule during validation.

    This is the length of the rule's list of participation probabilities, or 2 if it has no such list.
    """
    listed = read_traits(rule).probabilities
    return len(listed) if isinstance(listed, tuple) else 2


@cache
def list_checks() -> tuple[RegisteredScenarioCheck, ...]:
    """Find and return all registered scenario checks, ordered by module."""
    package = __name__.rpartition(".")[0]
    modules = [import_module(info.name) for info in walk_packages(import_module(package).__path__, f"{package}.")]
    members = (member for module in modules for member in list(vars(module).values()) if callable(member))
    return tuple(
        dict.fromkeys(
            member.check for member in members if isinstance(getattr(member, "check", None), RegisteredScenarioCheck)
        )
    )


@cache_per_class
def get_config_field_defaults(cls: type) -> Mapping[str, Any]:
    """Return the default value of each field of a config class that has one."""
    defaults = {f.name: f.default for f in fields(cls)} if is_dataclass(cls) else {}
    from_factories = (
        {f.name: f.default_factory() for f in fields(cls) if f.default_factory is not MISSING} if defaults else {}
    )
    return {name: value for name, value in (defaults | from_factories).items() if value is not MISSING}
