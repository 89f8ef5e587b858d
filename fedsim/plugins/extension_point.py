"""Extension points: build an ordinary config class from a plugin reference such as `./file.py:Name`.

A scenario key accepts plugins if its type names an extension point:

    point = ExtensionPoint("fedsim.strategies", "a strategy", build_config)
    AnyStrategy = Annotated[Any, OneOf("name", get_catalog, point)]

`build_config` turns a resolved reference (`PluginRef`) into a frozen dataclass whose fields are the key and the
plugin's options, usually with `build_plugin_config`. If the plugin is unsuitable, it raises `InvalidPluginError`.
Validation, hashing, `--set`, sweeps, the schema, and sending the code to other machines then work as for a built-in.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, make_dataclass
from enum import Enum
from functools import partial, reduce
from operator import or_
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, ClassVar, Literal, TypeVar, Union, get_args, get_origin, get_type_hints
from weakref import WeakSet, WeakValueDictionary

from fedsim.core.config.class_cache import clear_class_caches
from fedsim.core.config.input_files import InputPath, InputPathMarker, resolve_input_paths
from fedsim.plugins.entry_points import find_entry_points
from fedsim.plugins.errors import InvalidPluginError, format_error, wrap_user_method
from fedsim.plugins.reference import (
    Hashing,
    PluginRef,
    PythonObjectInScenario,
    build_plugin_ref_from_object,
    is_plugin_reference,
    load_plugin_from_reference,
)
from fedsim.plugins.unused_methods import explain_unused_methods

log = logging.getLogger("fedsim")

T = TypeVar("T")
UNREADABLE = (NameError, AttributeError, SyntaxError)
"""The errors of an annotation that cannot be resolved at run time, such as one imported under TYPE_CHECKING."""
REFERENCE_FIELD = Annotated[str, "reference"]
"""The type of the key that holds the reference."""
NAME_OR_PATH = Annotated[str, InputPathMarker(or_name=True)]
LISTS = (Sequence, Collection, Iterable, set, frozenset)
"""The types of options that are written as a YAML list."""


@dataclass(frozen=True)
class PluginOption:
    """An option of a plugin: a parameter of the user's class or function that can be set in the scenario."""

    name: str
    annotation: Any
    default: Any = field(default_factory=lambda: MISSING)  # a plain MISSING default would make this field required
    is_from_kwargs: bool = False
    """Whether the option is passed through `**kwargs`, which receives the section's unknown keys."""


class PluginConfig:
    """The common base of the dataclasses that fedsim generates to hold a plugin's options from the scenario."""

    plugin_ref: ClassVar[PluginRef]
    extension_point: ClassVar[ExtensionPoint]
    key: ClassVar[str]
    passed: ClassVar[tuple[PluginOption, ...]] = ()

    def options(self) -> dict[str, Any]:
        """Return the plugin's options by name, with paths resolved from the scenario's folder."""
        return {
            option.name: resolve_input_paths(getattr(self, option.name), option.annotation, self.plugin_ref.folder)
            for option in self.passed
        }

    def inputs(self, folder: str) -> Mapping[str, Mapping[str, Path]]:
        """Return the plugin's source files and the files that its options name, for the hash of the scenario."""
        inherited = getattr(super(), "inputs", None)
        return {**({} if inherited is None else inherited(folder)), self.key: self.plugin_ref.files}

    def __reduce__(self) -> tuple[Any, ...]:
        # Every class with this mixin is a dataclass, but the type checker cannot know that.
        values = {f.name: getattr(self, f.name) for f in fields(self) if f.init and f.name != self.key}  # type: ignore[arg-type]
        return _unpickle_plugin_config, (self.extension_point, self.plugin_ref, values)


def is_users(component: object) -> bool:
    """Return whether a component is a plugin, or an object of a user's class that a plugin has created."""
    return isinstance(component, PluginConfig) or not type(component).__module__.startswith("fedsim.")


def copy_value_if_passed_to_plugin(component: object, value: T) -> T:
    """Protect a value that is about to be passed to `component` from being modified by user code.

    Return a deep copy of `value` if `component` is a plugin, and `value` itself if it is built in.
    """
    return deepcopy(value) if isinstance(component, PluginConfig) else value


