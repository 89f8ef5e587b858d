"""Decide what a user's member means if fedsim uses its name too, or once did.

- The old name of a renamed member overrides that member, unless it names a field of another type.
- A name that fedsim took later stays the user's, unless the member fits fedsim's.
- A field with the name of a built-in option is that option, except for those in `SEPARABLE_OPTIONS`.

A field can state its meaning with `metadata={"built_in": True}` or `False`. `explain_clashes` words the decisions that
may surprise the author. `members` and `added_members` carry them out when a class is created.
"""

from __future__ import annotations

import logging
from collections import ChainMap
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import MISSING, Field, dataclass
from functools import cached_property
from inspect import getattr_static, isfunction, isroutine
from types import MemberDescriptorType
from typing import Any, Literal, get_args, get_origin

from fedsim.compat.descriptors import OLD_OVERRIDES, OwnField, UsersHelper
from fedsim.compat.signatures import (
    accepts,
    can_replace,
    count_equal_names,
    find_own_callers,
    get_function,
    list_users_members,
    mentions,
    read_signature,
)
from fedsim.plugins.type_hints import get_annotations, list_alternatives, signature

log = logging.getLogger(__name__)

BUILT_IN = "built_in"
HIDDEN_OPTIONS = {
    **dict.fromkeys(("BufferedServer", "RoundServer"), ("average_rounds",)),
    "Bce": ("pos_weight",),
    "ClassOptions": ("class_weights", "label_smoothing"),
    "Clustered": ("clients_per_cluster", "cluster_by", "cluster_start", "clustering_epochs", "preset", "step_from"),
    "Schedule": ("known_probabilities",),
    "Shakespeare": ("path",),
    "TableOptions": (
        "exclude",
        "missing_values",
        "one_hot_label",
        "recording",
        "repeated_times",
        "short_clients",
        "test_after",
        "test_rows",
    ),
    "Trace": (
        "align",
        "assign",
        "between",
        "columns",
        "dataset",
        "delimiter",
        "dropouts",
        "duration_unit",
        "encoding",
        "initially",
        "online",
        "pace",
        "quoting",
        "rare_classes",
        "sheet",
        "tie",
        "time_format",
        "time_unit",
        "timeout_s",
    ),
}
"""The separable options that fedsim may read as attributes, because a subclass's own becomes a `HiddenField`."""
SEPARABLE_OPTIONS = {
    **HIDDEN_OPTIONS,
    **dict.fromkeys(("FedAvg", "FedStale", "FedSteer", "FedVARP"), ("cutoff",)),
    "Gossip": ("average", "balance", "cutoff", "mean_of", "rejoin"),
}
"""The options whose names a subclass may have taken before fedsim did. Read them with `read_option`."""


@dataclass(frozen=True)
class _Declaration:
    """An annotated name in a user's class. `member` is its default, its Field or MISSING."""

    owner: type
    annotation: Any
    member: Any
    stated_built_in: bool | None

    @property
    def default(self) -> Any:
        return self.member.default if isinstance(self.member, Field) else self.member


def _find_declaration(cls: type, name: str) -> _Declaration | None:
    owners = [one for one in cls.__mro__[:-1] if _is_users(one) and name in get_annotations(one)]
    if not owners:
        return None
    # While a class is being created, `dataclass` has not yet collected its fields.
    members = [vars(one).get("__dataclass_fields__", vars(one)).get(name, MISSING) for one in owners]
    stated = (one.metadata[BUILT_IN] for one in members if isinstance(one, Field) and BUILT_IN in one.metadata)
    return _Declaration(owners[0], get_annotations(owners[0])[name], members[0], next(stated, None))


def _is_users(cls: type) -> bool:
    return not cls.__module__.startswith("fedsim.")


