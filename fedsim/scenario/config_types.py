"""Derive the values that a scenario key accepts from the type annotation of its config field.

A type such as `float | list[float] | Annotated[A | B, Tagged("law")]` allows a mapping (A or B, selected by the tag key
`law`) or a leaf (a number or a list of numbers). pydantic validates the leaves. fedsim walks the mappings itself, so
that every error has its key, its line and the allowed values.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, replace
from functools import lru_cache, partial, reduce
from itertools import pairwise
from operator import or_
from pkgutil import resolve_name
from textwrap import dedent
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints
from weakref import WeakKeyDictionary

from fedsim.core.config.catalog import LazyClasses
from fedsim.core.config.class_cache import cache_per_class
from fedsim.core.config.explicit_keys import get_presets
from fedsim.core.config.serialization import NamedSections
from fedsim.core.config.tagged_unions import OneOf, TaggedConfigUnion
from fedsim.plugins.entry_points import is_kept_built_in
from fedsim.plugins.errors import InvalidPluginError
from fedsim.plugins.extension_point import ExtensionPoint
from fedsim.plugins.python_parser import PARSER_LOCK


@dataclass(frozen=True)
class ValuesAllowedForKey:
    """Describes which values a scenario key accepts: a nested section, a list of sections, a plain value or a plugin.

    A section can select one of several config classes by a *tag*. For example, in `engine: {kind: ray}`, the tag is
    `ray` and the tag key is `kind`.

    Attributes
    ----------
    tag_key : the key that holds the tag, or None if the section has only one config class.
    config_classes : the config class for each tag. If there is no tag key, the only class is stored under "".
    item_type, sequence_type : for a list of sections, the type of the items and the type of the list.
    leaf_type : the type of the allowed plain values, or None.
    length_constraints : the limits on the length of a list of sections.
    extension_point : describes the plugins that the key accepts, if any.
    name_expander : a function that expands a shorthand such as `fedavg` into `{name: fedavg}`.
    default_tag : the tag to assume if a section has none. It comes from the key's default value.
    named_type : for sections under names that the user chooses, their type.
    allows_config : whether the key accepts one section or several.
    """

    tag_key: str | None = None
    config_classes: Mapping[str, type] | None = None
    item_type: Any = None
    sequence_type: type = tuple
    leaf_type: Any = None
    length_constraints: tuple[Any, ...] = ()
    extension_point: ExtensionPoint | None = None
    name_expander: Callable[[str], Mapping[str, Any]] | None = None
    default_tag: str | None = None
    named_type: Any = None
    allows_config: bool = field(init=False)

    def __post_init__(self) -> None:
        forms = self.config_classes, self.item_type, self.named_type
        object.__setattr__(self, "allows_config", any(form is not None for form in forms))

    def choose_config_class(self, mapping: Mapping[str, Any], folder: str) -> type | None:
        """Return the config class that a scenario section selects by its `kind` or `name`, or None if there is none.

        For example, the section `engine: {kind: ray}` selects the class `RayEngine`. If the section names a plugin file
        by a relative path, the path starts at `folder`.
        """
        if self.config_classes is None:
            return None
        if self.tag_key is None:
            return self.config_classes[""]
        tag = mapping.get(self.tag_key, self.default_tag)
        # An installed plugin wins over a built-in, but only where the section names it.
        if self.extension_point is None or not self.is_plugin_name(mapping.get(self.tag_key)):
            return self.config_classes.get(tag) if isinstance(tag, str) else None
        try:
            # Callers only look at the class's keys, so a dataset need not be read for its hash.
            return self.extension_point.resolve_config_class(
                tag, folder, [key for key in mapping if key != self.tag_key], "none"
            )
        except InvalidPluginError:  # Validation reports this error.
            return None

    def is_plugin_name(self, name: Any) -> bool:
        """Return whether this scenario key accepts plugins and `name` refers to one."""
        if isinstance(name, str) and is_kept_built_in(name) and name in (self.config_classes or {}):
            return False
        return self.extension_point is not None and self.extension_point.is_plugin_name(name)

    def expand_shorthand_name(self, name: Any) -> Mapping[str, Any] | None:
        """Expand a scenario shorthand such as `fedavg` to `{name: fedavg}`. Return None for any other value."""
        # If the key also accepts ordinary strings, a string is expanded only if it names a config class or a plugin.
        if self.name_expander is None or not isinstance(name, str):
            return None
        known = self.leaf_type in (None, NoneType) or name in (self.config_classes or {})
        return self.name_expander(name) if known or self.is_plugin_name(name) else None


@dataclass(frozen=True)
class DefaultConfigClassMarker:
    """A type annotation marker that names the config class to use if a section omits its `kind` or `name`."""

    tag: str


@dataclass(frozen=True)
class ConfigKeySpec:
    """The type and default value of one scenario option. The option is `required` if it has no default."""

    annotation: Any
    default: Any = MISSING
    factory: Callable[[], Any] | None = None
    required: bool = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "required", self.default is MISSING and self.factory is None)


@cache_per_class
def get_config_keys(cls: type) -> dict[str, ConfigKeySpec]:
    """Return the type and default value of each option of a config class, in the order of their definition."""
    hints = get_type_hints(cls, include_extras=True)
    keys = {}
    for f in fields(cls):
        if f.init and not f.metadata.get("internal"):
            factory = None if f.default_factory is MISSING else f.default_factory
            keys[f.name] = ConfigKeySpec(
                _mark_default_config_class(hints[f.name], factory() if factory else f.default), f.default, factory
            )
    return keys


def get_keys_under_preset(cls: type, preset: object) -> dict[str, ConfigKeySpec]:
    """Return `get_config_keys`, where a section that omits its `kind` has that of the preset."""
    keys = get_config_keys(cls)
    values = get_presets(cls).get(preset, {}) if isinstance(preset, str) else {}
    return keys | {
        name: replace(keys[name], annotation=_mark_default_config_class(keys[name].annotation, value))
        for name, value in values.items()
    }


def _mark_default_config_class(annotation: Any, default: Any) -> Any:
    """Annotate a scenario key's type with the config class to use if the user omits `kind` or `name`.

    This matters only for keys that allow several config classes, such as `engine`.
    """
    tag = (
        getattr(default, get_values_allowed_by_annotation(annotation).tag_key or "", None)
        if is_dataclass(default)
        else None
    )
    return Annotated[annotation, DefaultConfigClassMarker(tag)] if isinstance(tag, str) else annotation


@lru_cache(maxsize=1024)
def get_values_allowed_by_annotation(annotation: Any) -> ValuesAllowedForKey:
    """Analyze a type annotation and return the kinds of values that a scenario key of this type accepts.

    >>> from fedsim.optimizers.server import ServerOptimizer
    >>> allowed = get_values_allowed_by_annotation(ServerOptimizer | None)
    >>> sorted(allowed.config_classes)[:3], allowed.leaf_type
    (['adabelief', 'adagrad', 'adam'], <class 'NoneType'>)
    """
    origin = get_origin(annotation)
    if origin is Annotated:
        inner, *marks = get_args(annotation)
        if any(mark is NamedSections for mark in marks):
            return ValuesAllowedForKey(named_type=get_args(inner)[1] | None)
        tagged = next((mark for mark in marks if isinstance(mark, TaggedConfigUnion)), None)
        # A preset's marker follows that of the default value.
        default_tag = next((mark.tag for mark in marks[::-1] if isinstance(mark, DefaultConfigClassMarker)), None)
        if tagged is not None:
            one_of = tagged if isinstance(tagged, OneOf) else OneOf(tagged.key, dict)
            expander = one_of.expand_shorthand or partial(_expand_shorthand_to_mapping, tagged.key)
            return ValuesAllowedForKey(
                tagged.key,
                _get_classes(tagged, inner),
                extension_point=_get_plugin_extension_point(one_of),
                name_expander=expander,
                default_tag=default_tag or one_of.default_tag,
            )
        allowed = get_values_allowed_by_annotation(inner)
        if not allowed.allows_config:
            return ValuesAllowedForKey(leaf_type=annotation)
        constraints = (*allowed.length_constraints, *marks)
        return replace(allowed, length_constraints=constraints, default_tag=default_tag or allowed.default_tag)
    if origin in (Union, UnionType):
        return reduce(_merge_allowed_values, (get_values_allowed_by_annotation(arm) for arm in get_args(annotation)))
    if origin in (list, tuple):
        parts = get_args(annotation)
        if (origin is list or (len(parts) == 2 and parts[1] is Ellipsis)) and get_values_allowed_by_annotation(
            parts[0]
        ).allows_config:
            return ValuesAllowedForKey(item_type=parts[0], sequence_type=origin)
        return ValuesAllowedForKey(leaf_type=annotation)
    if isinstance(annotation, type) and is_dataclass(annotation):
        return ValuesAllowedForKey(None, {"": annotation}, name_expander=getattr(annotation, "_expand_shorthand", None))
    return ValuesAllowedForKey(leaf_type=annotation)


def _get_classes(tagged: TaggedConfigUnion, base: Any) -> Mapping[str, type]:
    if not isinstance(tagged, OneOf):
        return tagged.get_config_classes(base)
    return LazyClasses(tagged.get_catalog, tagged.key, tagged.packages, object if base is Any else base)


def _expand_shorthand_to_mapping(key: str, name: str) -> Mapping[str, Any]:
    return {key: name}


def _merge_allowed_values(a: ValuesAllowedForKey, b: ValuesAllowedForKey) -> ValuesAllowedForKey:
    assert not (a.config_classes and b.config_classes), "a union of mappings needs one Tagged marker around it"
    leaves = [part.leaf_type for part in (a, b) if part.leaf_type is not None]
    return ValuesAllowedForKey(
        a.tag_key or b.tag_key,
        a.config_classes or b.config_classes,
        a.item_type if a.item_type is not None else b.item_type,
        a.sequence_type if a.item_type is not None else b.sequence_type,
        reduce(or_, leaves) if leaves else None,
        (*a.length_constraints, *b.length_constraints),
        a.extension_point or b.extension_point,
        a.name_expander or b.name_expander,
        a.default_tag or b.default_tag,
        a.named_type or b.named_type,
    )


def get_option_type(annotation: Any, mapping: Mapping[str, Any], name: str, folder: str) -> Any:
    """Return the type annotation of one option in a scenario section, or None if the option is unknown."""
    allowed = get_values_allowed_by_annotation(annotation)
    cls = allowed.choose_config_class(mapping, folder)
    key = get_keys_under_preset(cls, mapping.get("preset")).get(name) if cls is not None else None
    return key.annotation if key else allowed.named_type


@lru_cache(maxsize=8)
def map_option_names_to_dotted_keys(root: type) -> dict[str, str]:
    """Map each option name in a config to its full dotted key, for hints about keys in the wrong section.

    >>> from fedsim.scenario import Scenario
    >>> map_option_names_to_dotted_keys(Scenario)["lr"], map_option_names_to_dotted_keys(Scenario)["cutoff"]
    ('client.lr', 'strategy.cutoff')
    """
    paths: dict[str, str] = {}
    sections = {
        section: get_values_allowed_by_annotation(key.annotation) for section, key in get_config_keys(root).items()
    }
    # Untagged sections come first, because their keys exist whatever else is selected.
    for section, allowed in sorted(sections.items(), key=lambda item: item[1].tag_key is not None):
        for cls in (allowed.config_classes or {}).values():
            for name in get_config_keys(cls):
                paths.setdefault(name, f"{section}.{name}")
    return paths


@lru_cache(maxsize=8)
def list_config_classes(root: type) -> frozenset[type]:
    """Return a config class and the config classes of all scenario sections nested in it, at any depth.

    >>> from fedsim.scenario import Scenario
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> FedAvg in list_config_classes(Scenario), int in list_config_classes(Scenario)
    (True, False)
    """
    classes: set[type] = set()
    pending = [root]
    while pending:
        cls = pending.pop()
        if cls not in classes:
            classes.add(cls)
            pending += [
                member
                for key in get_config_keys(cls).values()
                for member in _list_allowed_config_classes(key.annotation)
            ]
    return frozenset(classes)


def _list_allowed_config_classes(annotation: Any) -> list[type]:
    allowed = get_values_allowed_by_annotation(annotation)
    return [
        *(allowed.config_classes or {}).values(),
        *(_list_allowed_config_classes(allowed.item_type) if allowed.item_type is not None else []),
        *(_list_allowed_config_classes(allowed.named_type) if allowed.named_type is not None else []),
    ]


def get_docstring_summary_line(cls: type) -> str:
    """Return the first line of a class's docstring.

    >>> get_docstring_summary_line(DefaultConfigClassMarker)
    'A type annotation marker that names the config class to use if a section omits its `kind` or `name`.'
    """
    return (inspect.getdoc(cls) or "").split("\n", 1)[0]


_FIELD_DOCSTRINGS = WeakKeyDictionary[type, dict[str, str]]()
"""A cache of the field docstrings parsed from each class's source."""