def _unpickle_plugin_config(extension_point: ExtensionPoint, plugin_ref: PluginRef, values: Mapping[str, Any]) -> Any:
    return extension_point.get_config_class(plugin_ref)(**values)


def _return_empty_key_list(value: Any) -> Collection[str]:
    return ()


@dataclass(frozen=True)
class ExtensionPoint:
    """A scenario key that accepts plugins, such as `data.dataset`, with the function that validates them.

    Attributes
    ----------
    group : the entry point group in which installed packages register such plugins.
    description : what a valid plugin is, for the error "must be {description}".
    build_config : builds the config class of a plugin, or raises InvalidPluginError.
    accepts_value : says whether a plain Python value, such as a mapping of arrays, is meant as a plugin. None means
        that no plain value is.
    get_kept_keys : returns the keys of the scenario section that are kept when such a value replaces the section.
    """

    group: str
    description: str
    build_config: Callable[[ExtensionPoint, PluginRef], type] = field(repr=False)
    accepts_value: Callable[[Any], bool] | None = field(default=None, repr=False)
    get_kept_keys: Callable[[Any], Collection[str]] = field(default=_return_empty_key_list, repr=False)

    def list_installed_names(self) -> Collection[str]:
        """Return the plugin names that installed packages have registered for this extension point."""
        return find_entry_points(self.group)

    def is_plugin_name(self, name: Any) -> bool:
        """Return whether a name in a scenario is a plugin reference or an installed plugin's name.

        Call this for names that are not built into fedsim.
        """
        return isinstance(name, PythonObjectInScenario) or (
            isinstance(name, str) and (is_plugin_reference(name) or name in self.list_installed_names())
        )

    def resolve_config_class(self, name: Any, folder: str, keys: Sequence[str] = (), hashing: Hashing = "all") -> type:
        """Load a plugin from a reference such as `./file.py:Name` or from a Python object, and return its config class.

        Parameters
        ----------
        keys : the names of the options that the scenario sets for the plugin.
        hashing : for a dataset object, which examples count toward the scenario hash: "all", "sample" or "none".

        Raises
        ------
        InvalidPluginError : the plugin does not exist, cannot be imported, or is of the wrong kind.
        """
        plugin_ref = (
            build_plugin_ref_from_object(name.target, None, hashing)
            if isinstance(name, PythonObjectInScenario)
            else load_plugin_from_reference(name, folder, self.group)
        )
        config_class = self.get_config_class(plugin_ref.with_option_keys(tuple(keys), folder))
        if isinstance(plugin_ref.target, type):
            warn_about_unused_methods(plugin_ref.target, config_class)
        return config_class

    def get_config_class(self, plugin_ref: PluginRef) -> type:
        """Return the generated dataclass that holds a plugin's scenario options.

        The class is cached, so the same plugin gets the same class for as long as that class is in use.
        """
        # with **kwargs, the section's keys are its options
        option_keys = plugin_ref.option_keys if accepts_var_kwargs(plugin_ref.target) else ()
        # The id cannot be reused, because the cached class keeps the target alive.
        files = tuple(plugin_ref.files.items())
        cache_key = (
            self.group,
            str(plugin_ref.text),
            id(plugin_ref.target),
            tuple(sorted(option_keys)),
            files,
            plugin_ref.folder,
        )
        config_class = _config_classes.get(cache_key)
        if config_class is None:
            clear_class_caches()
            config_class = _config_classes[cache_key] = self.build_config(self, plugin_ref)
        return config_class


_config_classes: WeakValueDictionary[Any, type] = WeakValueDictionary()
_inspected: WeakSet[type] = WeakSet()


def warn_about_unused_methods(cls: type, role: type) -> None:
    """Warn once about each method of a user's class that fedsim will not call in this role."""
    if cls not in _inspected:
        _inspected.add(cls)
        for text in explain_unused_methods(cls, role):
            log.warning("%s", text)


def accepts_var_kwargs(target: Any) -> bool:
    """Return whether a plugin function or class has `**kwargs`, and so accepts any option from the scenario."""
    if is_dataclass(target) or not callable(target):
        return False
    try:
        return any(p.kind is p.VAR_KEYWORD for p in inspect.signature(target).parameters.values())
    except (ValueError, TypeError):
        return True