def explain_clashes(cls: type, behaviors: Any) -> Iterator[str]:
    """Yield a warning for each override under an old name, and each option that turns a built-in one off."""
    for owner in filter(_is_users, cls.__mro__):
        for old, new in vars(owner).get(OLD_OVERRIDES, {}).items():
            yield (
                f"{owner.__name__}.{old} overrides `{new}`, because `{old}` is an old name of that member. "
                f"If you mean that, call it `{new}`; otherwise choose another name"
            )
    for name in getattr(cls, "__dataclass_fields__", ()):
        base = _find_separable_base(cls, name)
        declared = _find_declaration(cls, name)
        is_stated = declared is not None and declared.stated_built_in is not None
        if base is not None and not is_stated and _is_own_option(cls, name, behaviors):
            unless = ", unless a preset sets it" if any(name in one for one in _get_presets(base).values()) else ""
            yield (
                f"{cls.__name__}.{name} counts as your own option, so its value does not reach the `{name}` of "
                f"{base.__name__}, which keeps its default{unless}. To set the built-in option, declare it with "
                f'`field(default=..., metadata={{"{BUILT_IN}": True}})`; to keep your own, write False'
            )


def find_false_statement(cls: type) -> str | None:
    """Return why a field cannot have the meaning that its metadata states, if there is such a field."""
    inherited = {
        name for one in cls.__mro__ if not _is_users(one) for name in vars(one).get("__dataclass_fields__", ())
    }
    for name, field in getattr(cls, "__dataclass_fields__", {}).items():
        if BUILT_IN not in field.metadata:
            continue
        stated = field.metadata[BUILT_IN]
        subject = f"has a field {name!r} with {BUILT_IN}: {stated!r}"
        if not isinstance(stated, bool):
            return f"{subject}; write True or False"
        if stated and name not in inherited:
            return f"{subject}, but its base class has no such option; check the name, or remove the mark"
        if not stated and name in inherited and _find_separable_base(cls, name) is None:
            return f"{subject}, but fedsim always reads it as its own option; choose another name"
    return None


# Options that a subclass declares again


def read_option(rule: Any, name: str) -> Any:
    """Return the value of a built-in option. If a subclass has its own, return that of the preset, or the default."""
    if _has_own_option(rule, name):
        return _get_preset(rule).get(name, getattr(_find_separable_base(type(rule), name), name))
    is_offered = any(name in vars(one) for one in type(rule).__mro__ if not _is_users(one))
    return getattr(rule, name) if is_offered else None


def read_preset(rule: Any) -> dict[str, Any]:
    """Return the values of a rule's preset, without those that would overwrite a subclass's own options."""
    return {name: value for name, value in _get_preset(rule).items() if not _has_own_option(rule, name)}


def is_used_by_subclass(cls: type, name: str) -> bool:
    """Return whether a user's code declares or reads an option, and so may give it a meaning of its own."""
    members = (member for one in filter(_is_users, cls.__mro__) for member in vars(one).items())
    # The methods that `dataclass` generates read every field.
    written = (member for key, member in members if not key.startswith("__") or key == "__post_init__")
    return _find_declaration(cls, name) is not None or any(mentions(member, name) for member in written)


def _get_presets(cls: type) -> Mapping[str, Mapping[str, Any]]:
    return next((vars(one)["_presets"] for one in cls.__mro__ if not _is_users(one) and "_presets" in vars(one)), {})


def _get_preset(rule: Any) -> Mapping[str, Any]:
    presets = _get_presets(type(rule))
    return presets.get(rule.preset or "", {}) if presets else {}


def _find_separable_base(cls: type, name: str) -> type | None:
    base = next((one for one in cls.__mro__ if not _is_users(one) and name in vars(one)), object)
    return base if name in SEPARABLE_OPTIONS.get(base.__name__, ()) else None


def _has_own_option(rule: Any, name: str) -> bool:
    behaviors = getattr(rule, "_stored_behaviors", None)
    return _is_own_option(type(rule), name, behaviors, is_preset=name in _get_preset(rule))