def read_field_docstrings(cls: type) -> dict[str, str]:
    """Return the docstring under each field of a config class, inherited ones included.

    >>> from fedsim.scenario import CheckpointConfig
    >>> read_field_docstrings(CheckpointConfig)["every"]
    'The number of rounds between checkpoints.'
    """
    texts: dict[str, str] = {}
    # A strategy that stands for FedAvg with a hook has the hook's options.
    for base in (*reversed(getattr(cls, "hook_class", object).__mro__), *reversed(cls.__mro__)):
        if isinstance(base, type) and is_dataclass(base):
            if base not in _FIELD_DOCSTRINGS:
                _FIELD_DOCSTRINGS[base] = _read_field_docstrings(base)
            texts |= _FIELD_DOCSTRINGS[base]
    return texts


def _read_field_docstrings(cls: type) -> dict[str, str]:
    try:
        with PARSER_LOCK:
            tree = ast.parse(dedent(inspect.getsource(cls)))
    except (OSError, TypeError):  # Without source files, fedsim still runs but has no field descriptions.
        return {}
    body = tree.body[0].body if isinstance(tree.body[0], ast.ClassDef) else []
    docstrings: dict[str, str] = {}
    for statement, following in pairwise(body):
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            text = _get_string_literal(following)
            if text:
                docstrings[statement.target.id] = " ".join(text.split())
    return docstrings


def _get_string_literal(statement: ast.stmt) -> str:
    value = statement.value if isinstance(statement, ast.Expr) else None
    return value.value if isinstance(value, ast.Constant) and isinstance(value.value, str) else ""


def _get_plugin_extension_point(one_of: OneOf) -> ExtensionPoint | None:
    """Return the object that defines which plugins a scenario key accepts (its extension point).

    If the extension point is given by name, it is imported first.
    """
    extension_point = (
        resolve_name(one_of.extension_point) if isinstance(one_of.extension_point, str) else one_of.extension_point
    )
    assert extension_point is None or isinstance(extension_point, ExtensionPoint)
    return extension_point