def build_invalid_plugin_error(
    extension_point: ExtensionPoint, plugin_ref: PluginRef, why: str = ""
) -> InvalidPluginError:
    """Return the error for a plugin of the wrong kind or with a wrong signature. `why` says what is wrong."""
    target = plugin_ref.target
    kind = "object"
    if isinstance(target, type):
        kind = "class"
    elif inspect.isroutine(target):
        kind = "function"
    subject = f"{plugin_ref.location}: the {kind} {plugin_ref.name or plugin_ref.text}"
    return InvalidPluginError(f"{subject} {why}" if why else f"must be {extension_point.description}; {subject} is not")


def check_plugin_subclass(
    extension_point: ExtensionPoint, plugin_ref: PluginRef, bases: type | tuple[type, ...], needs: str
) -> type[Any]:
    """Check that a plugin class is a concrete frozen dataclass derived from one of `bases`, and return the class.

    If the class lacks a required method, the error message ends with the hint given in the argument `needs`.
    """
    cls = plugin_ref.target
    if not isinstance(cls, type) or not issubclass(cls, bases):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    if not is_dataclass(cls) or (inspect.get_annotations(cls) and "__dataclass_params__" not in cls.__dict__):
        raise build_invalid_plugin_error(
            extension_point, plugin_ref, "needs the decorator @dataclass(frozen=True, kw_only=True)"
        )
    missing = sorted(getattr(cls, "__abstractmethods__", ()))
    if missing:
        raise build_invalid_plugin_error(extension_point, plugin_ref, f"lacks {' and '.join(missing)}; {needs}")
    hints = _resolve_type_hints(cls)
    for option in fields(cls):
        for kind in _iterate_nested_types(hints.get(option.name)):
            if isinstance(kind, type) and issubclass(kind, Path | Enum):
                problem = (
                    f"has a field {option.name!r} of type {kind.__name__}; this type is not supported here: use str"
                )
                raise build_invalid_plugin_error(extension_point, plugin_ref, problem)
    return cls


def _iterate_nested_types(annotation: Any) -> Iterator[Any]:
    yield annotation
    for part in get_args(annotation):
        yield from _iterate_nested_types(part)


def build_plugin_config(
    extension_point: ExtensionPoint,
    plugin_ref: PluginRef,
    key: str,
    base: type,
    *,
    options: Sequence[PluginOption] = (),
    methods: Mapping[str, Any] | None = None,
    wrapped_methods: Sequence[str] = (),
    replaceable_keys: Collection[str] = (),
) -> type:
    """Build the dataclass that holds a plugin's scenario section: a subclass of `base` with one field per option.

    Parameters
    ----------
    key : the scenario key whose value names the plugin, such as `dataset`.
    options : the parameters of the user's class or function that the scenario can set.
    methods : methods that override those of `base`.
    wrapped_methods : methods of `base` whose exceptions are reported with the user's file and line.
    replaceable_keys : fields of `base` that a plugin may redefine as its own options. Other name clashes are errors.
    """
    base_keys = {f.name for f in fields(base)} if is_dataclass(base) else set()
    options = [option for option in options if not (option.is_from_kwargs and option.name in base_keys)]
    names = {option.name for option in options}
    if clashes := sorted(names & (base_keys - {*replaceable_keys} | {key})):
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"has a parameter {clashes[0]!r}, which clashes with a key of this section; rename it",
        )
    if clashes := sorted(
        name for name in names - base_keys if name in (methods or {}) or _has_config_attribute(base, name)
    ):
        raise build_invalid_plugin_error(
            extension_point, plugin_ref, f"has a parameter {clashes[0]!r}, a name that fedsim reserves here; rename it"
        )
    config_fields: list[Any] = [(key, REFERENCE_FIELD, field(default=plugin_ref.text))]
    for option in options:
        default = option.default
        # A factory, because dataclasses reject a list as a default.
        definition = (
            field() if default is MISSING else field(default_factory=partial(_return_argument_unchanged, default))
        )
        config_fields.append((option.name, option.annotation, definition))
    namespace: dict[str, Any] = {
        "plugin_ref": plugin_ref,
        "extension_point": extension_point,
        "key": key,
        "passed": tuple(options),
    }
    namespace |= {
        "__doc__": _get_own_docstring(plugin_ref.target)
        or f"{extension_point.description.partition(':')[0].capitalize()} of your own.",
        "__module__": base.__module__,
    }
    namespace |= {name: wrap_user_method(getattr(base, name), str(plugin_ref.text)) for name in wrapped_methods}
    namespace |= methods or {}
    name = (plugin_ref.name or "Plugin").rpartition(".")[2].strip("<>")
    name = name[:1].upper() + name[1:]  # a class name, even if the plugin is a function or a tuple
    try:
        cls: type = make_dataclass(
            name, config_fields, bases=(PluginConfig, base), frozen=True, kw_only=True, namespace=namespace
        )
        # From Python 3.12 on, `make_dataclass` names its caller's module, which would make the plugin look built in.
        cls.__module__ = base.__module__
        get_type_hints(cls, include_extras=True)
    except (TypeError, NameError, AttributeError, ValueError) as error:
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"has parameters whose names or annotations are not usable as options: {format_error(error)}",
        ) from error
    return cls