def _is_own_option(cls: type, name: str, behaviors: Any, *, is_preset: bool = False) -> bool:
    """Without a stated meaning, each option keeps the rule with which it was released. None is a new run."""
    base = _find_separable_base(cls, name)
    if base is None or not _is_users(cls):
        return False
    declared = _find_declaration(cls, name)
    if declared is not None and declared.stated_built_in is not None:
        return not declared.stated_built_in
    subclasses = cls.__mro__[: cls.__mro__.index(base)]
    if name == "cutoff" and base.__name__ != "Gossip":
        return any(name in vars(one) or name in get_annotations(one) for one in subclasses)
    if declared is None or name != "rejoin":
        return declared is not None
    return declared.owner in subclasses and not is_preset and not _is_built_in_rejoin(declared, behaviors)


def _is_built_in_rejoin(declared: _Declaration, behaviors: Any) -> bool:
    if str(declared.annotation).endswith("Literal['keep', 'pull']"):
        return True
    if behaviors is not None and not behaviors.reads_type_of_rejoin:
        return bool(behaviors.offers_pulls and not behaviors.respects_own_rejoin)
    parts = list_alternatives(declared.annotation, declared.owner)
    is_literal = all(get_origin(part) is Literal for part in parts)
    return is_literal and {value for part in parts for value in get_args(part)} == {"keep", "pull"}


# The old and the current names of renamed members


def find_own_field(cls: type, base: type, old: str, new: str) -> OwnField | None:
    """Return the descriptor for a user's field that has an old name, unless the field overrides the renamed member."""
    declared = None if is_built_in(cls, base) else _find_declaration(cls, old)
    if declared is None or "ClassVar" in str(declared.annotation):
        return None
    member = vars(cls).get(old, declared.member)
    if isinstance(member, OwnField):
        return member
    if declared.stated_built_in is not False and _can_override(declared, base, new):
        return None
    # In place of a method, the field raised an error instead.
    was_misread = not isroutine(getattr_static(base, new, None)) and new not in list_users_members(cls)
    default = declared.member if isinstance(member, MemberDescriptorType) else member
    return OwnField(old, default, was_misread=was_misread)


def has_misread_field(cls: type) -> bool:
    """Return whether releases up to 0.8 silently took one of a class's options for a renamed member."""
    return any(isinstance(member, OwnField) and member.was_misread for member in list_users_members(cls).values())


def _can_override(declared: _Declaration, base: type, name: str) -> bool:
    expected = getattr_static(base, name, None)
    types = _list_types(declared.annotation, declared.owner)
    if Any in types and declared.default is not MISSING:
        types = {_generalize(type(declared.default))}
    if isinstance(expected, property | cached_property):
        if declared.member is MISSING:
            return False
        getter = expected.func if isinstance(expected, cached_property) else get_function(expected)
        annotation = get_annotations(getter).get("return", Any)
    elif isroutine(expected):
        return Callable in types or "Callable" in str(declared.annotation) or isroutine(declared.default)
    else:
        annotation = ChainMap(*map(get_annotations, base.__mro__)).get(name, Any)
    allowed = _list_types(annotation, base)
    if float in allowed:
        allowed.add(int)
    # A flag is no count, although bool derives from int.
    return Any in allowed | types or all(allowed.intersection([bool] if one is bool else one.__mro__) for one in types)


def _list_types(annotation: Any, owner: type) -> set[Any]:
    types: list[Any] = []
    for part in list_alternatives(annotation, owner):
        types += map(type, get_args(part)) if get_origin(part) is Literal else [get_origin(part) or part]
    return {_generalize(one) if isinstance(one, type) else Any for one in types}


def _generalize(cls: type) -> type:
    """Let a list stand for a tuple, and a dict for a mapping, as they did in old programs."""
    if issubclass(cls, Mapping):
        return Mapping
    return Collection if issubclass(cls, Collection) and not issubclass(cls, str) else cls