def _has_config_attribute(base: type, name: str) -> bool:
    """Return whether the name of a plugin's option clashes with an attribute that its config class inherits."""
    # A plugin's options become fields of a subclass of `base` and `PluginConfig`.
    return any(name in vars(cls) or name in inspect.get_annotations(cls) for cls in (*base.__mro__, PluginConfig))


def _get_own_docstring(target: Any) -> str:
    """Return the docstring of a class or function, unless it is inherited or generated by `dataclass`."""
    owner = target if hasattr(target, "__qualname__") else type(target)
    text = inspect.cleandoc(vars(owner).get("__doc__") or "") if isinstance(owner, type) else inspect.getdoc(owner)
    return "" if not text or (is_dataclass(owner) and text.startswith(f"{owner.__name__}(")) else text


def _return_argument_unchanged(value: Any) -> Any:
    return value


def read_plugin_options(
    extension_point: ExtensionPoint, plugin_ref: PluginRef, *, without: Collection[str] = (), target: Any = None
) -> tuple[tuple[PluginOption, ...], frozenset[str]]:
    """Return the parameters of a plugin class or function that a scenario can set as options.

    The options are the fields of a dataclass, or else the parameters of the signature. The argument `without` names the
    parameters that fedsim supplies itself, which are therefore not options.

    - A parameter without an annotation, or with a type that YAML cannot express, accepts any YAML value.
    - A plugin with `**kwargs` accepts options of any name.
    - A parameter whose default cannot be written in YAML is not an option, and keeps its default.

    Returns
    -------
    The options, and those names in `without` that the plugin has as parameters.
    """
    target = plugin_ref.target if target is None else target
    try:
        signature = inspect.signature(target)
        hints = _resolve_type_hints(target)
    except (ValueError, TypeError, NameError) as error:
        raise build_invalid_plugin_error(
            extension_point, plugin_ref, f"has a signature that cannot be read: {error}"
        ) from error
    options = []
    supplied = set()
    has_kwargs = False
    for name, parameter in signature.parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            has_kwargs = True
        elif parameter.kind is parameter.VAR_POSITIONAL:
            continue
        elif name in without:
            supplied.add(name)
        elif parameter.kind is parameter.POSITIONAL_ONLY:
            if parameter.default is parameter.empty:
                raise build_invalid_plugin_error(
                    extension_point, plugin_ref, f"has a parameter {name!r} that cannot be passed as a keyword"
                )
        else:
            default = _get_parameter_default(target, name, parameter)
            annotation = _adapt_type_to_yaml(hints.get(name, Path if isinstance(default, Path) else Any))
            default = default if annotation is Any else _convert_paths_to_strings(default)
            if default is MISSING or is_yaml_serializable(default):
                options.append(PluginOption(name, annotation, default))
    if has_kwargs:
        known = {option.name for option in options} | {*without}
        options += [
            PluginOption(name, Any, is_from_kwargs=True) for name in plugin_ref.option_keys if name not in known
        ]
    return tuple(options), frozenset(supplied)


def _resolve_type_hints(target: Any) -> dict[str, Any]:
    owner = target
    if isinstance(target, type) and not is_dataclass(target):
        init: Any = vars(target).get("__init__") or getattr(target, "__init__", None)
        owner = init if inspect.isfunction(init) else target.__new__
    try:
        return get_type_hints(owner, include_extras=True)
    except TypeError:
        return {}
    except UNREADABLE:
        return _resolve_type_hints_one_by_one(owner)


def _resolve_type_hints_one_by_one(owner: Any) -> dict[str, Any]:
    """Evaluate the type annotations of a plugin class or function one at a time, using `Any` for those that fail."""
    hints: dict[str, Any] = {}
    for definer in reversed(owner.__mro__) if isinstance(owner, type) else (inspect.unwrap(owner),):
        if isinstance(definer, type):
            namespace = getattr(sys.modules.get(definer.__module__), "__dict__", {})
            annotations = definer.__annotations__ if inspect.get_annotations(definer) else {}
        else:
            namespace = definer.__globals__
            annotations = inspect.get_annotations(definer)
        for name, hint in annotations.items():
            try:
                alone = type(name, (), {"__annotations__": {name: hint}})
                hints |= get_type_hints(alone, namespace, dict(vars(definer)), include_extras=True)
            except UNREADABLE:
                # For a class, this also changes `__annotations__`, so that later lookups do not fail again.
                hints[name] = annotations[name] = Any
    return hints


def _get_parameter_default(target: Any, name: str, parameter: inspect.Parameter) -> Any:
    if is_dataclass(target):
        option = next((f for f in fields(target) if f.name == name), None)
        if option is not None and option.default_factory is not MISSING:
            return option.default_factory()
    return MISSING if parameter.default is parameter.empty else parameter.default


def is_yaml_serializable(value: Any) -> bool:
    """Return whether a Python value can be written in a scenario's YAML file.

    Such values are scalars, and lists, mappings and config objects that contain only such values.
    """
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and is_yaml_serializable(inner) for key, inner in value.items())
    if isinstance(value, list | tuple):
        return all(map(is_yaml_serializable, value))
    return (
        value is None or type(value) in (bool, int, float, str) or (is_dataclass(value) and not isinstance(value, type))
    )


def _convert_paths_to_strings(value: Any) -> Any:
    """Return the default of a plugin's option with each `Path` as a string, as it is written in a scenario file."""
    if isinstance(value, Mapping):
        return {key: _convert_paths_to_strings(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return (
            [*map(_convert_paths_to_strings, value)]
            if isinstance(value, list)
            else tuple(map(_convert_paths_to_strings, value))
        )
    return str(value) if isinstance(value, Path) else value


def _adapt_type_to_yaml(annotation: Any) -> Any:
    """Convert the annotation of a plugin's parameter to the type against which its value in the scenario is checked.

    A parameter annotated with `Path` is treated as an input file. If YAML cannot express the annotated type, the result
    is `Any`.
    """
    annotation = {list: list[Any], tuple: tuple[Any, ...], dict: Mapping[str, Any]}.get(annotation, annotation)
    return _mark_path_types_as_input_files(annotation) if _is_supported_option_type(annotation) else Any


def _mark_path_types_as_input_files(annotation: Any) -> Any:
    """Return a type annotation in which every `Path`, also in lists and mappings, is marked as an input file.

    The contents of input files are part of the hash that identifies a scenario.
    """
    origin = get_origin(annotation)
    parts = get_args(annotation)
    if annotation is Path:
        return InputPath
    if origin is Annotated:
        return Annotated[(_mark_path_types_as_input_files(parts[0]), *parts[1:])]
    if origin in (Union, UnionType):  # if a string is accepted too, the value need not be a file
        return reduce(
            or_,
            (
                NAME_OR_PATH if part is Path and str in parts else _mark_path_types_as_input_files(part)
                for part in parts
            ),
        )
    if origin in (None, Literal):
        return annotation
    return (list if origin in LISTS else origin)[tuple(map(_mark_path_types_as_input_files, parts))]


def _is_supported_option_type(annotation: Any) -> bool:
    origin = get_origin(annotation)
    parts = get_args(annotation)
    if origin is Annotated:
        return _is_supported_option_type(parts[0])
    if origin is Literal or annotation in (bool, int, float, str, Path, NoneType, None, Any, list, tuple, dict, ...):
        return True
    if origin in (Union, UnionType, list, tuple, dict, Mapping, *LISTS):
        return all(map(_is_supported_option_type, parts))
    return is_dataclass(annotation)