def _is_helper(cls: type, old: str, new: str, members: Mapping[str, Any], expected: Any, release: str | None) -> bool:
    """Return whether the member named `new` is a helper of the user's, and not an override.

    Parameters
    ----------
    members : what the user defined under the two names.
    expected : the definition in fedsim's base class.
    release : "old" or "new" if the other members of the class have only old or only current names.
    """
    under_old = members.get(old)
    under_new = members[new]
    if get_function(under_new) is None or under_old is under_new:
        return False
    if under_old is None:
        return release == "old" and not can_replace(under_new, expected)
    if not can_replace(under_old, expected):
        return False
    if not can_replace(under_new, expected):
        return True
    if release == "new" or mentions(under_new, old):
        return False
    if release == "old" or mentions(under_old, new):
        return True
    log.warning(
        "%s defines both `%s` and its current name `%s`; fedsim calls `%s`. If that is your own helper, rename it",
        *(cls.__qualname__, old, new, new),
    )
    return False


def has_own_use_for(cls: type, base: type, old: str, new: str) -> bool:
    """Return whether a user's class overrides a method under its current name and has a helper with the old name."""
    helper = vars(cls).get(old)
    override = vars(cls).get(new)
    is_separate = isfunction(helper) and isfunction(override) and helper is not override
    return is_separate and not hasattr(override, "old_name") and not is_built_in(cls, base)


def is_built_in(cls: type, base: type) -> bool:
    """Return whether a class is `base`, or another of fedsim's own."""
    return cls is base or not _is_users(cls)


def find_helpers(cls: type[Any], base: type[Any], new_names: Mapping[str, str]) -> dict[str, Any]:
    """Return the user's helpers that have the current name of a renamed member. An inherited one is MISSING."""
    if is_built_in(cls, base):
        return {}
    mixins = [owner for owner in cls.__mro__[1:] if not (issubclass(owner, base) or issubclass(base, owner))]
    members = ChainMap(*(dict(vars(owner)) for owner in (cls, *mixins) if not is_built_in(owner, base)))
    styles = {
        "old" if old in members else "new" for old, new in new_names.items() if (old in members) != (new in members)
    }
    helpers = set()
    for old, new in new_names.items():
        if any(isinstance(vars(owner).get(new), UsersHelper) for owner in cls.__mro__):
            helpers.add(new)
        elif new in members:
            is_old = "old" in styles and (old not in members or "new" not in styles)
            release = None
            if is_old:
                release = "old"
            elif styles == {"new"}:
                release = "new"
            if _is_helper(cls, old, new, members, getattr_static(base, new, None), release):
                helpers.add(new)
    return {name: members.get(name, MISSING) for name in helpers}


# Names that fedsim took later


def is_unrelated_field(cls: type, base: type, name: str, member: Any, annotation: str) -> bool:
    """Return whether a field with the name of a later member is an option, and no override."""
    if name in HIDDEN_OPTIONS.get(base.__name__, ()):
        return _is_own_option(cls, name, None)
    default = member.default if isinstance(member, Field) else member
    # A field may override any other property, but `Strategy.rule` is never a plain value.
    if name == "rule":
        return isinstance(default, str | int | float)
    is_override = callable(default) or "Callable" in annotation
    return isfunction(vars(base)[name]) and not is_override


def is_earlier_helper(cls: type, base: type, name: str, member: Any) -> bool:
    """Return whether a member with the name of a later member is a helper, and no override."""
    expected = vars(base)[name]
    is_method = isfunction(member) or isinstance(member, staticmethod | classmethod)
    if not (isfunction(expected) or isinstance(expected, staticmethod | classmethod)):
        # The constructor would overwrite an attribute that has the name of an option.
        return is_method or (name in getattr(base, "__dataclass_fields__", ()) and name in signature(base).parameters)
    if not is_method:
        return isinstance(member, property) or not (callable(member) or hasattr(member, "__get__"))
    parameters = [one for one in read_signature(expected).parameters.values() if one.kind <= one.POSITIONAL_OR_KEYWORD]
    required = [one.name for one in parameters if one.default is one.empty]
    if list(read_signature(member).parameters) == list(read_signature(expected).parameters):
        return False
    if not accepts(member, required) and not accepts(member, [one.name for one in parameters]):
        return True
    # An override may rename its parameters, but its class has little reason to call it.
    return count_equal_names(member, required) < len(required) and bool(find_own_callers(cls, name))
